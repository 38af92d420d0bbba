"""Formats everything about one node as text, for `qd node` and the clipboard. The console shares its sections."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TypeGuard

from agent.core import formatting
from agent.core.api.history import LoadSeries
from agent.core.api.node_page import LastVitals, NodePage
from agent.core.formatting import finite_number, mappings
from agent.core.lists import LISTS, WATCHED
from agent.core.lists.problem import Problem, Rank, worst
from agent.core.safe_text import clean, pad, shorten, shorten_reason, wrap
from agent.views.daemons import capacity_text
from agent.views.event_columns import event_sign
from agent.views.events import EventRow
from agent.views.fleet import Fleet
from agent.views.fleet_columns import load_role, node_detail
from agent.views.glyphs import UNICODE, UNSEEN, Glyphs, bar
from agent.views.graph import load_graph, load_graphs, read_shares
from agent.views.node_row import NodeRow, node_marks
from agent.views.spans import Line, line_width
from tui.model.alerting.check_page import checks_of_node
from tui.model.host_page import engine_sections, host_sections, node_sections, service_sections
from tui.model.host_page.host_sections import changes_before, patch_lines
from tui.model.host_page.last_seen import last_seen, load_phrases, section_title
from tui.model.page_data import PageData, blank_page, rows_of
from tui.model.page_parts import LABEL_CELLS, fact, section

HOST = "host"
ENGINE = "engine"
"""The parts of a page: the host, and the agent's own state."""
GRAPH_LINES = 6
"""Height of a graph, including its title and axis."""
GRAPH_SAMPLES_MIN = 6
"""Number of known samples from which on a graph is drawn."""
_ELSEWHERE = ("alert.", "lease.", "mesh.")
"""Kinds of events that don't explain a node's state. The node that records an alert only evaluates it."""


def node_head(
    row: NodeRow, fleet: Fleet, now: float, cells: int, glyphs: Glyphs, *, for_scripts: bool = False
) -> list[Line]:
    """Returns the state with its age, the line that explains it, and the node's marks."""
    if for_scripts:
        state = f"{row.word} {formatting.age(row.since_ms(now))}"
    else:
        state = f"{row.label} {row.label_age(now)}".rstrip()
    lines: list[Line] = [
        [(f" {glyphs.state(row.role)} {state}", row.role), (f"   {place_text(row)}", "soft")]
    ]
    why = node_detail(row, now, fleet.mesh_of(row))
    lines += [[(f"   {part}", "text")] for part in wrap(why, cells - 4)] if why else []
    return lines + mark_lines(row, fleet, cells, glyphs)


def place_text(row: NodeRow) -> str:
    return f"in mesh {row.mesh}" if row.kind == "compute" else f"{row.kind} of {row.mesh}"


