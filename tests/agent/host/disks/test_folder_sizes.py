"""Tests of adding up the sizes in a folder."""

import os
from pathlib import Path

import pytest

from agent.host.disks import folder_sizes
from agent.host.disks.folder_sizes import _scan_boundaries, read_sizes
from agent.host.disks.walk_request import Sizes, SizesRequest
from agent.system.files.mounts import Mount

KIB = 1024


def write(file: Path, kib: int) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(os.urandom(kib * KIB))
    return file


def sizes(path: Path | str, most: int = 10, limit_s: float = 60) -> Sizes:
    return read_sizes(SizesRequest(str(path), most, limit_s))


def test_entries_come_largest_first_and_the_rest_is_counted(tmp_path: Path) -> None:
    os.link(write(tmp_path / "a/b/c/d/e/f/large", 400), tmp_path / "a/b/c/d/e/f/second-name")
    write(tmp_path / "file", 200), write(tmp_path / "small/x", 40)
    (tmp_path / "link").symlink_to("/usr")
    with (tmp_path / "sparse").open("wb") as sparse:
        sparse.truncate(1 << 30)
    found = sizes(tmp_path, most=2)
    folder, file = found.entries
    assert (folder.path, folder.kind, folder.mostly) == (f"{tmp_path}/a", "folder", f"{tmp_path}/a/b/c/d")
    assert folder.files == 7
    assert 400 * KIB <= (folder.size_bytes or 0) < 500 * KIB
    assert (file.path, file.kind, file.size_bytes) == (f"{tmp_path}/file", "file", 200 * KIB)
    assert found.rest == 3 and 40 * KIB <= found.rest_bytes < 60 * KIB and not found.stopped_early


def test_folder_with_the_most_files_is_listed_however_small(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(folder_sizes, "MANY_FILES", 3)
    for name, kib in {"large/x": 100, "middle/x": 50, "spool/1": 0, "spool/2": 0, "spool/3": 0}.items():
        write(tmp_path / name, kib)
    assert [(Path(row.path).name, row.files) for row in sizes(tmp_path, most=1).entries] == [
        ("large", 1),
        ("spool", 3),
    ]


def test_deleted_file_that_is_open_is_named_with_its_process(tmp_path: Path) -> None:
    with (
        (log := write(tmp_path / "var/app.log", 100)).open(),
        write(tmp_path / "var2/other", 100).open() as other,
    ):
        log.unlink(), Path(other.name).unlink()
        (row,) = sizes(tmp_path / "var").entries
    assert (row.path, row.kind, row.size_bytes) == (str(log), "deleted", 100 * KIB)
    assert row.held_by and row.held_by.endswith(f"(pid {os.getpid()})")


def test_walk_without_time_says_what_is_incomplete(tmp_path: Path) -> None:
    write(tmp_path / "a/large", 100)
    found = sizes(tmp_path, limit_s=0)
    assert found.stopped_early and [row.partial for row in found.entries] == [True]


def test_path_may_be_a_file_missing_or_shown_with_escapes(tmp_path: Path) -> None:
    write(tmp_path / os.fsdecode(b"caf\xe9/menu"), 8)
    assert [row.path for row in sizes(f"{tmp_path}/caf\\xe9/menu").entries] == [f"{tmp_path}/caf\\xe9/menu"]
    assert sizes(tmp_path / "missing").error == "No such file or directory"


def test_walk_enters_the_subvolumes_of_its_pool_and_nothing_twice() -> None:
    mounts = [
        Mount("/", "btrfs", "/dev/a", "0:1", "/@"),
        Mount("/home", "btrfs", "/dev/a", "0:1", "/@home"),
        Mount("/srv/ops", "btrfs", "/dev/a", "0:1", "/@home/ops"),
        Mount("/data", "btrfs", "/dev/b", "0:2"),
    ]
    assert _scan_boundaries("/", mounts) == ({"/srv/ops", "/data"}, {"0:1"})
