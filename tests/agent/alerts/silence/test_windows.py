"""Tests that a maintenance window delays notifications, and loses none."""

from datetime import datetime
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from agent.alerts.collect.event_rows import OUTAGE
from agent.alerts.records.alert_record import Alert
from agent.alerts.silence.windows import Windows
from agent.protocol.lists.problem import CUT_OFF, host_down_key
from agent.spec.placement import Candidate
from agent.spec.silence_rules import plan_line
from agent.spec.spec_file import FleetSpec, SilenceSpec
from agent.views.fleet.node_row import NodeRow
from discovery.identity import id_text
from tests.agent.alerts.one_sender import START_MS, Mesh, about

SPEC = '[[silence]]\non = "node=n2"\nschedule = "10 15 * * *"\nfor = "5m"\ntimezone = "UTC"\n'
OPENS_S = 200
CLOSES_S = 500
"""The window of SPEC on the clock of `Mesh`."""


def titles_until(mesh: Mesh, at_s: int) -> list[str]:
    return mesh.titles(at_s - round(mesh.now_s))


def unix_ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def nightly(length: str = "8h", schedule: str = "0 23 * * *") -> SilenceSpec:
    return SilenceSpec(on="node=backup", schedule=schedule, for_=length, timezone="Europe/Berlin")


@pytest.fixture
def mesh() -> Mesh:
    mesh = Mesh(SPEC, contacts="a")
    assert titles_until(mesh, OPENS_S) == []
    return mesh


@pytest.mark.parametrize("has_failover", [False, True])
@pytest.mark.parametrize("problem", ["death", "crash", "event"])
def test_problem_in_a_window_is_notified_once_at_its_end(
    mesh: Mesh, problem: str, has_failover: bool
) -> None:
    if problem == "death":
        mesh.change("dead", 2)
    elif problem == "crash":
        mesh.crash(2, "api")
    else:
        mesh.fail(2, "oom", "java")
    mesh.run(150)
    if has_failover:
        mesh.restart()
    assert titles_until(mesh, CLOSES_S - 1) == []
    (title,) = mesh.titles(2)
    assert "n2" in title
    assert mesh.titles(60) == []


def test_host_that_is_back_in_time_sends_nothing(mesh: Mesh) -> None:
    mesh.change("dead", 2)
    mesh.run(150)
    mesh.change("alive", 2)
    assert titles_until(mesh, CLOSES_S + 60) == []


def test_other_hosts_still_notify(mesh: Mesh) -> None:
    mesh.change("dead", 2, 3)
    assert titles_until(mesh, CLOSES_S - 1) == ["a: host down: n3"]


@pytest.mark.parametrize(("hosts", "count"), [([2], 0), ([2, 3], 1), ([], 1)])
def test_check_is_muted_only_if_all_its_hosts_are(mesh: Mesh, hosts: list[int], count: int) -> None:
    mesh.checks = [
        {
            "name": "shop",
            "mesh": "alpha",
            "kind": "http",
            "target": "http://shop/",
            "state": "down",
            "hosts": list(map(about, hosts)),
        }
    ]
    assert len(titles_until(mesh, CLOSES_S - 1)) == count
    assert len(mesh.titles()) == 1 - count


def test_alert_from_before_resolves_during_the_window() -> None:
    mesh = Mesh(SPEC, contacts="a")
    mesh.change("dead", 2)
    assert titles_until(mesh, OPENS_S + 20) == ["a: host down: n2"]
    mesh.change("alive", 2)
    assert mesh.titles() == ["a: over: host down: n2"]


def test_removing_a_window_ends_it(mesh: Mesh) -> None:
    mesh.change("dead", 2)
    assert mesh.titles(100) == []
    mesh.tracker.set_spec(FleetSpec(), mesh.now)
    assert mesh.titles(2) == ["a: host down: n2"]


@pytest.mark.parametrize(
    ("entry", "opens", "closes"),
    [
        (nightly(), "2026-03-28T23:00+01:00", "2026-03-29T08:00+02:00"),
        (nightly(), "2026-10-24T23:00+02:00", "2026-10-25T06:00+01:00"),
        (nightly("20m", "30 2 * * *"), "2026-03-29T03:00+02:00", "2026-03-29T03:20+02:00"),
        (nightly("1h", "30 2 * * *"), "2026-10-25T02:30+02:00", "2026-10-25T02:30+01:00"),
    ],
)
def test_window_keeps_its_length_when_clocks_change(entry: SilenceSpec, opens: str, closes: str) -> None:
    windows = Windows([entry])
    times_ms = range(unix_ms(opens) - 7_200_000, unix_ms(closes) + 7_200_000, 600_000)
    for now_ms in (*times_ms, *reversed(times_ms)):
        windows.update(now_ms)
        assert bool(windows.open) == (unix_ms(opens) <= now_ms < unix_ms(closes))
        assert windows.next_change_ms > now_ms


