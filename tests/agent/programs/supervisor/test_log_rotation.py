"""Rotation of a log on a disk with little room."""

import shutil
from pathlib import Path

from agent.programs.supervisor.log_rotation import rotate
from tests.needs import small_disk

MIB = 1 << 20


def write(path: Path, letter: bytes, size: int) -> None:
    with path.open("ab") as file:
        file.write((letter * 63 + b"\n") * (size // 64))


def test_older_files_make_room_so_that_a_loud_daemon_never_fills_the_disk(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "4m") as disk:
        for letter in (b"a", b"b", b"c", b"d", b"e", b"f"):
            write(disk / "log", letter, MIB)
            rotate(disk / "log", 3)
            assert (disk / "log.1").read_bytes().endswith(letter * 63 + b"\n")
            assert shutil.disk_usage(disk).free > MIB


def test_without_room_for_a_copy_only_the_end_is_kept_and_that_is_said(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "4m") as disk:
        write(disk / "log", b"a", 3 * MIB)
        rotate(disk / "log", 3)
        first, *rest = (disk / "log.1").read_text().splitlines()
        assert first.endswith("earlier bytes were deleted to save space") and len(rest) > 1000
        assert shutil.disk_usage(disk).free > 3 * MIB
