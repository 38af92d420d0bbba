"""Takes log lines and the command lines of operators out of responses, for logins below the role `operate`.

Each function returns a copy of one kind of response. `agent.core.rights` says which method has which. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, cast

from agent.core.exception_summary import without_message
from agent.core.lists.changes import CHANGES, ListedChange
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.decode_row import decode_row
from agent.core.lists.failures import FAILURES
from agent.core.ops.message import OPS_WITH_COMMAND
from agent.process.masking import Source, mask

if TYPE_CHECKING:
    from agent.core.api.audit import AuditPage, AuditRecord
    from agent.core.api.engine_snapshot import RecentFailure
    from agent.core.api.events import EventsResponse
    from agent.core.api.node_page import NodePage
    from agent.process.event import Event

Redact = Callable[[Any], Mapping[str, object]]
"""Takes the response of the method for which it is registered."""
Item = TypeVar("Item")

KINDS_WITH_QUOTE = ("unconfirmed.", "alert.", "check.", "host.problem")
"""Prefixes of the kinds of events whose reason or subject can quote a command line or a log."""
KINDS_WITH_EXCEPTION = ("node.defect", "node.close_failed")
"""Kinds of events whose reason has the message of an exception."""
NAME_KEYS = frozenset({"id", "node_id", "name", "node", "mesh", "kind", "state"})
"""Keys whose values no program has printed. A secret may be the same word."""


def mask_fields(source: Source, value: Any) -> Any:
    """Returns an event or any response with all its texts masked, except names."""
    if isinstance(value, Mapping):
        return {key: each if key in NAME_KEYS else mask_fields(source, each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [mask_fields(source, each) for each in value]
    return mask(source, value) if isinstance(value, str) else value


def event(found: Event) -> Event:
    """Redacts one event."""
    if found.get("kind") in KINDS_WITH_EXCEPTION:
        prefix = f"{found['part']}: " if found.get("part") else ""
        summary = str(found.get("reason") or "").removeprefix(prefix)
        return {**found, "reason": prefix + without_message(summary)}
    quotes = str(found.get("kind")).startswith(KINDS_WITH_QUOTE) or found.get("op") in OPS_WITH_COMMAND
    if not quotes:
        return found
    redacted = found.copy()
    if "reason" in redacted:
        redacted["reason"] = None
    if "subject" in redacted:
        redacted["subject"] = None
    return redacted


def events(response: EventsResponse) -> EventsResponse:
    """Redacts a response with `events`."""
    if not isinstance(response.get("events"), list):
        return response
    return {**response, "events": [event(each) for each in _maps(response["events"])]}


def audit(page: AuditPage) -> AuditPage:
    """Redacts a page of the audit."""
    if not isinstance(page.get("rows"), list):
        return page
    return {**page, "rows": [audit_row(row) for row in _maps(page["rows"])]}


def audit_row(row: AuditRecord) -> AuditRecord:
    return {**row, "reason": None, "subject": None} if row.get("op") in OPS_WITH_COMMAND else row


def node_page(page: NodePage) -> NodePage:
    """Redacts the page of a node. Commands are left out of its `changes`, which are only hints at a cause."""
    page = page.copy()
    for key in ("why", "did"):
        if isinstance(found := page.get(key), list):
            page[key] = [event(each) for each in _maps(found)]
    if isinstance(daemons := page.get("daemons"), list):
        page["daemons"] = DAEMONS.for_role(_maps(daemons), "observe")
    if isinstance(failures := page.get("recent_failures"), list):
        # `for_role` keeps the keys of each row.
        shown = FAILURES.for_role([dict(row) for row in _maps(failures)], "observe")
        page["recent_failures"] = cast("list[RecentFailure]", shown)
    if isinstance(changes := page.get("changes"), list):
        shown = CHANGES.for_role(_maps(changes), "observe")
        page["changes"] = [row for row in shown if decode_row(ListedChange, row).text]
    if isinstance(last := page.get("last_seen"), dict):
        # Other meshes can read the page too, and need `operate` to list a host's services.
        page["last_seen"] = {**last, "processes": None, "commands": None, "lines": None, "services": None}
        reported = last.get("failures")
        if isinstance(reported, list):
            page["last_seen"]["failures"] = FAILURES.for_role(_maps(reported), "observe")
    return page


def _maps(rows: list[Item]) -> list[Item]:
    """Drops invalid rows, which a forwarded response may have."""
    return [row for row in rows if isinstance(row, dict)]
