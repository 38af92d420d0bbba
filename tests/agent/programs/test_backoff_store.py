"""Backoff of crashed daemons: stored, and restored by the node's next process."""

from pathlib import Path

import pytest

from agent.chain.journal.journal import CRASHES, Journal
from agent.programs import backoff_store
from agent.programs.backoff_store import BackoffStore
from agent.programs.reconciler.daemon_state import export_backoffs
from discovery.identity import Identity
from tests.agent.programs.reconciler.simulated_node import SimulatedNode


@pytest.fixture
def journal(tmp_path: Path) -> Journal:
    return Journal(tmp_path / "journal.db", Identity.generate())


def looping() -> SimulatedNode:
    node = SimulatedNode()
    for at_ms in (1000, 2000, 3000, 4000, 5000):
        node.at(at_ms).signal("web", "started").signal("web", "crashed", reason="exit status 3")
    return node


def test_crashes_are_in_the_file_at_once_and_load_unchanged(journal: Journal, tmp_path: Path) -> None:
    node = looping()
    BackoffStore(journal, lambda: 5000, "boot").save(node.state)
    with Journal(tmp_path / "copy.db", Identity.generate()) as other:
        assert BackoffStore(other, lambda: 5000, "boot").load() == []
    copy = tmp_path / "killed"
    copy.mkdir()
    for name in ("journal.db", "journal.db-wal"):
        (copy / name).write_bytes((tmp_path / name).read_bytes())
    with Journal(copy / "journal.db", journal._identity) as killed:
        assert BackoffStore(killed, lambda: 90_000, "boot").load() == export_backoffs(node.state)


def test_wall_clock_that_jumped_changes_nothing_within_one_boot(
    journal: Journal, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = looping()
    BackoffStore(journal, lambda: 5000, "boot").save(node.state)
    monkeypatch.setattr(backoff_store, "wall_ms", lambda: 0)
    assert BackoffStore(journal, lambda: 6000, "boot").load() == export_backoffs(node.state)


@pytest.mark.parametrize(
    ("wall_later_ms", "left_ms"), [(100_000, 200_000), (400_000, None), (-(10**9), 300_000)]
)
def test_backoff_after_a_reboot_is_converted_by_the_wall_clock_and_capped(
    journal: Journal, monkeypatch: pytest.MonkeyPatch, wall_later_ms: int, left_ms: int | None
) -> None:
    monkeypatch.setattr(backoff_store, "wall_ms", lambda: 10**12)
    BackoffStore(journal, lambda: 5000, "boot").save(looping().state)
    monkeypatch.setattr(backoff_store, "wall_ms", lambda: 10**12 + wall_later_ms)
    node = SimulatedNode().at(77).publish(*BackoffStore(journal, lambda: 77, "another boot").load())
    assert node.snapshot()["daemons"][0]["until_in_ms"] == left_ms


def test_backoff_that_is_over_is_deleted_and_invalid_data_is_ignored(journal: Journal) -> None:
    node, store = looping(), BackoffStore(journal, lambda: 5000, "boot")
    store.save(node.state)
    node.tick(400_000)
    node.signal("web", "started").at(4_000_000).signal("web", "exited_cleanly")
    store.save(node.state)
    assert journal.get(CRASHES) is None
    journal.set(CRASHES, {"boot": 7})
    assert store.load() == []
