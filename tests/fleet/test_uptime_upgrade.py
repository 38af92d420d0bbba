"""The daily summaries of a check survive an upgrade from 0.6.0, a rollback and a crash."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from agent.checks.check_files import RECENT, WHOLE, CheckFiles
from agent.checks.check_node import Stored
from agent.checks.history import DAY_MS, History
from agent.process.event_log import wall_ms
from tests.fleet.harness import Fleet
from tests.fleet.test_upgrade import released_agent
from tests.stored.releases import code_of
from tests.waiting import eventually, wait_until

pytestmark = pytest.mark.fleet

PERIOD = ("check", "backup", "--since", "100d", "--until", "2d")


def store_old_days(folder: Path) -> None:
    """Writes the files of 0.6.0, with one bad and three good days about two months ago."""
    history = History(0, 0)
    for days_ago, state in ((60, "down"), (59, "up"), (58, "up"), (57, "up")):
        history.spend(state, DAY_MS, None, 1, wall_ms() - days_ago * DAY_MS)
    history.archive = b""
    (folder / RECENT).unlink()
    assert asyncio.run(CheckFiles(folder).write(WHOLE, Stored({"backup": history})))


def test_old_days_count_after_an_upgrade_a_rollback_and_a_crash(fleet: Fleet, tmp_path: Path) -> None:
    def has_old_days() -> None:
        assert fleet.qd_json(*PERIOD)["uptime"] == 0.75

    fleet.init()
    old = released_agent(fleet, "a", code_of("0.6.0", tmp_path / "code"))
    [new] = fleet.boot("a")
    spec = tmp_path / "spec.toml"
    spec.write_text('[[check]]\nname = "backup"\nheartbeat = "1d"\n')
    assert fleet.qd("apply", str(spec), "--yes").returncode == 0
    wait_until(lambda: fleet.qd_json("checks"), "the check exists")
    new.stop()
    [saved] = fleet.home.rglob(f"checks/{WHOLE}")
    store_old_days(saved.parent)

    new.start()
    eventually(has_old_days)
    new.stop()

    old.start()
    wait_until(lambda: "can't report more than 30 days" in fleet.qd(*PERIOD).stderr, "the note about 0.6.0")
    wait_until(lambda: "older than 0.7.0" in fleet.qd("failures", "--all").stderr, "the note about outages")
    old.stop()

    new.start()
    eventually(has_old_days)
    new.signal(signal.SIGKILL)
    new.stop()
    new.start()
    eventually(has_old_days)
