"""Tests the migration of the members' addresses in a journal."""

import time
from pathlib import Path

from agent.chain.journal.journal import Journal, read_facts
from agent.migrations import migrate
from discovery.identity import Identity


def test_addresses_without_a_time_join_the_saved_ones_once(tmp_path: Path) -> None:
    with Journal(tmp_path / "journal.db", Identity.generate()) as journal:
        journal.set("remembered", [["10.0.0.1", 7420], ["10.0.0.2", 7420]])
        journal.set("met", [["10.0.0.2", 7420, 5]])
        journal.set("backbone_remembered", [["10.1.0.1", 7421]])
        journal.set("incarnation", 3)
    now_s = int(time.time())

    migrate(tmp_path)
    migrate(tmp_path)

    assert read_facts(tmp_path / "journal.db") == {
        "met": [["10.0.0.2", 7420, 5], ["10.0.0.1", 7420, now_s]],
        "backbone_met": [["10.1.0.1", 7421, now_s]],
        "incarnation": 3,
    }
