"""Tests how long a daemon of a drained node waits for its new copy."""

from typing import Any

import pytest

from agent.protocol.lists.daemons import ListedDaemon
from agent.spec.overlap import last_stop_ms, may_overlap, may_stop_old_instance, with_dependencies
from agent.spec.spec_file import DaemonSpec, HealthCheck

PLAIN = DaemonSpec(name="web", command=["web"], after=["cache"])
CHECKED = DaemonSpec(name="web", command=["web"], health=HealthCheck(tcp="80"))
NOTIFYING = DaemonSpec(name="web", command=["web"], readiness="sd_notify")


@pytest.mark.parametrize(
    ("spec", "copy", "elsewhere", "on_the_same_machine"),
    [
        (CHECKED, {"age_ms": 60_000}, False, False),
        (CHECKED, {"health": "degraded"}, False, False),
        (CHECKED, {"health": "healthy"}, True, True),
        (CHECKED, {"state": "backing_off"}, False, True),
        (NOTIFYING, {"state": "starting"}, False, False),
        (NOTIFYING, {}, True, True),
        (PLAIN, {"age_ms": 100}, False, False),
        (PLAIN, {"age_ms": 2_000}, True, True),
        (PLAIN, {"age_ms": 2_000, "health": "unhealthy"}, False, False),
        (PLAIN, {"age_ms": 2_000, "intent": "stop"}, False, False),
    ],
)
def test_new_copy_takes_over_once_it_is_healthy(
    spec: DaemonSpec, copy: dict[str, Any], elsewhere: bool, on_the_same_machine: bool
) -> None:
    row = ListedDaemon(**{"name": "web", "state": "running", "intent": "run", **copy})
    assert may_stop_old_instance(spec, row, same_machine=False) == elsewhere
    assert may_stop_old_instance(spec, row, same_machine=True) == on_the_same_machine


def test_old_copy_keeps_its_grace_period_or_half_of_a_short_drain() -> None:
    assert [last_stop_ms(PLAIN, 1_000, 1_000 + ms) for ms in (300_000, 10_000, 0)] == [271_000, 6_000, 1_000]


def test_daemons_that_a_waiting_one_needs_stay_with_it() -> None:
    specs = {
        "web": PLAIN,
        "cache": DaemonSpec(name="cache", after=["db", "gone"]),
        "db": DaemonSpec(name="db"),
    }
    assert with_dependencies(["web"], specs) == {"web", "cache", "db"}
    assert with_dependencies(["db"], specs) == {"db"}


def test_daemon_overlaps_only_if_neither_it_nor_a_dependency_is_single() -> None:
    specs = {
        "db": DaemonSpec(name="db", command=["db"]),
        "cache": DaemonSpec(name="cache", command=["cache"], all=True),
        "web": DaemonSpec(name="web", command=["web"], count=2, after=["cache"]),
        "api": DaemonSpec(name="api", command=["api"], count=2, after=["db"]),
    }
    assert [name for name, spec in specs.items() if may_overlap(spec, specs)] == ["web"]
