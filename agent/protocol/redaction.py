"""Removes log lines and operators' command lines from responses to logins below the role `operate`. Pure.

Each function handles one type of response, and leaves its argument unchanged. `agent.protocol.rights` assigns the functions
to RPC methods.
"""

from collections.abc import Callable, Mapping
from typing import Any, cast

from agent.protocol.lists.changes import CHANGES, ListedChange
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.failures import FAILURES
from agent.protocol.ops.message import OPS_WITH_COMMAND
from agent.text.exception_summary import without_message
from agent.text.masking import Source, mask
lazy from agent.protocol.api.audit import AuditPage, AuditRecord
lazy from agent.protocol.api.engine_snapshot import RecentFailure
lazy from agent.protocol.api.events import EventsResponse
lazy from agent.protocol.api.node_page import NodePage
lazy from agent.system.runtime.event import Event

type Redact = Callable[[Any], Mapping[str, object]]
"""A function that returns the redacted form of an RPC method's response."""

KINDS_WITH_QUOTE = ("unconfirmed.", "alert.", "check.", "host.problem")
"""Prefixes of the kinds of events whose reason or subject can quote a command line or a log."""
KINDS_WITH_EXCEPTION = ("node.defect", "node.close_failed")
"""Kinds of events whose reason has the message of an exception."""
NAME_KEYS = frozenset({"id", "node_id", "name", "node", "mesh", "kind", "state"})
"""Keys that aren't masked. They never hold program output, and a name may happen to equal a secret."""


def mask_fields(source: Source, value: Any) -> Any:
    """Returns a copy of a JSON-like value with secrets masked in all nested strings.

    Values under NAME_KEYS are names, and stay unchanged. `source` says where the text came from.
    """
    if isinstance(value, Mapping):
        return {key: each if key in NAME_KEYS else mask_fields(source, each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [mask_fields(source, each) for each in value]
    return mask(source, value) if isinstance(value, str) else value


def redact_event(event: Event) -> Event:
    """Returns an event without exception messages, command lines or log lines."""
    if event.get("kind") in KINDS_WITH_EXCEPTION:
        prefix = f"{event['part']}: " if event.get("part") else ""
        summary = str(event.get("reason") or "").removeprefix(prefix)
        return {**event, "reason": prefix + without_message(summary)}
    may_quote = str(event.get("kind")).startswith(KINDS_WITH_QUOTE) or event.get("op") in OPS_WITH_COMMAND
    if not may_quote:
        return event
    redacted = event.copy()
    if "reason" in redacted:
        redacted["reason"] = None
    # The subject of a check's event is the check's name, which every role can list.
    if "subject" in redacted and not str(event.get("kind")).startswith("check."):
        redacted["subject"] = None
    return redacted


def redact_events(response: EventsResponse) -> EventsResponse:
    """Returns the response with exception messages, command lines and log lines removed from its events."""
    if not isinstance(response.get("events"), list):
        return response
    return {**response, "events": [redact_event(each) for each in _valid_rows(response["events"])]}


def redact_audit(page: AuditPage) -> AuditPage:
    """Returns a page of the audit log without the details that only the role `operate` or higher may see."""
    if not isinstance(page.get("rows"), list):
        return page
    return {**page, "rows": [redact_audit_row(row) for row in _valid_rows(page["rows"])]}


def redact_audit_row(row: AuditRecord) -> AuditRecord:
    return {**row, "reason": None, "subject": None} if row.get("op") in OPS_WITH_COMMAND else row


def redact_node_page(page: NodePage) -> NodePage:
    """Returns a node's details without the log lines, command lines and other data hidden from observers.

    Operators' commands are removed from the `changes` list entirely. That list only suggests causes of a problem, so it
    needn't be complete.
    """
    page = page.copy()
    for key in ("why", "did"):
        page_events = page.get(key)
        if isinstance(page_events, list):
            page[key] = [redact_event(each) for each in _valid_rows(page_events)]

    daemons = page.get("daemons")
    if isinstance(daemons, list):
        page["daemons"] = DAEMONS.for_role(_valid_rows(daemons), "observe")

    failures = page.get("recent_failures")
    if isinstance(failures, list):
        # `for_role` keeps the keys of each row.
        redacted = FAILURES.for_role([dict(row) for row in _valid_rows(failures)], "observe")
        page["recent_failures"] = cast("list[RecentFailure]", redacted)

    changes = page.get("changes")
    if isinstance(changes, list):
        redacted = CHANGES.for_role(_valid_rows(changes), "observe")
        page["changes"] = [row for row in redacted if decode_row(ListedChange, row).text]

    last_seen = page.get("last_seen")
    if isinstance(last_seen, dict):
        # Other meshes can read the page too, and need `operate` to list a host's services.
        page["last_seen"] = {
            **last_seen,
            "processes": None,
            "commands": None,
            "lines": None,
            "services": None,
        }
        reported = last_seen.get("failures")
        if isinstance(reported, list):
            page["last_seen"]["failures"] = FAILURES.for_role(_valid_rows(reported), "observe")
    return page


def _valid_rows[Item](rows: list[Item]) -> list[Item]:
    """Returns only the rows that are dicts. A response forwarded from another node may be malformed."""
    return [row for row in rows if isinstance(row, dict)]
