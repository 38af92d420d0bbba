"""Unplanned reboots and kills, as a node notes them over its restarts."""

import asyncio
from pathlib import Path

import pytest

from agent.chain.journal.journal import Journal
from agent.chain.journal.postmortem import VITALS_KIND
from agent.host import host_events
from agent.host.host_events import FIRST_WAIT_MS, HostEvents
from agent.host.memory_kills import MemoryKill
from agent.protocol.lists.failures import FAILURES
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.shutdown import Shutdown
from tests.agent.mesh.access.op_fixtures import NODE


def test_only_a_boot_without_a_shutdown_is_a_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def live(boot: str, *, ends: bool) -> int:
        monkeypatch.setattr(host_events, "boot", lambda: (boot, 9_000))
        with Journal(tmp_path / "journal.db", NODE) as journal:
            events, life = HostEvents(journal), Shutdown()
            events.begin()
            if ends:
                life.request_stop("signal")
                await events.record_shutdown(life)
            assert all(FAILURES.parse_one(row) for row in events.rows())
            return len(events.rows())

    monkeypatch.setattr(host_events, "uptime_ms", lambda: 9_000)
    lives = [("a", False), ("a", True), ("b", False), ("c", False), ("c", True), ("d", False)]
    assert [asyncio.run(live(boot, ends=ends)) for boot, ends in lives] == [0, 0, 0, 1, 1, 1]


@pytest.mark.parametrize(("is_synchronised", "others_ms"), [(True, [4_000]), (False, [4_000, 900_000])])
def test_boot_has_its_outage_if_the_clock_is_right(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_synchronised: bool, others_ms: list[int]
) -> None:
    up_ms = [9_000]

    def others() -> list[int]:
        up_ms[0] = FIRST_WAIT_MS  # ends the watch
        return others_ms

    monkeypatch.setattr(host_events, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(host_events, "uptime_ms", lambda: up_ms[0])
    monkeypatch.setattr(host_events, "is_clock_synchronised", lambda: is_synchronised)
    with Journal(tmp_path / "journal.db", NODE) as journal:
        journal.append(VITALS_KIND, {}, at_ms=wall_ms() - 639_000)
        journal.set_urgently({host_events.RUNNING_FACT: "another boot"})
        events = HostEvents(journal)
        events.begin()
        asyncio.run(events.follow_boot(others))
        (row,) = HostEvents(journal).rows()
    assert (row["down_ms"] and round(row["down_ms"] / 60_000)) == (10 if is_synchronised else None)
    assert row["first_up"] is (len(others_ms) == 1)


def test_kills_of_one_program_are_listed_once_a_minute_and_unnamed_at_observe(tmp_path: Path) -> None:
    with Journal(tmp_path / "journal.db", NODE) as journal:
        events, now_ms = HostEvents(journal, names_processes=False), wall_ms()
        for ago_ms, service in ((90_000, "shop"), (80_000, "shop"), (70_000, None), (10_000, "shop")):
            events.add_kill(MemoryKill(now_ms - ago_ms, "java"), service)
        assert [row["target"] for row in events.rows()] == ["shop", None, "shop"]
        assert "java" not in str(events.rows())
