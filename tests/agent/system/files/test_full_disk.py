"""Disks without space or inodes are full; those that nobody can write to are not."""

import contextlib
from pathlib import Path

from agent.system.files.full_disk import is_full
from tests.needs import small_disk


def test_disk_is_full_until_there_is_space(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "4m") as disk:
        assert not is_full(disk)
        with (disk / "filler").open("wb", buffering=0) as filler, contextlib.suppress(OSError):
            while True:
                filler.write(bytes(4096))
        assert is_full(disk)
        (disk / "filler").unlink()
        assert not is_full(disk)


def test_disk_is_full_until_there_are_inodes(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "4m,nr_inodes=9") as disk:
        assert not is_full(disk)
        with contextlib.suppress(OSError):
            for number in range(9):
                (disk / str(number)).touch()
        assert is_full(disk)
        (disk / "0").unlink()
        assert not is_full(disk)


def test_folder_without_a_disk_or_on_an_absent_one_is_not_full(tmp_path: Path) -> None:
    assert not is_full(Path("/proc"))
    assert not is_full(tmp_path / "absent")
