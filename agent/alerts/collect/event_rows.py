"""Deduplicates failure rows before alert rules see them, so that a crash loop alerts only once. Pure."""

from collections.abc import Sequence

from agent.alerts.records.alert_record import Alert
from agent.host.host_events import CLOCK_WAIT_MS, FIRST_WAIT_MS
from agent.programs.supervisor.supervisor import UNWATCHED_END
from agent.protocol.lists.problem import Problem
from agent.views.lists.failures import FailureRow

OUTAGE = "outage"
"""Row id for the latest outage of all hosts, and the key in such a row that lists the rebooted hosts."""
REPEATED_WITHIN_MS = 600_000.0
"""Longest time between a failure and its repetition. Daemons are started again after 5 minutes at most."""
KILL_WAIT_MS = 15_000.0
"""Delay before an out-of-memory kill alerts. If the service fails meanwhile, the service's alert is more useful."""
REPORTED_MS = 6_000.0
"""Time that hosts which have just met need to learn each other's uptime, and to report it."""


def failures_for_alerts(rows: Sequence[FailureRow], now: float, *, everybody_here: bool) -> list[FailureRow]:
    """Returns the failure rows on which alert rules are evaluated, without repetitions.

    If a one-time event, such as an out-of-memory kill, recurs for the same program and host, only the newest is kept,
    always under the same row id. `everybody_here` means that all hosts responded, so a report about an outage of all
    hosts needn't wait for further reboots.
    """
    kills = [row for row in rows if row.source == "oom" and _age_ms(row, now) >= KILL_WAIT_MS]
    rollbacks = [row for row in rows if row.source == "unconfirmed"]
    boots = _with_outages([row for row in rows if row.source == "boot"], now, everybody_here)
    latest_outage_ms = min((_age_ms(row, now) for row in boots if OUTAGE in row.data), default=0.0)
    boots = [row for row in boots if OUTAGE not in row.data or _age_ms(row, now) == latest_outage_ms]
    events = [*kills, *rollbacks, *boots]
    newest = {}
    # Oldest first, so that a newer event replaces an older event with the same id.
    for row in sorted(events, key=lambda row: -_age_ms(row, now)):
        row.id = OUTAGE if OUTAGE in row.data else f"{row.node_id}/{row.source}/{row.target}"[:256]
        newest[row.id, row.node_id] = row
    return [*first_failures([row for row in rows if not row.is_event]), *newest.values()]


def is_part_of(outage: Alert, event: Problem, now_ms: int) -> bool:
    """Returns True if the reboot `event` is already listed in `outage`, an alert that all hosts were down.

    An outage is recognised from the row of the host that booted first. If that host goes offline later, the other
    hosts' reboots reappear as separate rows.
    """
    at_ms = now_ms - event.since_s * 1000
    until_ms = min(outage.over_ms or 0, outage.began_ms + FIRST_WAIT_MS)
    is_named = bool(event.causes) and set(event.causes) <= set(outage.causes)
    return is_named and outage.began_ms - REPORTED_MS <= at_ms <= until_ms


def first_failures(rows: Sequence[FailureRow]) -> list[FailureRow]:
    """Returns the failures without repetitions, so that a crash loop alerts once.

    Exits that no agent observed are dropped too, because the whole host was probably down.
    """
    found = []
    latest = dict[tuple[str, ...], float]()
    for row in sorted(rows, key=lambda row: row.at_ms or 0.0):
        key = row.node_id, row.source, row.action, row.target, row.reason
        at_ms = row.at_ms or 0.0
        if row.reason != UNWATCHED_END and at_ms - latest.get(key, float("-inf")) > REPEATED_WITHIN_MS:
            found.append(row)
        latest[key] = at_ms
    return found


def _age_ms(row: FailureRow, now: float) -> float:
    return row.age_ms(now) or 0.0


def _with_outages(boots: Sequence[FailureRow], now: float, everybody_here: bool) -> list[FailureRow]:
    """Returns the reboots that are ready to report, and marks those that followed an outage of all hosts."""
    remaining = sorted(boots, key=lambda row: -_age_ms(row, now))
    ready = []
    while remaining:
        first = remaining.pop(0)
        if first.data.get("first_up") is not True:
            if _age_ms(first, now) >= REPORTED_MS:
                ready.append(first)
            continue
        # This host found no host with a longer uptime, so all were down. The next boots belong to that outage.
        outage = {first.node_id: first}
        for row in remaining:
            if _age_ms(first, now) - _age_ms(row, now) <= FIRST_WAIT_MS:
                outage.setdefault(row.node_id, row)
        remaining = [row for row in remaining if row not in outage.values()]
        ready += _outage_rows(list(outage.values()), now, everybody_here)
    return ready


def _outage_rows(boots: list[FailureRow], now: float, everybody_here: bool) -> list[FailureRow]:
    """Returns the reboot rows (oldest first), marked as one outage with a shared host list and downtime.

    Returns an empty list while it is too early to alert, because more hosts may still report a reboot, or the downtime
    isn't known yet. `everybody_here` means that all hosts responded.
    """
    age_ms = _age_ms(boots[0], now)
    downtimes_ms = [row.number("down_ms") for row in boots]
    down_ms = min((each for each in downtimes_ms if each is not None), default=None)
    have_all_reported = everybody_here and min(_age_ms(row, now) for row in boots) >= 2 * REPORTED_MS
    awaits_clock = down_ms is None and age_ms < CLOCK_WAIT_MS
    if age_ms < FIRST_WAIT_MS and (awaits_clock or not have_all_reported):
        return []
    hosts = [{"node": row.node, "node_id": row.node_id} for row in boots]
    shared = {OUTAGE: hosts, "down_ms": down_ms, "age_ms": round(age_ms)}
    return [FailureRow({**row.data, **shared}, now) for row in boots]
