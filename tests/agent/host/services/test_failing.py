"""Which services of a host are failing."""

from typing import Any

import pytest

from agent.host.services.failing import FailingServices
from agent.host.services.service import Service
from agent.protocol.lists.daemons import PAUSED_REASON


def unit(name: str = "web.service", **fields: Any) -> Service:
    return Service(**{"name": name, "kind": "unit", "state": "failed", "bad": True, **fields})


@pytest.mark.parametrize(
    ("service", "failing"),
    [
        (unit(), True),
        (unit("data.mount"), True),
        (unit(state="restarting"), True),
        (unit(state="restarting", bad=False), False),  # it ended well, and waits for its next run
        (unit("systemd-networkd-wait-online.service"), False),
        (unit("systemd-networkd-wait-online@eth0.service"), False),
        *(
            (unit(f"{name}.service"), False)
            for name in (
                "fwupd-refresh",
                "motd-news",
                "apt-daily-upgrade",
                "man-db",
                "smartmontools",
                "zfs-import@tank",
            )
        ),
        (unit("user@1000.service"), False),
        (unit("run-r12ab.service"), False),
        (unit("runner.service"), True),
        (unit("man-db.service", wanted_as="man"), True),
        (unit("fancontrol.service"), False),
        (unit("fancontrol.service", wanted_as="ipmi"), True),
        (unit("test-7", kind="container"), False),
        (unit("run-db", kind="container"), True),
        (unit("db", kind="container", one_off=True), False),
        (unit("db", kind="container", one_off=True, wanted_as="db"), True),
        (unit("db", kind="container", one_off=True, state="running", health="unhealthy"), True),
        (unit("db", kind="container", state="running", health="degraded", bad=False), False),
        (unit("fancontrol", kind="daemon"), True),
    ],
)
def test_failed_service_is_failing_unless_it_is_ignored(service: Service, failing: bool) -> None:
    assert FailingServices(["fancontrol", "test-*"]).evaluate([service], 0.0)[0].failing is failing


def failing_at(crashes_s: list[int], until_s: int) -> list[int]:
    """Returns the times at which a unit is failing that systemd restarts at once, if somebody looks every 5 s."""
    judge, found = FailingServices(), []
    for now_s in range(1, until_s, 5):
        past = [at for at in crashes_s if at <= now_s]
        row = unit(state="running", restarts=len(past), since_ms=1000 * (now_s - past[-1]))
        found += [now_s] * judge.evaluate([row], now_s)[0].failing
    return found


def test_single_crashes_are_not_failing() -> None:
    assert failing_at([0], 200) == failing_at([0, 2], 200) == failing_at([0, 100, 200, 300], 400) == []


@pytest.mark.parametrize("every_s", [1, 4, 20, 50])
def test_crash_loop_is_failing_without_a_break_and_ends_within_a_minute(every_s: int) -> None:
    found = failing_at(list(range(0, 601, every_s)), 800)
    assert found == list(range(found[0], found[-1] + 1, 5))
    assert found[0] <= 2 * every_s + 6 and 600 < found[-1] <= 660


def test_crash_loop_outlasts_a_list_that_lacks_the_unit() -> None:
    judge = FailingServices()
    for restarts in (1, 2, 3):
        judge.evaluate([unit(state="running", restarts=restarts, since_ms=500)], 5.0 * restarts)
    assert [[row.failing for row in judge.evaluate([], now_s)] for now_s in (20.0, 40.0)] == [[True], []]


@pytest.mark.parametrize(
    "lapse", [{"ago_ms": 4000}, {"bad": False}], ids=["no answer", "one end was read as clean"]
)
def test_crash_loop_lasts_through_a_lapse_of_its_engine(lapse) -> None:
    judge, verdicts = FailingServices(()), []
    for restarts in range(1, 12):
        more = lapse if restarts in (5, 8) else {}
        row = unit("shop", kind="container", state="running", restarts=restarts, since_ms=3000, **more)
        verdicts += [each.failing for each in judge.evaluate([row], restarts * 10.0)]
    assert verdicts == [False] * 2 + [True] * 9


def test_service_that_never_comes_up_is_failing_from_its_second_start_that_hangs() -> None:
    judge, verdicts = FailingServices(()), []
    for now_s in range(0, 270, 30):
        row = unit(state="starting", restarts=1 + now_s // 90, since_ms=now_s % 90 * 1000)
        verdicts += [each.failing for each in judge.evaluate([row], now_s)]
    assert verdicts == [False] * 4 + [True] * 5


def test_crash_loop_is_recovering_once_its_next_crash_is_overdue_or_it_is_no_longer_listed() -> None:
    services = FailingServices()
    for restarts in (1, 2, 3):
        (row,) = services.evaluate([unit(state="running", restarts=restarts, since_ms=500)], 5.0 * restarts)
    assert row.failing and not row.recovering
    (row,) = services.evaluate([unit(state="running", restarts=3, since_ms=10_500)], 25.0)
    assert row.failing and row.recovering
    assert services.evaluate([], 30.0)[0].recovering


@pytest.mark.parametrize("enabled", [True, False])
def test_pause_is_failing_after_an_hour_if_the_service_starts_at_boot(enabled: bool) -> None:
    services = FailingServices()
    row = unit("db", kind="container", state="running", bad=False, note=PAUSED_REASON, enabled=enabled)
    failing_s = [now_s for now_s in range(0, 3700, 30) if services.evaluate([row], now_s)[0].failing]
    assert failing_s == [3600, 3630, 3660, 3690] * enabled
