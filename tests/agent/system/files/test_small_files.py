"""Small files that are written whole or not at all."""

import os
from pathlib import Path

import pytest

from agent.storage.copy_files import CopyFiles
from agent.system.files.small_files import write_file
from tests.needs import small_disk


@pytest.mark.parametrize("durable", [True, False])
def test_durable_write_syncs_the_file_and_then_its_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, durable: bool
) -> None:
    path, synced = tmp_path / "state", []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, path.exists())))
    write_file(path, b"new", durable=durable)
    assert synced == ([(path.stat().st_ino, False), (tmp_path.stat().st_ino, True)] if durable else [])
    assert path.read_bytes() == b"new" and list(tmp_path.iterdir()) == [path]


def test_write_to_a_full_disk_keeps_the_old_file_and_leaves_nothing(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "64k") as disk:
        write_file(disk / "state", b"old", durable=True)
        with pytest.raises(OSError, match="No space"):
            write_file(disk / "state", bytes(100_000), durable=True)
        assert [(path.name, path.read_bytes()) for path in disk.iterdir()] == [("state", b"old")]


def test_last_report_of_another_size_is_not_overwritten_in_place(tmp_path: Path) -> None:
    """That would take two steps, and a kill between them would cut it off."""
    copies = CopyFiles(tmp_path)
    copies.write(1, "state", b"old", append=False)
    with next(tmp_path.glob("*/state")).open("rb") as old:
        copies.write(1, "state", b"newer", append=False)
        assert old.read() == b"old"
    assert next(tmp_path.glob("*/state")).read_bytes() == b"newer"
