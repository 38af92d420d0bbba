"""Lists the alerts of all visible meshes, firing ones first."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from agent.core.views import formatting
from agent.core.views.fleet_answers import FleetAnswers, ReportedRow
from agent.core.views.glyphs import UNICODE, Glyphs
from agent.core.views.safe_text import clean, elide, pad, shorten, shorten_reason, width
from agent.core.views.spans import Line
from agent.core.views.table import CellContext, Column, hidden, text_cell

STATES = ("firing", "acked", "silenced", "pending", "over")
"""States of an alert, trouble first."""
STATE_ROLES = {
    "firing": "dead",
    "acked": "degraded",
    "silenced": "leaving",
    "pending": "joining",
    "over": "alive",
}
"""Colour role of each alert state: the node state with the same meaning."""


class AlertRow(ReportedRow):
    """Shows one alert."""

    __slots__ = ("name", "rank", "state", "subject", "to")

    def __init__(self, data: Mapping[str, Any], now: float) -> None:
        super().__init__(data, now)
        self.name = clean(data.get("name"))
        self.subject = clean(data.get("subject"))
        self.state = clean(data.get("state"))
        self.reason = clean(data.get("text"))
        given = data.get("to")
        self.to = ", ".join(clean(to) for to in given) if isinstance(given, list) else ""
        self.id = clean(data.get("id")) or f"{self.mesh}/{self.name}/{self.subject}"
        self.rank = STATES.index(self.state) if self.state in STATES else len(STATES)

    def age_ms(self, now: float) -> float | None:
        """Milliseconds for which the alert has fired, or has been over."""
        since = self.figure("since_ms")
        return None if since is None else since + (now - self.received) * 1000

    @property
    def note(self) -> str:
        """Reason why a notification failed, or the person who acked the alert."""
        return clean(self.data.get("reason"))

    @property
    def by(self) -> str:
        """Name of the node that sent the last notification."""
        return clean(self.data.get("by"))

    @property
    def operator(self) -> str:
        """Name of the operator who has acked or silenced the alert; empty if nobody has."""
        return clean(self.data.get("operator"))

    @property
    def silence(self) -> str:
        """Locator of the silence that mutes the alert."""
        value = self.data.get("silence")
        return value if isinstance(value, str) else ""

    def operator_text(self) -> str:
        """Returns `ops: new disk is coming`, or `ops until 12-24 15:20: …` for a silence."""
        until_ms = self.figure("until_ms") if self.state == "silenced" else None
        until = "" if until_ms is None else f" until {formatting.minute(until_ms)}"
        text = self.operator + until
        return ": ".join(filter(None, (text, clean(self.data.get("note"))))) if self.operator else ""

    def notified_text(self, context: CellContext | None = None) -> str:
        """Returns `oncall 12:03:11`: the receivers and the time of the last notification; empty before the first."""
        at_ms = self.figure("told_at_ms")
        return (
            ""
            if at_ms is None
            else " ".join(filter(None, (self.to, (context or CellContext()).time_text(at_ms))))
        )

    def paragraph(self, now: float) -> str:
        """Returns the whole alert as one paragraph."""
        notified, taken = self.notified_text(), ""
        if self.operator:
            since_ms = (self.figure("operator_ms") or 0.0) + (now - self.received) * 1000
            taken = f"{self.state} {formatting.age(since_ms)} ago by {self.operator_text()}"
        lasting = "firing" if self.state in ("acked", "silenced") else self.state
        parts = [
            f"{self.name}: {self.reason or self.subject}",
            f"{lasting} for {formatting.age(self.age_ms(now))}",
            taken or (self.state if lasting != self.state else ""),
            f"`qd silence {self.id} --for 0` ends the silence" if self.silence else "",
            f"sent to {notified}" + (f" by {self.by}" if self.by else "")
            if notified
            else "no notification sent",
            "" if taken and self.note == f"acked by {self.operator}" else self.note,
            f"alert {self.id}",
        ]
        return "; ".join(part for part in parts if part)

    def search_words(self) -> list[str]:
        return [
            self.name,
            self.subject,
            self.state,
            self.id,
            self.to,
            self.by,
            self.note,
            self.operator_text(),
        ]


class Alerts(FleetAnswers[AlertRow]):
    """Holds the alerts of the last answer."""

    def __init__(self) -> None:
        super().__init__(AlertRow)

    def counts(self, mesh: str | None = None) -> Counter[str]:
        """Number of alerts by state, of one mesh or of all."""
        return Counter(row.state for row in self.rows.values() if mesh in (None, row.mesh))


def counts_line(found: Counter[str]) -> Line:
    """Returns `3 firing 1 acked`, in colour."""
    out: Line = []
    for state in STATES[:-1]:
        if found.get(state):
            out += [(f"{found[state]} {state}", STATE_ROLES[state]), ("  ", "text")]
    return out[:-1]


def alert_key(alert: AlertRow) -> tuple[int, float, str]:
    """Sort key of the default order: firing first, the newest of each state on top."""
    return alert.rank, alert.figure("since_ms") or 0.0, alert.id


def alert_lead(alert: AlertRow, glyphs: Glyphs = UNICODE) -> Line:
    """Sign before an alert."""
    return [(glyphs.state(STATE_ROLES.get(alert.state, "leaving")), STATE_ROLES.get(alert.state, "text"))]


def _state(alert: AlertRow, context: CellContext, cells: int) -> Line:
    return [(pad(alert.state or formatting.UNKNOWN, 8), STATE_ROLES.get(alert.state, "text"))]


def _notified(alert: AlertRow, context: CellContext, cells: int) -> Line:
    text = alert.notified_text(context)
    return [(elide(text, cells, context.glyphs.ellipsis), "text")] if text else [(formatting.UNKNOWN, "soft")]


def _age(alert: AlertRow, context: CellContext, cells: int) -> Line:
    return [(formatting.age(alert.age_ms(context.now)), "text")]


ALERTS: tuple[Column[AlertRow], ...] = (
    Column("state", "STATE", "word", (8,), 0, _state, lambda a, now: a.state or None,
        "firing, acked (acknowledged), silenced, pending or over",
    ),
    Column("since", "FOR", "duration", (4,), 1, _age, lambda a, now: a.age_ms(now),
        "time since it began, or since it was over", right=True,
    ),
    Column(
        "name", "ALERT", "text", (10, 40), 1, text_cell(lambda a: a.name, "name"), lambda a, now: a.name or None,
        "its name in the spec", ideal=lambda a, s: width(a.name), grows=(3,),
    ),
    Column(
        "subject", "SUBJECT", "text", (14, 40), 3, text_cell(lambda a: a.subject), lambda a, now: a.subject or None,
        "the node, service or mesh that it is about", ideal=lambda a, s: width(a.subject), grows=(3,),
    ),
    Column(
        "mesh", "MESH", "word", (5, 16), 6, text_cell(lambda a: a.mesh), lambda a, now: a.mesh or None,
        "the mesh it is in", needs="meshes", ideal=lambda a, s: width(a.mesh),
    ),
    Column(
        "operator", "TAKEN BY", "text", (8, 40), 1, text_cell(AlertRow.operator_text, cut=shorten),
        lambda a, now: a.operator_text() or None, "who has acked or silenced it, until when, and why", needs="taken",
        ideal=lambda a, s: width(a.operator_text()), grows=(2,),
    ),
    Column("id", "ID", "word", (8,), 5, text_cell(lambda a: a.id), lambda a, now: a.id or None, "its id, for `qd ack`"),
    Column(
        "told", "NOTIFIED", "text", (12, 40), 4, _notified, lambda a, now: a.notified_text() or None,
        "who was notified, and when last", ideal=lambda a, s: width(a.notified_text(s)), grows=(5,),
    ),
    Column(
        "text", "TEXT", "text", (14, 400), 0, text_cell(lambda a: a.reason, cut=shorten_reason),
        lambda a, now: a.reason or None, "the reason", ideal=lambda a, s: width(a.reason), grows=(2,),
    ),
)  # fmt: skip


ALERTS_HIDDEN: tuple[Column[AlertRow], ...] = (
    hidden("node", "text", "the node that it is about", lambda a, now: clean(a.data.get("node")) or None),
    hidden("by", "text", "the node that sent the notification", lambda a, now: a.by or None),
    hidden("to", "text", "the contacts of the alert", lambda a, now: a.to or None),
    hidden("reason", "text", "contacts that could not be notified, and why", lambda a, now: a.note or None),
)


def alert_facts(rows: list[AlertRow]) -> frozenset[str]:
    """Returns the optional columns that have content."""
    found = {"meshes"} if len({alert.mesh for alert in rows}) > 1 else set()
    return frozenset(found | ({"taken"} if any(alert.operator for alert in rows) else set()))
