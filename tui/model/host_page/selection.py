"""Decides which rows the host page shows, in which order, and which of them are problems."""

from collections.abc import Iterable, Sequence
from typing import cast

from agent.protocol.lists import LISTS
from agent.protocol.lists.changes import RelatedChange
from agent.protocol.lists.disks import DISKS
from agent.protocol.lists.hardware import HARDWARE
from agent.protocol.lists.list_spec import Listed, Row
from agent.protocol.lists.problem import Problem, Rank, worst
from agent.system.runtime.event import Event
from agent.text.formatting import finite_number
from agent.views.events.event_rows import EventRow
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.checks import CheckRow
from agent.views.lists.disks import DiskRow, disk_key
from agent.views.lists.failures import FailureRow, mark_superseded
from agent.views.lists.hardware import HardwareRow, hardware_key
from tui.model.host_page.node_details import NodeDetails
from tui.model.host_page.report import HostReport

ITEMS_MAX = 200
"""Maximum number of items that are read from one list in a node's response."""
FALLBACK_EVENTS_MAX = 12
"""Number of the client's own events that are used if the node's response has none."""
_UNRELATED_EVENTS = ("alert.", "lease.", "mesh.")
"""Kinds of events that don't explain a node's state. The node that records an alert only evaluates it."""


def row_problems(list_name: str, rows: Sequence[Listed]) -> list[Problem]:
    """Returns the worst problem of each row. A healthy row gets a placeholder with the rank HEALTHY."""
    return [worst(LISTS[list_name].problems(row)) for row in rows]


def is_serious(problem: Problem) -> bool:
    """Returns True if something is broken, and False for a note or a healthy row."""
    return problem.rank > Rank.NOTE


def disks(report: HostReport) -> list[DiskRow]:
    """Returns the host's file systems, those with problems first."""
    return sorted((DiskRow(row, 0.0) for row in report.rows(DISKS)), key=disk_key)


def devices(report: HostReport) -> list[HardwareRow]:
    """Returns the host's hardware devices and sensors, those with problems first."""
    return sorted((HardwareRow(row, 0.0) for row in report.rows(HARDWARE)), key=hardware_key)


def host_checks(checks: Iterable[CheckRow], node_id: str) -> list[CheckRow]:
    """Returns the checks that belong to the host, or whose last probe from the host failed. Passing checks come last."""
    selected = [
        check.on_host(node_id) for check in checks if check.belongs_to(node_id) or _fails_from(check, node_id)
    ]
    return sorted(selected, key=lambda check: (check.state == "up", check.name))


def _fails_from(check: CheckRow, node_id: str) -> bool:
    return any(result.node_id == node_id and not result.ok for result in check.fields.results)


def related_changes(page: NodeDetails) -> list[RelatedChange]:
    """Returns the changes that were made on the host shortly before its newest problem began."""
    return [RelatedChange.decode(row) for row in page.changes]


def event_rows(events: Iterable[Row]) -> list[EventRow]:
    return [EventRow(cast(Event, event), index) for index, event in enumerate(events)]


def state_events(row: NodeRow, page: NodeDetails, fleet: Fleet) -> list[EventRow]:
    """Returns the events that led to the node's state, newest first. Of the spec changes, only the last is included."""
    events = event_rows(page.why) or fleet.events.of_node(row.id, FALLBACK_EVENTS_MAX)
    relevant = [
        event
        for event in events
        if not event.is_routine and not event.fields.kind.startswith(_UNRELATED_EVENTS)
    ]
    older_spec_changes = [event for event in relevant if event.is_spec_change][:-1]
    return [event for event in reversed(relevant) if event not in older_spec_changes]


def failures(
    page: NodeDetails,
    listed: Sequence[FailureRow],
    received: float = 0.0,
    received_wall_ms: float | None = None,
) -> list[FailureRow]:
    """Returns the host's recent failures, newest first.

    Uses `listed`, the separately fetched list of failures, unless it is empty. The failures in `page` are only a
    fallback, because for a live node they omit units, containers, checks and reboots. `received` and `received_wall_ms`
    are the monotonic time and the Unix time at which `page` arrived.
    """
    if listed:
        rows = sorted(listed, key=lambda failure: failure.key)
    else:
        rows = _page_failures(page, received, received_wall_ms)
    mark_superseded(reversed(rows))
    return rows


def _page_failures(page: NodeDetails, received: float, received_wall_ms: float | None) -> list[FailureRow]:
    rows = []
    if page.last_seen and page.last_seen.failures:
        rows += [FailureRow(data, received) for data in page.last_seen.failures[:ITEMS_MAX]]
    for failure in page.recent_failures[-ITEMS_MAX:]:
        data = {**failure, "until_ms": _retry_delay_ms(failure)}
        age_ms = finite_number(failure.get("age_ms"))
        if received_wall_ms is not None and age_ms is not None:
            # A live node sends ages, but no timestamps.
            data.setdefault("at_ms", round(received_wall_ms - age_ms))
        rows.append(FailureRow(data, received))
    return sorted(rows, key=lambda failure: failure.fields.age_ms or 0.0)


def _retry_delay_ms(data: Row) -> float | None:
    """Returns the time until a failed daemon is restarted. For a dead node, it is computed from stored timestamps."""
    until_ms = finite_number(data.get("until_ms"))
    at_ms = finite_number(data.get("at_ms"))
    age_ms = finite_number(data.get("age_ms"))
    if until_ms is None or at_ms is None or age_ms is None:
        return finite_number(data.get("until_in_ms"))
    return until_ms - at_ms - age_ms