def test_plan_shows_the_next_window_and_warns_of_mistakes() -> None:
    hosts = [Candidate(1, "backup", "compute", {})]
    now_ms = unix_ms("2026-01-05T12:00Z")
    assert plan_line(nightly(), hosts, now_ms).endswith(
        "backup from Mon 2026-01-05 23:00 CET until Tue 2026-01-06 07:00 CET"
    )
    assert "no host matches" in plan_line(nightly(), [], now_ms)
    assert "stay muted" in plan_line(nightly("2d"), hosts, now_ms)


def test_several_windows_open_and_close_as_each_would_alone(rng) -> None:
    start_ms = unix_ms("2026-01-05T00:00:00+00:00")
    for _ in range(10):
        entries = [
            nightly(f"{rng.randint(1, 12)}h", f"0 {rng.randrange(24)} * * *")
            for _ in range(rng.randint(2, 4))
        ]
        together = Windows(entries)
        alone = [Windows([entry]) for entry in entries]
        for now_ms in range(start_ms, start_ms + 2 * 86_400_000, 1_800_000):
            for windows in (together, *alone):
                windows.update(now_ms)
            expected = [each.until_ms for windows in alone for each in windows.open]
            assert [each.until_ms for each in together.open] == expected


N2, N3 = map(id_text, (2, 3))
OPENS_MS = START_MS + OPENS_S * 1000
ALERT = Alert(id="x", name="rule", row="r", subject="s", node_id=N2, began_ms=1)


@pytest.mark.parametrize(
    ("fields", "is_muted"),
    [
        ({"is_event": True, "over_ms": OPENS_MS - 166 * 3_600_000}, True),
        ({"is_event": True, "over_ms": OPENS_MS - 167 * 3_600_000}, False),
        ({"is_failed_run": True, "over_ms": OPENS_MS, "told_ms": 1}, False),
        ({"row": OUTAGE, "causes": [host_down_key(N2), host_down_key(N3)]}, False),
        ({"cause": CUT_OFF, "causes": [host_down_key(N3)]}, False),
        ({"cause": CUT_OFF, "causes": [host_down_key(N2)], "node_id": N3}, True),
    ],
)
def test_window_mutes_no_old_event_known_failure_or_loss_of_other_hosts(fields, is_muted) -> None:
    mesh = Mesh(SPEC)
    mesh.now_s = OPENS_S - 1
    mesh.run(1)
    assert mesh.tracker.mutes.is_muted(replace(ALERT, **fields), mesh.now) == is_muted


def test_sender_that_starts_in_a_window_knows_its_end_and_wakes_for_it() -> None:
    mesh = Mesh(SPEC)
    mesh.now_s = OPENS_S
    mesh.restart()
    assert mesh.tracker.muting.windows.open
    mesh.run(1)
    hold = mesh.tracker.mutes.hold_of(ALERT, mesh.now)
    assert (hold.origin, hold.until_ms) == ("[[silence]] on node=n2", START_MS + CLOSES_S * 1000)
    assert hold.until.endswith("15:15 UTC")
    assert mesh.tracker.next_s(mesh.now) == CLOSES_S


def test_alert_is_muted_until_the_first_of_its_hosts_has_no_window_left() -> None:
    windows = Windows([nightly("1h"), nightly("2h"), replace(nightly("3h"), on="node=db")])
    windows.update(unix_ms("2026-01-05T23:00+01:00"))
    hosts = [NodeRow({"id": "1", "name": name, "kind": "compute"}, 0) for name in ("db", "backup")]
    assert windows.covering(hosts).end_text == "Tue 2026-01-06 01:00 CET"
    assert windows.covering([*hosts, None]) is None


def test_schedule_without_a_next_time_does_not_hide_later_windows(monkeypatch) -> None:
    monkeypatch.setattr("agent.alerts.silence.windows.next_time", Mock(side_effect=[None, 0]))
    windows = Windows([nightly(), nightly("1h")])
    windows.update(1)
    assert [each.until_ms for each in windows.open] == [3_600_000]