def mark_lines(row: NodeRow, fleet: Fleet, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns the node's marks, such as STALE, each with its advice."""
    lines: list[Line] = []
    for word, role, advice in node_marks(row, fleet.my_id, fleet.publishers, glyphs.lease):
        rest = wrap(advice, cells - len(word) - 4)
        lines.append([(f" {word}", role), (f"  {rest[0]}", "text")])
        lines += [[(" " * (len(word) + 3), "text"), (part, "text")] for part in rest[1:]]
    return lines


def gauge(label: str, value: float | None, room: int, glyphs: Glyphs) -> Line:
    """Returns a load as a bar of `room` cells and a figure."""
    filled, rest = bar(value, room, glyphs)
    role = "track" if value is None else "spark"
    figure = (f" {formatting.load_share(label, value):>4}", load_role(value))
    return [(" " + pad(label, LABEL_CELLS), "soft"), (filled, role), (rest, "track"), figure]


def gauges(row: NodeRow, now: float, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns the loads as bars and the other figures as text, dimmed if they are old; nothing for a node that is gone."""
    if row.state in ("dead", UNSEEN) or row.away:
        return []
    room = max(6, min(30, cells - LABEL_CELLS - 9))
    lines = [
        gauge("cpu", row.figure("cpu"), room, glyphs),
        gauge("memory", row.figure("mem"), room, glyphs),
        gauge("disk", row.figure("disk"), room, glyphs),
    ]
    for label, text in host_sections.figure_facts(row):
        lines += fact(label, text, cells)
    return [[(text, "dim") for text, _ in line] for line in lines] if row.is_stale(now) else lines


def _is_drawn(course: LoadSeries | None) -> TypeGuard[LoadSeries]:
    known = read_shares(course.get("cpu")) if isinstance(course, Mapping) else []
    return sum(value is not None for value in known) >= GRAPH_SAMPLES_MIN


def load_lines(
    row: NodeRow, document: PageData, now: float, cells: int, glyphs: Glyphs, wall_ms: float | None
) -> tuple[list[Line], list[Line]]:
    """Returns the present loads with the graphs of CPU and memory, and then the other graphs. Without recorded loads the
    graph has those seen from here."""
    lines = gauges(row, now, cells, glyphs)
    course = document.get("course")
    if _is_drawn(course):
        graphs = load_graphs(course, cells, GRAPH_LINES, glyphs=glyphs, role="spark")
        return [*lines, *graphs[: 2 * GRAPH_LINES]], graphs[2 * GRAPH_LINES :]
    return lines + _seen_load(row, cells, glyphs, wall_ms), []


def _seen_load(row: NodeRow, cells: int, glyphs: Glyphs, wall_ms: float | None) -> list[Line]:
    seen = [None if value is None else value / 1000 for value in row.history]
    if wall_ms is None or not row.present or not any(value is not None for value in seen):
        return []
    from_ms = wall_ms - len(seen) * row.period_ms
    drawn = load_graph(seen, from_ms, wall_ms, cells, GRAPH_LINES - 1, glyphs=glyphs, role="spark")
    return [[(" CPU", "title"), ("  as recorded by this console", "soft")], *drawn] if drawn else []


def host_facts(row: NodeRow, now: float, cells: int) -> list[Line]:
    """Returns what a row says about its host, a line each."""
    age = row.age_ms(now)
    is_late = row.is_stale(now) and not row.away
    late = f", older than 3 periods of {formatting.age(row.period_ms)}" if is_late else ""
    heard = f"{formatting.age(age)} ago{late}" if age is not None else ""
    lines = [*_where(row, now, cells), *fact("capacity", capacity_text(row.fields.capacity), cells)]
    if row.maintenance:
        lines += fact("maintenance", row.maintenance.replace("_", " "), cells)
    return lines + fact("last report", heard, cells, "hot" if is_late else "text")


def _explains(event: EventRow) -> bool:
    return not event.is_routine and not event.kind.startswith(_ELSEWHERE)


def event_lines(events: Iterable[EventRow], cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns events as lines, in their order. Those from days before the newest one have a date."""
    lines: list[Line] = []
    events = list(events)
    now_ms = max((event.at_ms for event in events if event.at_ms is not None), default=None)
    for event in events:
        line: Line = [(f" {formatting.moment(event.at_ms, now_ms)} ", "soft")]
        line.append((f"{event_sign(event, glyphs)} ", event.role))
        room = max(1, cells - line_width(line) - 1)
        lines.append([*line, (shorten_reason(event.story, room, glyphs.ellipsis), "text")])
    return lines


def _where(row: NodeRow, now: float, cells: int) -> list[Line]:
    """Returns host, address and tags, for somebody who goes there."""
    up_ms = row.fields.uptime_ms if row.present else None
    up = "" if up_ms is None else f"up {formatting.age(up_ms + (now - row.received) * 1000)}"
    lines = fact("host", ", ".join(filter(None, (row.host, row.fields.os, up))), cells)
    lines += fact("address", row.fields.addr or "", cells)
    if row.tags:
        lines += fact("tags", " ".join(f"{k}={v}" for k, v in sorted(row.tags.items())), cells)
    return lines


def node_page(
    row: NodeRow, doc: PageData | None, doc_age_ms: float | None, error: str, fleet: Fleet, now: float,
    cells: int, glyphs: Glyphs = UNICODE, wall_ms: float | None = None, parts: Collection[str] = (HOST, ENGINE),
    for_scripts: bool = False,
) -> list[Line]:  # fmt: skip
    """Returns the page of a node: its live row, and the document that was fetched, with its age.

    Problem and its causes come first. `wall_ms`: the time now.
    """
    document = doc or blank_page(row.data)
    notices = node_sections.backpressure(document, cells)
    if error:
        notices += [
            [],
            [(f" {shorten(error, cells - 2)}", "error")],
            [(" F5", "key"), (" tries again", "soft")],
        ]
    elif doc is None:
        notices += [[], [(" loading…", "soft")]]
    elif unanswered := document.get("unanswered"):
        notices += node_sections.wrapped(
            f"! no response for {', '.join(unanswered)}: stale or missing below", cells, "hot"
        )
    if denied := document.get("denied"):
        notices += node_sections.wrapped(f"your role can't view {', '.join(denied)}", cells, "degraded")
    passed_ms = doc_age_ms or 0.0
    first, vitals, rest, facts, engine = (list[Line]() for _ in range(5))
    if HOST in parts:
        first, rest = _host_sections(row, document, passed_ms, fleet, cells, glyphs)
        over = f", the last {span}" if (span := clean(document.get("span"))) else ""
        loads, plots = load_lines(row, document, now, cells, glyphs, wall_ms)
        vitals = [[], section(f"vitals{over}", cells, glyphs), *loads] if loads else []
        facts += [[], section("facts", cells, glyphs), *host_facts(row, now, cells)]
        facts += source_facts(row, document, passed_ms, cells) if doc is not None else []
        facts += [[], section(f"more plots{over}", cells, glyphs), *plots] if plots else []
    if ENGINE in parts:
        facts += [[], section("agent", cells, glyphs)]
        facts += engine_sections.agent_facts(row, document, fleet, passed_ms, cells)
        found = engine_sections.sections(document, passed_ms, cells, glyphs)
        engine = _titled(found, document, passed_ms, cells, glyphs)
    top = node_head(row, fleet, now, cells, glyphs, for_scripts=for_scripts) + notices
    return top + first + vitals + rest + facts + engine


def action_events(document: NodePage, cells: int, glyphs: Glyphs) -> list[Line]:
    actions = [EventRow(event, at) for at, event in enumerate(mappings(document.get("did")))]
    return event_lines(reversed(actions), cells, glyphs)


def state_events(row: NodeRow, document: NodePage, fleet: Fleet, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns the events that led to the node's state, newest first. Only the last spec change is among them."""
    why = [EventRow(event, at) for at, event in enumerate(mappings(document.get("why")))]
    about = [event for event in why or fleet.events.of_node(row.id, 12) if _explains(event)]
    older_specs = [event for event in about if event.is_spec_change][:-1]
    return event_lines((event for event in reversed(about) if event not in older_specs), cells, glyphs)


def source_facts(row: NodeRow, document: NodePage, passed_ms: float, cells: int) -> list[Line]:
    """Returns the source and age of the document."""
    by = clean(document.get("told_by")) or clean(document.get("answered_by")) or formatting.UNKNOWN
    age = formatting.age((finite_number(document.get("age_ms")) or 0.0) + passed_ms)
    itself = by == row.name
    last = document.get("last_vitals")
    if last is not None:
        lines = fact("reported by", f"the copy of its record on {by}, {age} old", cells)
        return lines + fact("last loads", _last_loads_text(last), cells)
    lines = fact(
        "reported by",
        f"the node itself, {age} old" if itself else f"{by}, {age} old: the node itself didn't respond",
        cells,
    )
    return lines


def _last_loads_text(last: LastVitals) -> str:
    phrases = load_phrases(last) if isinstance(last, Mapping) else []
    if not phrases:
        return ""
    return f"{', '.join(phrases)}, recorded at {formatting.date(finite_number(last.get('at_ms')))}"


def _host_sections(
    row: NodeRow, document: PageData, passed_ms: float, fleet: Fleet, cells: int, glyphs: Glyphs
) -> tuple[list[Line], list[Line]]:
    """Returns the sections about the host that have content: trouble and work under way, then the rest."""
    is_healthy = row.state == "alive"
    busiest = service_sections.processes(document, cells, glyphs)
    parts = (
        ("disks", "disks", host_sections.disks(document, cells, glyphs)),
        ("hardware", "hardware", host_sections.hardware(document, cells, glyphs)),
        ("services", "units and containers", service_sections.services(document, cells, glyphs)),
        ("checks", "checks", checks_of_node(document, row.id, row.name, cells, glyphs)),
    )
    problems = _problems_by_list(document)
    first = (
        ("recent changes, possibly the cause", changes_before(document, cells)),
        ("maintenance", node_sections.maintenance(document, passed_ms, cells)),
        ("pending actions", node_sections.wants(document, passed_ms, cells)),
        ("held back", node_sections.held_back(document, passed_ms, cells)),
        ("daemons", node_sections.daemons(document, passed_ms, cells, glyphs)),
        *((title, lines) for name, title, lines in parts if problems.get(name)),
        *(
            (name, [[(f"   {part}", "text")] for each in found for part in wrap(each.text, cells - 4)])
            for name, found in problems.items()
            if name not in {name for name, _, _ in parts}
        ),
        ("busiest processes", [] if is_healthy else busiest),
    )
    then = (
        *((title, lines) for name, title, lines in parts if not problems.get(name)),
        ("patches", patch_lines(document, cells)),
        ("busiest processes", busiest if is_healthy else []),
        ("recent failures", node_sections.failures(document, passed_ms, cells, glyphs)),
        ("recent actions, newest first", action_events(document, cells, glyphs)),
    )
    trouble, rest = (_titled(found, document, passed_ms, cells, glyphs) for found in (first, then))
    if last := last_seen(document, cells, glyphs):
        trouble = [[], section(section_title(document, passed_ms), cells, glyphs), *last, *trouble]
    about = state_events(row, document, fleet, cells, glyphs)
    title = f"{'events' if is_healthy else 'why it is in this state'}, newest first"
    led = [[], section(title, cells, glyphs), *about] if about else []
    return (trouble, rest + led) if is_healthy else (trouble + led, rest)


def has_problem(document: PageData) -> bool:
    """Returns True if a list of the page has a problem for which Fleet marks the host. A check belongs to the mesh."""
    lists = (problems for name, problems in _problems_by_list(document).items() if name != "checks")
    return any(problem.rank > Rank.NOTE for problems in lists for problem in problems)


def _problems_by_list(document: PageData) -> dict[str, list[Problem]]:
    """Returns the problems in each list of the page. Daemons always stand first, in a section of their own."""
    return {
        name: [
            found
            for row in rows_of(document, spec)
            if (found := worst(spec.problems(row))).rank > Rank.HEALTHY
        ]
        for name, spec in LISTS.items()
        if name == "services" or (name in WATCHED and name != "daemons")
    }


def _titled(
    sections: Iterable[tuple[str, list[Line]]],
    document: PageData,
    passed_ms: float,
    cells: int,
    glyphs: Glyphs,
) -> list[Line]:
    """Returns the sections that have content. Their titles have the age if they are from a dead node's record."""
    old = finite_number(document.get("age_ms")) if "last_vitals" in document else None
    ago = "" if old is None else f", as of {formatting.age(old + passed_ms)} ago"
    return [
        line
        for title, content in sections
        if content
        for line in ([], section(title + ago, cells, glyphs), *content)
    ]
