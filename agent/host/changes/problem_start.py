"""Finds when the current problem of a node began. Pure."""

from collections.abc import Iterable, Mapping

from agent.protocol.lists.daemons import DAEMONS, HOST_KINDS
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.list_spec import AnyRow

PROBLEM_STATES = frozenset(("backing_off", "crash_looping"))
PROBLEM_HEALTH = frozenset(("degraded", "unhealthy"))
RECENT_MS = 120_000
"""A failure this recent counts as a current problem, even if the daemon is running again."""
PAUSE_MS = 1_800_000
"""Maximum gap between failures that count as one problem. It is long because restarts of a daemon back off."""


def problem_began_ms(
    daemons: Iterable[Mapping[str, object]], failures: Iterable[Mapping[str, object]], now_ms: int
) -> int | None:
    """Returns when a node's latest problem began, or None if the node is healthy.

    `daemons` and `failures` are the node's rows of `qd daemons` and `qd failures`.
    """
    crashes_by_daemon: dict[str, list[int]] = {}
    starts_ms: list[int] = []
    for failure in FAILURES.decode(failures):
        if failure.source in HOST_KINDS:
            starts_ms.append(failure.at_ms)
        elif failure.source == "daemon" or failure.action == "start_daemon":
            crashes_by_daemon.setdefault(str(failure.target), []).append(failure.at_ms)

    unhealthy_since = {
        row.name: now_ms - (row.age_ms or 0)
        for row in DAEMONS.decode(daemons)
        if row.state in PROBLEM_STATES or row.health in PROBLEM_HEALTH
    }
    for name, crashes_ms in crashes_by_daemon.items():
        if name in unhealthy_since or max(crashes_ms) >= now_ms - RECENT_MS:
            starts_ms.append(min(first_of_series(crashes_ms), unhealthy_since.pop(name, now_ms)))
    return max((*starts_ms, *unhealthy_since.values()), default=None)


def service_failed_ms(name: str, failures: Iterable[AnyRow], noticed_ms: int) -> int:
    """Returns when a service began to fail according to the rows of `qd failures`, or `noticed_ms` if none matches."""
    crashes = []
    for failure in FAILURES.decode(failures):
        if failure.target != name:
            continue
        if failure.source in HOST_KINDS:
            return failure.at_ms
        if failure.source == "daemon" or failure.action == "start_daemon":
            crashes.append(failure.at_ms)
    return first_of_series([noticed_ms, *(at_ms for at_ms in crashes if at_ms < noticed_ms)], RECENT_MS)


def first_of_series(times_ms: Iterable[int], pause_ms: int = PAUSE_MS) -> int:
    """Returns when the latest burst of events began. A pause longer than `pause_ms` separates two bursts."""
    start_ms, *earlier = sorted(times_ms, reverse=True)
    for at_ms in earlier:
        if start_ms - at_ms > pause_ms:
            break
        start_ms = at_ms
    return start_ms
