"""Formats the results, history and state changes of one check."""

from collections.abc import Sequence

from agent.protocol.lists.checks import (
    COMMAND,
    CheckHistory,
    HostResult,
    ListedCheck,
    Period,
    expiry_text,
    validity,
)
from agent.protocol.lists.list_spec import AnyRow
from agent.text import formatting
from agent.text.safe_text import pad, wrap
from agent.views.drawing.glyphs import UNICODE, Glyphs, spark
from agent.views.drawing.spans import Line, Span, line_width
from agent.views.lists.checks import IN_PAUSE, STATES, CheckRow, state_bar, took_text, uptime_text
from discovery.time_units import DAY_MS
from discovery.wording import span_text
from tui.model.line_layout import labelled_lines
from tui.model.page_parts import LABEL_CELLS, column_cells, fact, name_cell, section, without_margin

NAME_CELLS = 24
_TARGET_LABELS = {"heartbeat": "schedule", COMMAND: "program"}


def check_page(data: AnyRow, passed_ms: float, cells: int, glyphs: Glyphs = UNICODE) -> list[Line]:
    """Returns the detail page of a check, given its row `data`, which arrived `passed_ms` ago."""
    row = CheckRow(data, 0.0)
    check = row.fields
    if not check.state:
        return [[(" this version can't read the agent's data for this check", "error")]]

    role = STATES.roles.get(row.state, "text")
    state = f"{row.state} {formatting.age(row.age_ms(passed_ms / 1000))}"
    lines: list[Line] = [[(f" {row.name}  ", "title"), (f"{glyphs.state(role)} {state}", role)]]
    if row.reason:
        lines += [[(f"   {part}", "text")] for part in wrap(row.reason, cells - 4)]
    lines += [[], *_facts(check, cells)]

    output: list[Line] = []
    for text in check.last_lines or ():
        output += [[(f" {part}", "text")] for part in wrap(text, cells - 2)]
    sections = [
        ("what each host sees", _results(check.results, passed_ms, cells, glyphs)),
        ("last lines", output),
    ]
    if check.history:
        sections += [
            ("the last day", _periods(check.history.half_hours, "24 h ago", cells, glyphs)),
            ("the last 30 days", _periods(check.history.days, "30 days ago", cells, glyphs)),
            ("changes, newest first", _changes(check.history, cells, glyphs)),
        ]
    for title, content in sections:
        if content:
            lines += [[], section(title, cells, glyphs), *content]
    return lines


def _facts(check: ListedCheck, cells: int) -> list[Line]:
    lines = fact(_TARGET_LABELS.get(check.kind, "url"), check.target, cells)
    lines += fact("uptime", _uptime_with_span(check), cells)
    if check.cert_expires_at_ms is not None:
        expiry = expiry_text(check) if check.cert_name else validity(check)
        lines += fact("certificate", expiry, cells, "hot" if check.expiring else "text")
    if check.paused:
        lines += fact("now", IN_PAUSE, cells)
    if check.hosts:
        lines += fact("belongs to", ", ".join(host.node for host in check.hosts), cells)
    return lines


def _uptime_with_span(check: ListedCheck) -> str:
    """Returns the uptime with the monitored time that it is based on, such as `100% in 2 min`."""
    if check.uptime is None:
        return ""
    days = check.history.days if check.history else []
    monitored_ms = sum(day.monitored_ms for day in days)
    if not monitored_ms:
        return uptime_text(check.uptime)
    if monitored_ms > (len(days) - 1) * DAY_MS > 0:
        monitored_ms = len(days) * DAY_MS  # today counts as a whole day
    return f"{uptime_text(check.uptime)} in {span_text(monitored_ms)}"


def check_details(
    row: CheckRow, history: CheckHistory | None, now: float, cells: int, glyphs: Glyphs
) -> list[Line]:
    """Returns the state of a check, the last result of each probing host, and the check's state changes."""
    check = row.fields
    role = STATES.roles.get(row.state, "text")
    fields: list[tuple[str, str | Line]] = [
        ("State", [(f"{glyphs.state(role)} {row.state} {formatting.age(row.age_ms(now))}", role)]),
        ("Reason", row.detail(now)),
        ("Schedule" if check.kind == "heartbeat" else "Target", check.target),
        ("Belongs to", ", ".join(host.node for host in check.hosts)),
    ]
    lines = labelled_lines(fields, cells)
    sections = {
        "PROBES": _results(check.results, (now - row.received) * 1000, cells, glyphs),
        "STATE CHANGES": _changes(history, cells, glyphs),
    }
    for title, content in sections.items():
        if content:
            lines += [[], [(title, "head")], *without_margin(content)]
    return lines


