"""Formats one alert for `qd alerts show` and the console: its state, its timeline, and the outcome for each contact."""

from collections.abc import Callable, Sequence

from agent.protocol.lists.alerts import HELD, LEFT_OUT, SENT, ContactDecision
from agent.text import formatting
from agent.text.safe_text import elide, pad, width, wrap
from agent.views.drawing.spans import Line
from agent.views.lists.alerts import STATES, AlertRow
from tui.model.line_layout import labelled_lines, wrapped

NO_DECISIONS = "unknown: the host that sends this alert didn't respond; see `qd nodes`"
DECISION_ROLES = {SENT: "alive", HELD: "warn", LEFT_OUT: "soft"}
DECISION_CELLS = len(LEFT_OUT) + 2
MIN_REASON_CELLS = 10


def alert_fields(
    alert: AlertRow, now: float, mesh_option: str = "", reword: Callable[[str], str] = str
) -> list[tuple[str, str | Line]]:
    """Returns (label, value) pairs that describe an alert.

    `mesh_option` is appended to the suggested `qd` command. `reword` may replace that command with a keyboard shortcut.
    """
    is_muted = alert.state in ("acked", "silenced")
    # The age is that of the alert, not of its acknowledgement.
    shown_state = "firing" if is_muted else alert.state
    state: Line = [
        (f"{shown_state} for {formatting.age(alert.age_ms(now))}", STATES.roles.get(shown_state, "text"))
    ]
    muted = ""
    if alert.operator:
        muted_ms = (alert.fields.operator_ms or 0.0) + (now - alert.received) * 1000
        muted = f"{alert.state} {formatting.age(muted_ms)} ago by {alert.operator_text()}"
    elif is_muted:
        muted = alert.state
    return [
        ("Problem", reword(alert.reason or alert.subject)),
        ("Host", alert.node),
        ("State", state),
        ("Muted", muted),
        ("Unmute", reword(f"`qd silence {alert.id} --for 0{mesh_option}`") if alert.silence else ""),
        ("Delivery", _delivery_text(alert)),
        ("Held until", alert.fields.held_until or ""),
        ("Note", "" if alert.note == f"acked by {alert.operator}" else alert.note),
        ("ID", alert.id),
    ]


def _delivery_text(alert: AlertRow) -> str:
    notified = alert.notified_text()
    if not notified:
        return "no notification sent"
    return f"sent to {notified} by {alert.by}" if alert.by else f"sent to {notified}"


def alert_page(
    alert: AlertRow,
    now: float,
    cells: int,
    mesh_option: str = "",
    *,
    reword: Callable[[str], str] = str,
    is_explained: bool = True,
) -> list[Line]:
    """Returns the detail page of an alert. Pass `is_explained=False` until its timeline and notification log are loaded."""
    decisions = alert.fields.decisions
    rule = f"{alert.name} ({alert.fields.severity})" if alert.fields.severity else alert.name
    fields = [("Rule", rule), *alert_fields(alert, now, mesh_option, reword)]
    if decisions:
        # These fields describe the hold of only one contact.
        fields = [(label, value) for label, value in fields if label not in ("Held until", "Note")]
    lines = labelled_lines(fields, cells)
    if not is_explained:
        return lines

    steps = [(formatting.date(entry.at_ms), entry.text) for entry in alert.fields.timeline or ()]
    if steps:
        lines += [[], [("TIMELINE", "head")], *labelled_lines(steps, cells)]
    lines += [[], [("CONTACTS", "head")]]
    if decisions is None:
        return lines + wrapped(reword(NO_DECISIONS), cells, "warn")
    if not decisions:
        return lines + wrapped(reword("none; add one with `qd contacts add NAME URL`"), cells, "warn")
    return lines + _decision_lines(decisions, cells)


def _decision_lines(decisions: Sequence[ContactDecision], cells: int) -> list[Line]:
    """Formats whether each contact was notified of an alert, in three columns: contact, decision, and time with reason."""
    name_cells = min(max(width(each.to) for each in decisions), cells // 3)
    indent_cells = name_cells + 2 + DECISION_CELLS
    lines: list[Line] = []
    for each in decisions:
        first, *rest = wrap(_reason_text(each), max(MIN_REASON_CELLS, cells - indent_cells))
        name = pad(elide(each.to, name_cells), name_cells + 2)
        decision = pad(each.decision.replace("_", " "), DECISION_CELLS)
        lines.append([(name, "name"), (decision, DECISION_ROLES.get(each.decision, "text")), (first, "text")])
        lines += [[(" " * indent_cells + part, "text")] for part in rest]
    return lines


def _reason_text(decision: ContactDecision) -> str:
    until = decision.held_until if decision.until_ms is None else formatting.date(decision.until_ms)
    if decision.at_ms is not None:
        # After a notification, the hold applies to a later one, which the reason names.
        later = f", until {until}" if until else ""
        return f"at {formatting.date(decision.at_ms)} ({decision.reason}{later})"
    return f"until {until} ({decision.reason})" if until else decision.reason
