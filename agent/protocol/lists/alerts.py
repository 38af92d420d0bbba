"""The list of alerts."""

from typing import Annotated

import msgspec

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId, Row

STATES = ("firing", "acked", "silenced", "pending", "over")
"""States of an alert, worst first."""
CRITICAL = "critical"
WARNING = "warning"
FLAPPING_REASON = "it flaps, so its end waits"
"""The `reason` of a flapping alert that is still firing although its subject is currently healthy."""


def _may_quote_command(row: Row) -> bool:
    return row.get("quotes") is True


class Upcoming(msgspec.Struct, frozen=True):
    """A notification that is postponed, either until its alert route's active `hours` or by the route's delay `after`."""

    to: str
    at_ms: int
    escalation: bool = False


SENT = "sent"
HELD = "held"
LEFT_OUT = "left_out"


class ContactDecision(msgspec.Struct, frozen=True):
    """The outcome of notifying one receiver (a contact, URL or program) of an alert."""

    to: str
    decision: str
    """SENT, HELD or LEFT_OUT."""
    reason: str
    at_ms: int | None = None
    """Time of the last notification that the alert fires."""
    held_until: str | None = None
    """The condition that releases a held notification. After SENT, this is about a later one, such as the resolution."""
    until_ms: int | None = None
    """The time at which the condition in `held_until` is met, if known."""


class TimelineEntry(msgspec.Struct, frozen=True):
    at_ms: int
    text: str


class ListedAlert(Listed, frozen=True, kw_only=True):
    id: Annotated[str, Doc("id for `qd ack`", kind="word")]
    name: Annotated[str, Doc("name of the alert rule")]
    mesh: Mesh = None
    node: Annotated[str | None, Doc("the affected host")] = None
    subject: Annotated[
        str | None, Doc("the affected host, service, mesh or chain", "operate", _may_quote_command)
    ] = None
    text: Annotated[str | None, Doc("what is wrong", "operate", _may_quote_command)] = None
    state: Annotated[str, Doc("state; `pending` hasn't fired yet, and `over` means resolved", choices=STATES)]
    since_ms: Annotated[int | None, Doc("time since the alert started or resolved")] = None
    told_at_ms: Annotated[int | None, Doc("time of the last notification")] = None
    by: Annotated[str | None, Doc("the host that sent the notification")] = None
    node_id: NodeId = None
    to: Annotated[tuple[str, ...], Doc("who is notified: contacts, URLs, a program")] = ()
    notified: Annotated[tuple[str, ...] | None, Doc("the receivers that accepted the last notification")] = (
        None
    )
    count: Annotated[int | None, Doc("how often the alert fired recently")] = None
    reason: Annotated[str | None, Doc("why no notification was sent, or who acknowledged the alert")] = None
    operator: Annotated[str | None, Doc("who acknowledged or silenced the alert")] = None
    operator_ms: Annotated[int | None, Doc("time since the acknowledgement or silence")] = None
    note: Annotated[str | None, Doc("the operator's comment")] = None
    silence: Annotated[
        str | None, Doc("the `qd silence` filter that mutes this alert", "operate", _may_quote_command)
    ] = None
    until_ms: Annotated[int | None, Doc("end of the silence", kind="time")] = None
    title: Annotated[str | None, Doc("title of the notification")] = None
    builtin: Annotated[bool, Doc("true for a built-in alert, even if the spec changes it")] = False
    quotes: Annotated[bool | None, Doc("true if the alert may contain a command line")] = None
    not_sent: Annotated[str | None, Doc("the receivers not yet notified, and why")] = None
    held_until: Annotated[str | None, Doc("what a delayed notification is waiting for")] = None
    severity: Annotated[str | None, Doc("severity", choices=(CRITICAL, WARNING))] = None
    upcoming: Annotated[
        tuple[Upcoming, ...], Doc("notifications delayed by routes. Keys: `to`, `at_ms`, `escalation`")
    ] = ()
    timeline: Annotated[
        tuple[TimelineEntry, ...] | None,
        Doc("the alert's events, oldest first. Keys: `at_ms`, `text`. Only in `qd alerts show`"),
    ] = None
    decisions: Annotated[
        tuple[ContactDecision, ...] | None,
        Doc(
            "whether each contact was notified. `decision` is `sent`, `held` or `left_out`. Other keys: `to`, `reason`, "
            "`at_ms`, `held_until`, `until_ms` (timestamp). Only in `qd alerts show`"
        ),
    ] = None


ALERTS = ListSpec(
    "alerts", ListedAlert, "alerts: what is firing, since when, and who was notified", fan_out="none"
)
