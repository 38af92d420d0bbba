"""Lists the alerts of all visible meshes, firing ones first."""

from __future__ import annotations

from collections.abc import Mapping

from agent.core import formatting
from agent.core.lists.alerts import ALERTS, ListedAlert
from agent.core.lists.typed_row import typed_row
from agent.core.safe_text import clean, elide, shorten, shorten_reason, width
from agent.views.list_view import Fields, States, list_view
from agent.views.polled_rows import PolledRows, ReportedRow
from agent.views.spans import Line
from agent.views.table import CellContext, text_column
from agent.views.view_spec import PolledView

STATES = States(
    {"firing": "dead", "acked": "degraded", "silenced": "leaving", "pending": "joining", "over": "alive"},
    counted=("firing", "acked", "silenced", "pending"),
)
RANKS = {state: rank for rank, state in enumerate(ALERTS.fields["state"].words)}


class AlertRow(ReportedRow):
    """Shows one alert."""

    __slots__ = ("fields", "name", "rank", "state", "subject", "to")

    def __init__(self, data: Mapping[str, object], now: float) -> None:
        super().__init__(data, now)
        self.fields = alert = typed_row(ListedAlert, data)
        self.name, self.subject, self.state = alert.name, alert.subject or "", alert.state
        self.reason, self.to = alert.text or "", ", ".join(alert.to)
        self.id = alert.id or f"{self.mesh}/{self.name}/{self.subject}"
        self.rank = RANKS.get(self.state, len(RANKS))

    def age_ms(self, now: float) -> float | None:
        """Milliseconds for which the alert has fired, or has been over."""
        since = self.fields.since_ms
        return None if since is None else since + (now - self.received) * 1000

    @property
    def note(self) -> str:
        """Reason why a notification failed, or the person who acked the alert."""
        return self.fields.reason or ""

    @property
    def by(self) -> str:
        """Name of the node that sent the last notification."""
        return self.fields.by or ""

    @property
    def operator(self) -> str:
        """Name of the operator who has acked or silenced the alert; empty if nobody has."""
        return self.fields.operator or ""

    @property
    def silence(self) -> str:
        """Locator of the silence that mutes the alert."""
        value = self.data.get("silence")  # unchanged, since it is sent back to end the silence
        return value if isinstance(value, str) else ""

    def operator_text(self) -> str:
        """Returns `ops: new disk is coming`, or `ops until 12-24 15:20: …` for a silence."""
        until_ms = self.fields.until_ms if self.state == "silenced" else None
        until = "" if until_ms is None else f" until {formatting.minute(until_ms)}"
        text = self.operator + until
        return ": ".join(filter(None, (text, self.fields.note))) if self.operator else ""

    def notified_text(self, context: CellContext | None = None) -> str:
        """Returns `oncall 12:03:11`: the receivers and the time of the last notification; empty before the first."""
        if (at_ms := self.fields.told_at_ms) is None:
            return ""
        names = self.to if self.fields.notified is None else ", ".join(self.fields.notified)
        return " ".join(filter(None, (names, (context or CellContext()).time_text(at_ms))))

    def upcoming_text(self) -> str:
        """Returns who will be notified later because of a route, and when; empty if nobody will."""
        parts = []
        for each in self.fields.upcoming:
            verb = "escalates to" if each.escalation else "will notify"
            parts.append(f"{verb} {clean(each.to)} at {formatting.minute(each.at_ms)}")
        return "; ".join(parts)

    def detail(self, now: float) -> str:
        """Returns the line below an alert whose message is held back; empty for others. An operator has a column."""
        until = self.fields.held_until
        if self.fields.not_sent:
            retry = f"retrying until {until}" if until else ""
            return "; ".join(
                filter(None, (f"not sent to {self.fields.not_sent}", retry, self.upcoming_text()))
            )
        if self.fields.upcoming:
            return self.upcoming_text()
        what = "not sent" if self.fields.told_at_ms is None else "further notifications postponed"
        return f"{what}: {self.note}; until {until}" if until and not self.operator else ""

    def paragraph(self, now: float) -> str:
        """Returns the whole alert as one paragraph."""
        notified, taken = self.notified_text(), ""
        if self.operator:
            since_ms = (self.fields.operator_ms or 0.0) + (now - self.received) * 1000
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
            f"held back until {until}" if (until := self.fields.held_until) else "",
            self.upcoming_text(),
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


class Alerts(PolledRows[AlertRow]):
    """Holds the alerts of the last answer."""

    def __init__(self) -> None:
        super().__init__(AlertRow)


def _notified(alert: AlertRow, context: CellContext, cells: int) -> Line:
    text = alert.notified_text(context)
    return [(elide(text, cells, context.glyphs.ellipsis), "text")] if text else [(formatting.UNKNOWN, "soft")]


field: Fields[AlertRow] = Fields(ALERTS)
VIEW: PolledView[AlertRow] = list_view(
    ALERTS,
    field("state", "", (8,), 0, cell=STATES.cell),
    field("since_ms", "FOR", priority=1),
    field("name", "ALERT", (10, 22, 40), 1, role="name", grows=(1, 5)),
    field("subject", "", (14, 24, 40), 3, grows=(4,)),
    field.mesh(1),
    text_column(
        "operator", "TAKEN BY", (8, 40), 1, AlertRow.operator_text, "who has acked or silenced it, until when, and why",
        cut=shorten, needs="taken", grows=(4,),
    ),
    field("id", "", (8,), 5, value=lambda alert, now: alert.id),
    text_column(
        "told", "NOTIFIED", (12, 40), 4, AlertRow.notified_text, "who was notified, and when last",
        cell=_notified, ideal=lambda a, s: width(a.notified_text(s)), grows=(5,),
    ),
    field("text", "", (14, 56, 400), 0, cut=shorten_reason, grows=(2, 6)),
    hidden=(field.hidden("to"), field.hidden("severity")),
    model=Alerts,
    detail=AlertRow.detail,
    order=lambda alert: (alert.rank, alert.fields.since_ms or 0.0, alert.id),
    lead=STATES.lead,
    summary=STATES.summary,
    every_s=2,
    empty=(
        "no alerts now or in the last day",
        "a dead host, a full disk or a failed service would show up here",
    ),
)  # fmt: skip
