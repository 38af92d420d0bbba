"""On a full disk the ops that relieve it are taken, and durable; the others are refused."""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.chain import Journal
from agent.rpc.doctor.disk_check import disk_check
from agent.system.files.disk_reserve import PIECE_BYTES, PIECES, DiskReserve
from discovery.errors import Refused
from discovery.identity import Identity
from tests.needs import small_disk

ME = Identity.from_seed(b"r" * 32)
AT_MS = 1_750_000_000_000


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A disk of 12 MB."""
    with small_disk(tmp_path / "disk", "12m") as disk:
        yield disk


def fill(disk: Path) -> Path:
    filler = disk / "filler"
    with filler.open("ab", buffering=0) as file:
        for size in (1 << 20, 4096, 1):
            try:
                while file.write(b"x" * size) == size:
                    pass
            except OSError:
                continue
    return filler


def test_doctor_names_the_full_disk_and_the_space_left(disk: Path) -> None:
    node = disk / "state"
    assert disk_check(node) == {"what": "disk", "ok": True, "text": f"{node}: 12M left on {disk}"}
    node.mkdir()
    filler = fill(disk)
    reported = disk_check(node)
    assert (
        reported["ok"] is False
        and f"{node}: the disk is full, 0 left on {disk}; free some space" in reported["text"]
    )
    filler.unlink()
    assert disk_check(node)["ok"]


def test_doctor_leaves_out_the_blocks_kept_for_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = os.statvfs_result((4096, 1 << 20, 900, 220, 70, 9, 9, 9, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: disk)
    assert ": 70M left on " in disk_check(tmp_path)["text"]


def reserved_bytes(disk: Path) -> int:
    return sum(path.stat().st_size for path in disk.glob("reserve*"))


def take(journal: Journal, op_id: str, *, relieving: bool) -> None:
    facts = {"verb": "drain", "target": "t", "operator": "ops1", "at_ms": AT_MS}
    assert asyncio.run(journal.accept_op(op_id, b"c", relieving=relieving, **facts)) is None  # type: ignore[arg-type]


def test_full_disk_accepts_ops_that_free_it_and_is_reserved_again_afterwards(disk: Path) -> None:
    room = DiskReserve(disk)
    room.prepare()
    assert reserved_bytes(disk) == PIECES * PIECE_BYTES
    with Journal(disk / "journal.db", ME) as journal:
        journal.disk_reserve = room
        take(journal, "first", relieving=False)
        filler = fill(disk)
        with pytest.raises(Refused, match="full"):
            for n in range(1000):
                take(journal, f"more {n}", relieving=False)
        for n in range(PIECES - 1):
            take(journal, f"run {n}", relieving=True)
            fill(disk)
        take(journal, "drain", relieving=True)
        filler.unlink()
        room.reserve()
        assert reserved_bytes(disk) == PIECES * PIECE_BYTES
    with Journal(disk / "journal.db", ME) as journal:
        found = journal.find_op("drain")
        assert found is not None and found.content == b"c" and journal.problems == []


def test_node_starts_on_a_full_disk(disk: Path) -> None:
    DiskReserve(disk).prepare()
    fill(disk)
    DiskReserve(disk).prepare()
    assert reserved_bytes(disk) == (PIECES - 1) * PIECE_BYTES
    with Journal(disk / "journal.db", ME) as journal:
        assert journal.next_incarnation() == 1
