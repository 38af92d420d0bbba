"""Finds when the current problem of a node began. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from agent.core.lists.daemons import DAEMONS
from agent.core.lists.failures import FAILURES

AILING_STATES = frozenset(("backing_off", "crash_looping"))
AILING_HEALTH = frozenset(("degraded", "unhealthy"))
SERVICE_SOURCES = frozenset(("unit", "container"))
RECENT_MS = 120_000
"""Age up to which a failure is a current problem, although its daemon runs again."""
PAUSE_MS = 1_800_000
"""Longest time between two failures of the same problem: a crashing daemon is started again later each time."""


def problem_began_ms(
    daemons: Iterable[Mapping[str, object]], failures: Iterable[Mapping[str, object]], now_ms: int
) -> int | None:
    """Returns when the latest problem began, or None if the node is healthy. `daemons` and `failures` are its rows in
    `qd daemons` and `qd failures`."""
    times: dict[str, list[int]] = {}
    began: list[int] = []
    for failure in FAILURES.typed_rows(failures):
        if failure.source in SERVICE_SOURCES:
            began.append(failure.at_ms)
        elif failure.source == "daemon" or failure.action == "start_daemon":
            times.setdefault(str(failure.target), []).append(failure.at_ms)
    ailing = {
        row.name: now_ms - (row.age_ms or 0)
        for row in DAEMONS.typed_rows(daemons)
        if row.state in AILING_STATES or row.health in AILING_HEALTH
    }
    for name, failed in times.items():
        if name in ailing or max(failed) >= now_ms - RECENT_MS:
            began.append(min(first_of_series(failed), ailing.pop(name, now_ms)))
    return max((*began, *ailing.values()), default=None)


def service_failed_ms(name: str, failures: Iterable[Mapping[str, object]], noticed_ms: int) -> int:
    """Returns when a service began to fail, from its host's rows in `qd failures`; `noticed_ms` if they don't say."""
    crashes = []
    for failure in FAILURES.typed_rows(failures):
        if failure.target != name:
            continue
        if failure.source in SERVICE_SOURCES:
            return failure.at_ms
        if failure.source == "daemon" or failure.action == "start_daemon":
            crashes.append(failure.at_ms)
    return first_of_series([noticed_ms, *(at_ms for at_ms in crashes if at_ms < noticed_ms)], RECENT_MS)


def first_of_series(times_ms: Iterable[int], pause_ms: int = PAUSE_MS) -> int:
    """Returns the first of the latest times between which no pause is longer than `pause_ms`."""
    latest, *earlier = sorted(times_ms, reverse=True)
    for at_ms in earlier:
        if latest - at_ms > pause_ms:
            break
        latest = at_ms
    return latest
