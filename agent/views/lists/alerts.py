"""Lists the alerts of all visible meshes, firing ones first."""

from agent.protocol.lists.alerts import ALERTS, ListedAlert
from agent.protocol.lists.list_spec import AnyRow
from agent.text import formatting
from agent.text.safe_text import elide, shorten, shorten_reason, width
from agent.views.drawing.spans import Line
from agent.views.tables.list_view import Fields, States, list_view
from agent.views.tables.polled_rows import PolledRows, ReportedRow
from agent.views.tables.table import CellContext, text_column
from agent.views.tables.view_spec import PolledView

STATES = States(
    {"firing": "dead", "acked": "degraded", "silenced": "leaving", "pending": "joining", "over": "alive"},
    counted=("firing", "acked", "silenced", "pending"),
)
RANKS = {state: rank for rank, state in enumerate(ALERTS.fields["state"].choices)}


class AlertRow(ReportedRow[ListedAlert]):
    """A row of the alerts view."""

    __slots__ = ("name", "rank", "state", "subject", "to")

    def __init__(self, row: AnyRow, now: float) -> None:
        alert = ListedAlert.decode(row)
        super().__init__(alert, now)
        self.name = alert.name
        self.subject = alert.subject or ""
        self.state = alert.state
        self.reason = alert.text or ""
        self.to = ", ".join(alert.to)
        self.id = alert.id or f"{self.mesh}/{self.name}/{self.subject}"
        self.rank = RANKS.get(self.state, len(RANKS))

    def age_ms(self, now: float) -> float | None:
        """Returns the milliseconds since the alert fired, or since it resolved."""
        since = self.fields.since_ms
        return None if since is None else since + (now - self.received) * 1000

    @property
    def note(self) -> str:
        """The reason why a notification failed or is held back, such as `acked by ops`."""
        return self.fields.reason or ""

    @property
    def by(self) -> str:
        """Name of the node that sent the last notification."""
        return self.fields.by or ""

    @property
    def operator(self) -> str:
        """Name of the operator who acknowledged or silenced the alert, or an empty string."""
        return self.fields.operator or ""

    @property
    def silence(self) -> str:
        """The filter text that identifies the silence that mutes this alert, or an empty string."""
        value = self.data.get("silence")  # unchanged, since it is sent back to end the silence
        return value if isinstance(value, str) else ""

    def operator_text(self) -> str:
        """Describes the acknowledgement or silence, as in `ops until 12-24 15:20: new disk`. Empty without either."""
        if not self.operator:
            return ""
        text = self.operator
        if self.state == "silenced" and self.fields.until_ms is not None:
            text += f" until {formatting.minute(self.fields.until_ms)}"
        return f"{text}: {self.fields.note}" if self.fields.note else text

    def notified_text(self, context: CellContext | None = None) -> str:
        """Returns the receivers and time of the last notification, as in `oncall 12:03:11`. Empty if none was sent."""
        at_ms = self.fields.told_at_ms
        if at_ms is None:
            return ""
        names = self.to if self.fields.notified is None else ", ".join(self.fields.notified)
        return " ".join(filter(None, (names, (context or CellContext()).time_text(at_ms))))

    def upcoming_text(self) -> str:
        """Lists the receivers that a route will notify later, with the times. Empty if there are none."""
        parts = []
        for upcoming in self.fields.upcoming:
            verb = "escalates to" if upcoming.escalation else "will notify"
            parts.append(f"{verb} {upcoming.to} at {formatting.minute(upcoming.at_ms)}")
        return "; ".join(parts)

    def detail(self, now: float) -> str:
        """Explains why the alert's notification is delayed or undelivered. Empty if it isn't."""
        until = self.fields.held_until
        if self.fields.not_sent:
            retry = f"retrying until {until}" if until else ""
            return "; ".join(
                filter(None, (f"not sent to {self.fields.not_sent}", retry, self.upcoming_text()))
            )
        if self.fields.upcoming:
            return self.upcoming_text()
        if not until or self.operator:  # the column TAKEN BY already shows an acknowledgement or silence
            return ""
        status = "not sent" if self.fields.told_at_ms is None else "further notifications postponed"
        return f"{status}: {self.note}; until {until}"

    def paragraph(self, now: float) -> str:
        """Returns the whole alert as one paragraph."""
        is_muted = self.state in ("acked", "silenced")
        condition = "firing" if is_muted else self.state
        parts = [
            f"{self.name}: {self.reason or self.subject}",
            f"{condition} for {formatting.age(self.age_ms(now))}",
        ]

        if self.operator:
            since_ms = (self.fields.operator_ms or 0.0) + (now - self.received) * 1000
            parts.append(f"{self.state} {formatting.age(since_ms)} ago by {self.operator_text()}")
        elif is_muted:
            parts.append(self.state)
        if self.silence:
            parts.append(f"`qd silence {self.id} --for 0` ends the silence")

        parts.append(self._delivery_text())
        note_repeats_ack = bool(self.operator) and self.note == f"acked by {self.operator}"
        if not note_repeats_ack:
            parts.append(self.note)
        if self.fields.held_until:
            parts.append(f"held back until {self.fields.held_until}")
        parts += [self.upcoming_text(), f"alert {self.id}"]
        return "; ".join(filter(None, parts))

    def _delivery_text(self) -> str:
        receivers = self.notified_text()
        if not receivers:
            return "no notification sent"
        return f"sent to {receivers} by {self.by}" if self.by else f"sent to {receivers}"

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
    """The alerts from the latest poll."""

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
        "operator", "TAKEN BY", (8, 40), 1, AlertRow.operator_text, "who acknowledged or silenced the alert, and why",
        cut=shorten, needs="taken", grows=(4,),
    ),
    field("id", "", (8,), 5, value=lambda alert, now: alert.id),
    text_column(
        "told", "NOTIFIED", (12, 40), 4, AlertRow.notified_text, "who was notified, and when",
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
    empty=("no alerts now or in the last day", "`qd status` shows all problems, also those without an alert"),
)  # fmt: skip
