"""Copied files: complete and as signed, or not there at all."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from agent.core.ops.exec_args import CopyArgs
from agent.exec.file_write import FileWrite, is_open_to_all
from agent.programs.copies.chunks import ChunkHasher, list_digest
from discovery.errors import QuarterdeckError, Refused, Unreachable
from tests.needs import need, small_disk

DATA = os.urandom(3 * 2**20 + 17)


class FakeSource:
    """Source of a file that fails after this many bytes."""

    name = "the file"

    def __init__(self, data: bytes, breaks_at: int | None = None) -> None:
        self.sums = ChunkHasher()
        for at in range(0, len(data), 2**20):
            self.sums.add(data[at : at + 2**20])
        self._data, self._breaks_at = data, breaks_at

    async def chunk_list(self, hash: str, size: int) -> bytes:
        return self.sums.list

    async def read(self, hash: str, offset: int, length: int) -> AsyncIterator[bytes]:
        for at in range(offset, offset + length, 2**15):
            if self._breaks_at is not None and at >= self._breaks_at:
                raise Unreachable("the link is closed")
            yield self._data[at : min(at + 2**15, offset + length)]

    async def suspect(self, hash: str, index: int) -> None: ...


def copy_file(path: Path, file: FakeSource, **more: Any) -> FileWrite:
    sums = file.sums
    about = {"hash": sums.hash, "list": list_digest(sums.list), "size": sums.size, "mode": 0o640, **more}
    place = FileWrite(CopyArgs(path=str(path), **about))

    async def take() -> None:
        try:
            await place.receive(file, lambda done: None)
        finally:
            place.close()

    asyncio.run(take())
    return place


def test_copied_file_replaces_existing_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("before")
    copy_file(path, FakeSource(DATA))
    assert path.read_bytes() == DATA and path.stat().st_mode & 0o7777 == 0o640
    copy_file(path, FakeSource(b""))
    assert path.read_bytes() == b"" and list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize(
    ("writable", "stays"), [(None, True), ("links", False), ("files", False)], ids=["guarded", "link", "file"]
)
def test_link_stays_only_where_nobody_else_could_have_made_it(
    tmp_path: Path, writable: str | None, stays: bool
) -> None:
    links, files = tmp_path / "links", tmp_path / "files"
    links.mkdir(mode=0o755)
    files.mkdir(mode=0o755)
    if writable:
        (tmp_path / writable).chmod(0o777)
    link, between, file = links / "app.conf", links / "between", files / "app.conf"
    file.write_text("before")
    link.symlink_to("between")
    between.symlink_to("../files/app.conf")
    place = copy_file(link, FakeSource(b"after"))
    assert link.read_bytes() == b"after" and link.is_symlink() is stays
    assert file.read_text() == ("after" if stays else "before")
    assert (place.link_to, place.link_kept) == ("between", stays)


def test_replaced_file_keeps_its_access_but_for_what_is_named(tmp_path: Path) -> None:
    need(root=True)
    path = tmp_path / "secret"

    def access(**more: Any) -> tuple[int, int, int]:
        copy_file(path, FakeSource(b"x"), mode=more.pop("mode", None), keep=True, **more)
        found = path.stat()
        return found.st_uid, found.st_gid, found.st_mode & 0o7777

    path.touch()
    os.chown(path, 65534, 12)
    path.chmod(0o4600)
    assert access() == (65534, 12, 0o4600)
    assert access(mode=0o440) == (65534, 12, 0o440)
    assert access(owner="root") == (0, 12, 0o440)
    path.unlink()
    assert access() == (0, 0, 0o644)


def test_name_is_that_of_the_file_where_the_path_is_a_directory(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    place = copy_file(tmp_path / "folder", FakeSource(b"x"), name="app.conf")
    assert (
        place.requested_path.read_bytes() == b"x" and place.requested_path == tmp_path / "folder" / "app.conf"
    )
    place = copy_file(tmp_path / "new.conf", FakeSource(b"x"), name="app.conf")
    assert place.requested_path.read_bytes() == b"x" and place.requested_path == tmp_path / "new.conf"


@pytest.mark.parametrize("nameless", [True, False], ids=["file without a name", "file system without such"])
@pytest.mark.slow_variants
def test_interrupted_copy_leaves_only_existing_file(
    tmp_path: Path, nameless: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not nameless:
        real = os.open

        def refusing(path: Any, flags: int, *more: Any, **how: Any) -> int:
            if flags & os.O_TMPFILE == os.O_TMPFILE:
                raise OSError(errno.EOPNOTSUPP, "not supported")
            return real(path, flags, *more, **how)

        monkeypatch.setattr(os, "open", refusing)
    path = tmp_path / "file"
    path.write_text("before")
    with pytest.raises(QuarterdeckError):
        copy_file(path, FakeSource(DATA, breaks_at=2**21))
    assert path.read_text() == "before" and list(tmp_path.iterdir()) == [path]
    copy_file(path, FakeSource(DATA))
    assert path.read_bytes() == DATA and list(tmp_path.iterdir()) == [path]


def test_invalid_target_path_is_refused_with_reason(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    (tmp_path / "file").touch()

    def refusal(path: Path, **more: Any) -> str:
        with pytest.raises(Refused) as refused:
            copy_file(path, FakeSource(b"x"), **more)
        assert str(path) in refused.value.sentence
        return refused.value.code

    assert refusal(tmp_path / "no" / "file") == "no_directory"
    assert refusal(tmp_path / "file" / "file") == "no_directory"
    assert refusal(tmp_path / "folder") == "is_directory"
    os.mkfifo(tmp_path / "pipe")
    assert refusal(tmp_path / "pipe") == "not_a_file"
    assert refusal(tmp_path / "new", owner="nobody-of-that-name") == "no_user"
    assert refusal(tmp_path / "new", size=2**44) == "disk_full"


def test_full_disk_during_copy_leaves_existing_file(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    with small_disk(disk, "4m"):
        (disk / "file").write_text("before")

        class Filling(FakeSource):
            async def chunk_list(self, hash: str, size: int) -> bytes:
                (disk / "other").write_bytes(bytes(2**21))
                return self.sums.list

        with pytest.raises(Refused) as refused:
            copy_file(disk / "file", Filling(DATA))
        assert (refused.value.code, refused.value.sentence) == ("disk_full", f"{disk}/file: its disk is full")
        assert (disk / "file").read_text() == "before"
        assert sorted(path.name for path in disk.iterdir()) == ["file", "other"]


def test_file_is_open_to_all_only_if_its_folders_are(tmp_path: Path) -> None:
    closed = tmp_path / "closed"
    closed.mkdir(mode=0o700)
    assert not copy_file(closed / "file", FakeSource(b"x"), mode=0o644).open_to_all
    assert is_open_to_all(Path("/etc/passwd"))


def test_immutable_file_is_named_with_its_cure(tmp_path: Path) -> None:
    need("chattr", root=True)
    path = tmp_path / "resolv.conf"
    path.touch()
    if subprocess.run(["chattr", "+i", path], capture_output=True).returncode:
        pytest.skip("this file system has no immutable files")
    try:
        with pytest.raises(Refused, match="chattr -i"):
            copy_file(path, FakeSource(b"new"))
    finally:
        subprocess.run(["chattr", "-i", path], check=True)


def test_link_into_a_missing_directory_names_that_directory(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "missing" / "file")
    with pytest.raises(Refused, match="missing; create it"):
        copy_file(tmp_path / "link", FakeSource(b"new"))