def period_states(periods: Sequence[Period]) -> str:
    """Returns one letter per time period, for the check's worst state in that period.

    The letters are the same as in `ListedCheck.recent`.
    """
    return "".join(map(_worst_state, periods))


def _worst_state(period: Period) -> str:
    if period.down_ms:
        return "d"
    if period.partial_ms:
        return "p"
    return "u" if period.up_ms else "-"


def _with_text(head: Line, text: str, cells: int) -> list[Line]:
    """Returns `head` followed by `text`. Wrapped lines are indented to the end of `head`."""
    indent = line_width(head)
    first, *rest = wrap(text, max(16, cells - indent - 1))
    return [[*head, (first, "text")], *([(" " * indent + part, "text")] for part in rest)]


def _results(results: Sequence[HostResult], passed_ms: float, cells: int, glyphs: Glyphs) -> list[Line]:
    name_cells = column_cells((result.node for result in results), NAME_CELLS)
    lines = []
    for result in results:
        role = "alive" if result.ok else "dead"
        role = STATES.roles.get(result.state or "", role)
        age = formatting.age(None if result.age_ms is None else result.age_ms + passed_ms)
        head: Line = [
            (f" {glyphs.state(role)} ", role),
            (name_cell(result.node, name_cells, glyphs), "name"),
            (f"  {took_text(result.took_ms):>5}", "text"),
            (f"  {age:>3} ago  ", "soft"),
        ]
        detail = result.detail or ("ok" if result.ok else "failed")
        if result.address:
            detail += f" ({result.address})"
        lines += _with_text(head, detail, cells)
    return lines


def _label(text: str) -> Span:
    return " " + pad(text, LABEL_CELLS), "soft"


def _periods(periods: Sequence[Period], start_label: str, cells: int, glyphs: Glyphs) -> list[Line]:
    """Draws a check's history as a bar of states and a sparkline of response times, above a time axis."""
    period_cells = max(1, min(4, (cells - LABEL_CELLS - 2) // max(1, len(periods))))
    bar_cells = period_cells * len(periods)
    lines: list[Line] = [[_label("state"), *state_bar(period_states(periods), glyphs, period_cells)]]
    outages_ms = {
        "down": sum(period.down_ms for period in periods),
        "partial": sum(period.partial_ms for period in periods),
    }
    facts = [f"{state} for {span_text(total_ms)}" for state, total_ms in outages_ms.items() if total_ms]
    times = [period.took_ms for period in periods if period.took_ms]
    if times:
        levels: list[int | None] = []
        for period in periods:
            permille = round(1000 * period.took_ms / max(times)) if period.took_ms else None
            levels += [permille] * period_cells
        lines.append([_label("took"), (spark(levels, bar_cells, glyphs), "spark")])
        fastest = took_text(min(times))
        slowest = took_text(max(times))
        facts.append(f"took {fastest}" if fastest == slowest else f"took {fastest} to {slowest}")
    lines.append([_label(""), (start_label.ljust(bar_cells - 3) + "now", "soft")])
    return lines + (fact("", ", ".join(facts), cells) if facts else [])


def _changes(history: CheckHistory | None, cells: int, glyphs: Glyphs) -> list[Line]:
    lines: list[Line] = []
    until_ms = None
    for change in reversed(history.changes if history else ()):
        role = STATES.roles.get(change.state, "text")
        lasted = "" if until_ms is None else formatting.age(until_ms - change.at_ms)
        head: Line = [
            (f" {formatting.date(change.at_ms, year=False)} ", "soft"),
            (f"{glyphs.state(role)} {change.state:<8}{lasted:>4}  ", role),
        ]
        lines += _with_text(head, change.reason, cells)
        until_ms = change.at_ms
    return lines
