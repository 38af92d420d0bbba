"""Tests the conditions that a host must meet after its turn in a job."""

from typing import Any

import pytest

from agent.host.services.service import HealthCheck
from agent.jobs.gate_conditions import (
    Expectation,
    GateTiming,
    SeenService,
    UnmetCondition,
    find_stranded,
    find_unmet,
    unmet_text,
)

SETTLE_MS, TURN_MS = 20_000, 5_000
OPEN = frozenset({80})


def judge(kind: str, settle_ms: int = SETTLE_MS, turn_ms: int | None = TURN_MS, **now: Any) -> str:
    seen = SeenService(kind, "app", **{"since_ms": 60_000, "open_ports": OPEN, **now})
    return unmet_text(find_unmet([Expectation(seen.key, ports=[80])], [seen], GateTiming(settle_ms, turn_ms)))


@pytest.mark.parametrize(
    ("now", "lacking", "without_settle"),
    [
        ({}, "", ""),
        ({"since_ms": 1_000}, "app not yet up for 20 s in a row", ""),
        ({"since_ms": 6_000}, "", ""),
        ({"since_ms": 6_000, "turn_ms": None}, "app not yet up for 20 s in a row", ""),
        ({"since_ms": 20_000, "turn_ms": None}, "", ""),
        ({"open_ports": frozenset({81})}, "app not listening on port 80", ""),
        ({"state": "failed", "reason": "exit 1"}, "app not running (exit 1)", "app not running (exit 1)"),
        ({"state": "stopped"}, "app not running", "app not running"),
    ],
)
def test_unit_has_to_run_listen_and_settle(now: dict[str, Any], lacking: str, without_settle: str) -> None:
    assert judge("unit", **now) == lacking
    assert judge("unit", 0, **now) == without_settle


@pytest.mark.parametrize("kind", ["unit", "container", "daemon"])
def test_service_has_to_listen_on_each_of_its_ports(kind: str) -> None:
    seen = SeenService(kind, "app", since_ms=60_000, open_ports=OPEN)
    unmet = find_unmet([Expectation(seen.key, ports=[80, 443])], [seen], GateTiming(SETTLE_MS, TURN_MS))
    assert unmet_text(unmet) == "app not listening on port 443"


def test_daemon_is_judged_only_where_it_is_placed() -> None:
    assert judge("daemon", state="stopped") == ""
    assert judge("daemon", state="restarting") == "app not running"
    assert judge("daemon", health="unhealthy") == "app unhealthy"
    assert judge("daemon", 0, state="restarting") == ""
    expected = [Expectation("daemon:web"), Expectation("unit:db")]
    assert find_unmet(expected, [], GateTiming(SETTLE_MS, None)) == [UnmetCondition("db", "not running")]


def test_renamed_unit_is_found_by_its_alias():
    named = SeenService("unit", "named.service", aliases=("bind9.service",))
    assert find_unmet([Expectation("unit:bind9.service")], [named], GateTiming(SETTLE_MS, None)) == []


def test_service_that_may_exit_needs_neither_ports_nor_uptime():
    expected = Expectation("unit:app", must_run=False, ports=[80])
    just_started = SeenService("unit", "app", since_ms=1)
    assert find_unmet([expected], [just_started], GateTiming(SETTLE_MS, None)) == []


def test_text_groups_names_and_leaves_out_what_only_settles() -> None:
    unmet = [
        UnmetCondition("a", "not running"),
        UnmetCondition("b", "not up", settling=True),
        UnmetCondition("c", "not running"),
    ]
    assert unmet_text(unmet) == "a, c not running"


@pytest.mark.parametrize("state", ["failed", "restarting", "starting"])
def test_unit_that_may_exit_must_finish_its_start(state):
    expected = Expectation("unit:app", must_run=False)
    unit = SeenService("unit", "app", state)
    assert find_unmet([expected], [unit], GateTiming(SETTLE_MS, None)) == [
        UnmetCondition("app", "not running")
    ]


def test_container_that_may_exit_may_also_fail():
    failed = SeenService("container", "app", "failed")
    assert find_unmet([Expectation(failed.key, must_run=False)], [failed], GateTiming(SETTLE_MS, None)) == []


def test_alias_does_not_hide_a_failed_unit_of_that_name():
    seen = [SeenService("unit", "old", "failed"), SeenService("unit", "new", aliases=("old",))]
    assert unmet_text(find_unmet([Expectation("unit:old")], seen, GateTiming(0, None))) == "old not running"


@pytest.mark.parametrize(
    ("since_ms", "probed_at_ms", "settling"),
    [(TURN_MS, 9, [True]), (TURN_MS + 1, 8, [True]), (TURN_MS + 1, 9, [])],
)
def test_short_uptime_and_old_probe_only_need_time(since_ms, probed_at_ms, settling):
    check = HealthCheck(status="healthy", failures=0, probed_at_ms=probed_at_ms)
    app = SeenService("container", "app", since_ms=since_ms, health_check=check)
    unmet = find_unmet([Expectation(app.key, must_be_healthy=True)], [app], GateTiming(SETTLE_MS, TURN_MS, 9))
    assert [condition.settling for condition in unmet] == settling


@pytest.mark.parametrize(
    ("change", "is_stranded"),
    [
        ({}, True),
        ({"since_ms": 1}, False),
        ({"since_ms": None}, False),
        ({"state": "stopped"}, False),
        ({"kind": "daemon"}, False),
    ],
)
def test_container_is_stranded_only_by_a_clearly_younger_running_owner(change, is_stranded):
    vpn = SeenService("container", "vpn", since_ms=0)._replace(**change)
    app = SeenService("container", "app", since_ms=2001)
    assert bool(find_stranded({"app": "vpn", "gone": "vpn"}, [vpn, app])) == is_stranded
