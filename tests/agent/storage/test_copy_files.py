"""Copies that a node keeps for others: appended, replaced, and deleted beyond their limits."""

import os
import time
from pathlib import Path

import pytest

from agent.storage import copy_files
from agent.storage.copy_files import PART_BYTES, RETENTION_S, SLACK_BYTES, CopyFiles
from discovery.errors import RemoteError


def text(files: CopyFiles, node: int, part: str) -> bytes | None:
    found = files.read(node, part)
    return None if found is None else found[0]


def test_part_written_twice_is_replaced_or_grows(tmp_path: Path) -> None:
    files = CopyFiles(tmp_path / "copies")
    assert text(files, 7, "log/web") is None
    files.write(7, "log/web", b"1 a\n", append=True)
    files.write(7, "log/web", b"2 b\n", append=True)
    files.write(7, "log/web", b"2 b\n", append=True)  # the same call, over another link
    assert text(files, 7, "log/web") == b"1 a\n2 b\n"
    files.write(7, "log/web", b"3 c\n", append=False)
    assert text(files, 7, "log/web") == b"3 c\n"
    assert text(files, 8, "log/web") is None
    (path,) = (tmp_path / "copies").glob("*/*")
    assert path.stat().st_mode & 0o077 == 0


def test_small_part_of_the_same_size_needs_no_new_file(tmp_path: Path) -> None:
    files = CopyFiles(tmp_path)
    files.write(7, "last_seen", b"first", append=False)
    (path,) = tmp_path.glob("*/*")
    os.utime(path, (0, time.time() - 60))
    with path.open("rb") as before:
        files.write(7, "last_seen", b"later", append=False)
        assert before.read() == b"later"
    data, age_ms = files.read(7, "last_seen")
    assert data == b"later" and age_ms < 30_000


def test_long_log_keeps_its_newest_whole_lines(tmp_path: Path) -> None:
    files = CopyFiles(tmp_path)
    line = b"%06d " + b"x" * 90 + b"\n"
    for begin in range(0, 9000, 500):
        files.write(7, "log/web", b"".join(line % at for at in range(begin, begin + 500)), append=True)
    kept = (text(files, 7, "log/web") or b"").splitlines(keepends=True)
    assert PART_BYTES - 100 < sum(map(len, kept)) <= PART_BYTES
    assert sum(path.stat().st_size for path in tmp_path.glob("*/*")) <= PART_BYTES + SLACK_BYTES
    assert kept == [line % at for at in range(9000 - len(kept), 9000)]


@pytest.mark.parametrize("part", ["", "../../x", "log/../x", "log/a/b", "Log/a", "log/", "log/.x", "a" * 200])
def test_part_with_a_bad_name_is_refused(tmp_path: Path, part: str) -> None:
    with pytest.raises(RemoteError):
        CopyFiles(tmp_path).write(7, part, b"x", append=False)
    with pytest.raises(RemoteError):
        CopyFiles(tmp_path).read(7, part)
    assert not list(tmp_path.iterdir())


def test_copies_that_are_old_or_beyond_the_limit_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copy_files, "CHECK_AFTER_S", 0.0)
    monkeypatch.setattr(copy_files, "TOTAL_MAX_BYTES", 2500)
    files = CopyFiles(tmp_path)
    for node, age_s in ((1, RETENTION_S + 60), (2, 300), (3, 200), (4, 100)):
        files.write(node, "last_seen", bytes(1000), append=False)
        (path,) = (tmp_path / f"{node:016x}").iterdir()
        os.utime(path, (time.time() - age_s,) * 2)
    files.write(4, "last_seen", bytes(1000), append=False)
    assert [node for node in (1, 2, 3, 4) if files.read(node, "last_seen")] == [3, 4]


@pytest.mark.parametrize("append", [False, True])
def test_oversized_part_is_refused(tmp_path: Path, append: bool) -> None:
    files = CopyFiles(tmp_path)
    with pytest.raises(RemoteError, match="more than"):
        files.write(7, "log/web", bytes(PART_BYTES + 1), append=append)
    assert text(files, 7, "log/web") is None
