"""Lists all views by name, with their columns and a table that works without a screen.

The console and `qd view` use the same tables.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any, Literal

import msgspec

from agent.core.views import (
    alerts,
    audit,
    chains,
    changes,
    daemon_columns,
    daemons,
    event_columns,
    failures,
    fleet_columns,
    glyphs,
    jobs,
    logs,
    mesh_columns,
    meshes,
    services,
)
from agent.core.views import locator as locators
from agent.core.views.events import EventRow
from agent.core.views.fleet import NodeRow, node_rows
from agent.core.views.locator import Locator, LocatorError, Schema, check_columns, parse
from agent.core.views.spans import line_text
from agent.core.views.table import CellContext, Column, Table

ViewSource = Literal[
    "rows", "events", "meshes", "daemons", "chains", "failures", "audit", "logs", "alerts", "jobs", "changes"
]
Docs = Iterable[Mapping[str, Any]]


class _SourceModel(msgspec.Struct, frozen=True):
    """Says how to read and hold the rows of a source."""

    items: Callable[[Docs, float], list[Any]]
    search: Callable[[Any], str]
    tags: Callable[[Any], Mapping[str, str]]
    key: Callable[[Any], Any]
    height: Callable[[Any], int]
    facts: Callable[[list[Any], str], frozenset[str]]
    detail: Callable[[Any, float], str] = lambda item, now: ""
    """Returns the line below a row, which explains its state."""


_SOURCE_MODELS: dict[ViewSource, _SourceModel] = {
    "rows": _SourceModel(
        node_rows, lambda row: row.search, lambda row: row.tags, fleet_columns.node_key, fleet_columns.node_height,
        fleet_columns.fleet_facts, fleet_columns.node_detail,
    ),
    "events": _SourceModel(
        lambda docs, now: [EventRow(document, at) for at, document in enumerate(docs)],
        lambda e: e.search, lambda e: {}, lambda e: e.order, lambda e: 1, lambda found, me: frozenset({"meshes"}),
    ),
    "meshes": _SourceModel(
        meshes.mesh_rows, lambda m: m.search, lambda m: {}, mesh_columns.mesh_key, mesh_columns.mesh_height,
        lambda found, me: mesh_columns.mesh_facts(found), lambda m, now: m.detail(now),
    ),
    "daemons": _SourceModel(
        daemons.Daemons.read, lambda d: d.search, lambda d: {}, daemons.daemon_key, daemons.daemon_height,
        lambda found, me: daemon_columns.daemon_facts(found), lambda d, now: d.detail(now),
    ),
    "chains": _SourceModel(
        chains.Chains.read, lambda c: c.search, lambda c: {}, chains.chain_key, chains.chain_height,
        lambda found, me: chains.chain_facts(found), lambda c, now: c.detail(now),
    ),
    "audit": _SourceModel(
        audit.Audit.read, lambda e: e.search, lambda e: {}, lambda e: e.key, lambda e: 1,
        lambda found, me: audit.audit_facts(found),
    ),
    "failures": _SourceModel(
        failures.Failures.read, lambda f: f.search, lambda f: {}, lambda f: f.key, lambda f: 1,
        lambda found, me: failures.failure_facts(found),
    ),
    "alerts": _SourceModel(
        alerts.Alerts.read, lambda a: a.search, lambda a: {}, alerts.alert_key, lambda a: 1,
        lambda found, me: alerts.alert_facts(found),
    ),
    "jobs": _SourceModel(
        jobs.Jobs.read, lambda j: j.search, lambda j: {}, jobs.job_key, lambda j: 1, lambda found, me: jobs.job_facts(found),
    ),
    "changes": _SourceModel(
        changes.Changes.read, lambda c: c.search, lambda c: {}, lambda c: c.key, lambda c: 1,
        lambda found, me: changes.change_facts(found),
    ),
    "logs": _SourceModel(
        logs.log_lines, lambda n: n.search, lambda n: {}, lambda n: n.key, lambda n: 1,
        lambda found, me: logs.log_facts(found),
    ),
}  # fmt: skip


class ViewSpec(msgspec.Struct, frozen=True):
    """Describes a view: its key, its source and its columns."""

    name: str
    key: str
    title: str
    source: ViewSource
    """Client call that returns the rows; `rows` are the nodes."""
    columns: tuple[Column[Any], ...]
    hidden: tuple[Column[Any], ...] = ()
    about: str = ""
    """Description for help."""

    @property
    def schema(self) -> Schema:
        """Columns, as filters use them."""
        return {column.key: column.schema for column in (*self.columns, *self.hidden)}

    def new_table(self) -> Table[Any]:
        """Returns an empty table of this view."""
        of = _SOURCE_MODELS[self.source]
        return Table((*self.columns, *self.hidden), of.search, of.tags, of.key, of.height)

    def select_rows(self, documents: Docs, locator: Locator, now: float = 0.0) -> list[Any]:
        """Returns the rows that the locator selects, in its order. Raises LocatorError if it doesn't fit this
        view."""
        table = self.new_table()
        check_columns(locator, table.schema)
        table.items = {item.id: item for item in _SOURCE_MODELS[self.source].items(documents, now)}
        table.set_locator(locator, now)
        return [table.items[node] for node in table.order]

    def row_texts(
        self,
        items: Sequence[Any],
        now: float = 0.0,
        me: str = "",
        *,
        explained: bool = False,
        zoned: bool = False,
        wall_ms: float | None = None,
    ) -> tuple[list[str], list[list[str]]]:
        """Returns the titles, and a list of texts for each row. Columns without content are left out; nothing
        is cut. `explained`: the last column is the line that the console shows below a row. `zoned`: times have
        their zone. `wall_ms`: the time now, without which every time has its date."""
        model = _SOURCE_MODELS[self.source]
        facts = model.facts(list(items), me)
        context = CellContext(now, me, None, facts=facts, zoned=zoned, wall_ms=wall_ms)
        shown = [c for c in self.columns if not c.needs or c.needs in facts]
        titles = [column.title or column.key.upper() for column in shown]
        rows = [[_cell(column, item, context) for column in shown] for item in items]
        details = [model.detail(item, now) for item in items] if explained else []
        if any(details):
            titles.append(EXPLANATION)
            rows = [[*row, detail] for row, detail in zip(rows, details, strict=True)]
        return titles, rows

    def text_table(
        self, documents: Docs, locator: Locator, now: float = 0.0, me: str = ""
    ) -> list[list[str]]:
        """Returns the table as texts: the titles first, then a list for each row."""
        titles, rows = self.row_texts(self.select_rows(documents, locator, now), now, me, explained=True)
        return [titles, *rows]

    def select_documents(
        self, documents: Docs, locator: Locator, now: float = 0.0
    ) -> list[Mapping[str, Any]]:
        """Returns the documents that the locator selects, in its order."""
        return [item.data for item in self.select_rows(documents, locator, now)]


EXPLANATION = "REASON"
"""Title of the column for the line that the console shows below a row."""


def _cell(column: Column[Any], item: Any, context: CellContext) -> str:
    cells = column.widths[0] if column.key == "cpu" else 4096 if column.ideal else column.widths[-1]
    return " ".join(line_text(column.cell(item, context, cells)).split())


VIEWS: dict[str, ViewSpec] = {
    view.name: view
    for view in (
        ViewSpec(
            "fleet", "1", "Fleet", "rows", fleet_columns.FLEET, fleet_columns.FLEET_HIDDEN, "all nodes, trouble first",
        ),
        ViewSpec(
            "map", "2", "Map", "rows", fleet_columns.FLEET, fleet_columns.FLEET_HIDDEN,
            "meshes and their nodes, with the round-trip times between them",
        ),
        ViewSpec(
            "meshes", "3", "Meshes", "meshes", mesh_columns.MESHES, mesh_columns.MESHES_HIDDEN,
            "all meshes: their state, their load, and the node that publishes each",
        ),
        ViewSpec(
            "daemons", "4", "Services", "daemons", daemon_columns.DAEMONS, daemon_columns.DAEMONS_HIDDEN,
            "daemons, systemd units and containers: where they run, and their state",
        ),
        ViewSpec(
            "chains", "5", "Chains", "chains", chains.CHAINS, chains.CHAINS_HIDDEN,
            "chains and stored files, and which nodes have copies",
        ),
        ViewSpec(
            "failures", "6", "Failures", "failures", failures.FAILURES, failures.FAILURES_HIDDEN,
            "recent failures, including those of dead nodes",
        ),
        ViewSpec(
            "events", "7", "Events", "events", event_columns.EVENTS, event_columns.EVENTS_HIDDEN,
            "what happened, and the fleet as it was at that time",
        ),
        ViewSpec(
            "audit", "8", "Audit", "audit", audit.AUDIT, audit.AUDIT_HIDDEN,
            "all recorded commands, with their results and signatures",
        ),
        ViewSpec(
            "logs", "9", "Logs", "logs", logs.LOGS, logs.LOGS_HIDDEN,
            "logs of daemons, units, containers and nodes, merged by time",
        ),
        ViewSpec(
            "alerts", "0", "Alerts", "alerts", alerts.ALERTS, alerts.ALERTS_HIDDEN,
            "alerts: what fires, since when, and who was notified",
        ),
        ViewSpec(
            "jobs", "J", "Jobs", "jobs", jobs.JOBS, jobs.JOBS_HIDDEN,
            "jobs: commands and reboots that go from host to host",
        ),
        ViewSpec(
            "changes", "H", "Changes", "changes", changes.CHANGES, changes.CHANGES_HIDDEN,
            "what changed on hosts: packages, files, units, images, commands",
        ),
    )
}  # fmt: skip
"""All views by name. A new view needs a line here, its model, and a file in tui/console/screens."""


COLUMN_VALUES: dict[str, dict[str, tuple[str, ...]]] = {
    "fleet": {"state": glyphs.STATES},
    "map": {"state": glyphs.STATES},
    "daemons": {
        "state": (*daemons.STATES, "none"),
        "health": ("healthy", "degraded", "unhealthy", "none"),
        "kind": services.KINDS,
    },
    "chains": {"kind": ("chain", "artifact")},
    "changes": {"kind": changes.KINDS},
    "jobs": {"state": jobs.STATES},
}
"""All values that some columns can have."""


SECOND_NAMES = {"services": "daemons"}
"""Names that are accepted everywhere beside the view's own."""
VIEW_ALIASES = {
    **dict.fromkeys(("nodes", "node", "no", "hosts"), "fleet"),
    **dict.fromkeys(("ns", "namespaces", "ctx", "contexts", "mesh"), "meshes"),
    **dict.fromkeys(("pods", "po", "services", "svc", "units", "containers", "daemon", "dp"), "daemons"),
    **dict.fromkeys(("ev", "event"), "events"),
    **dict.fromkeys(("artifacts", "chain", "pv", "pvc"), "chains"),
    **dict.fromkeys(("log",), "logs"),
}
"""Names that people know from k9s and other tools, with our view for each."""


def parse_locator(text: str, view: str = "fleet") -> Locator:
    """Parses a whole line and checks its columns. `view` is used if the line names none. Raises LocatorError."""
    names = {**dict.fromkeys(VIEWS, ""), **SECOND_NAMES}
    locator = parse(text, names, lambda named: VIEWS[names[named or view] or named or view].schema)
    named = locator.view or view
    spec = VIEWS[SECOND_NAMES.get(named, named)]
    check_columns(locator, spec.schema)
    return Locator(spec.name, locator.terms, locator.sort, locator.mesh, locator.sort_pos)


EVENT_KIND = re.compile(
    r"[a-z]+\.(alive|changed|crashed|dead|degraded|down|evicted|expired|failed|firing|joined|left|lost|over|ready|received"
    r"|refused|seen|sent|stale|started|state_changed|stopped|stopping|up)"
)
"""Kinds of events and words like them, which people take for views."""


def check_first_word(text: str, aliases: Container[str] = ()) -> None:
    """Raises LocatorError if the first word of a line looks like the name of a view, but no view has it. A word in quotes is
    always a text to search for. `aliases`: names of VIEW_ALIASES that may be used here."""
    found = re.match(r"\s*([^\s\":<>=,]+)(?=\s|$)", text)
    word = found[1] if found else ""
    is_alias = word in VIEW_ALIASES and word.endswith("s") and word not in (*VIEWS, *SECOND_NAMES)
    if EVENT_KIND.fullmatch(word) or (is_alias and word not in aliases):
        use = f"use {VIEW_ALIASES[word]}" if is_alias else f"use {', '.join(VIEWS)}"
        raise LocatorError(text.index(word), f'no view "{word}"; {use}')


def check_values(locator: Locator) -> None:
    """Raises LocatorError for a condition that no row of the view can ever match."""
    view = locator.view or "fleet"
    locators.check_values(locator, VIEWS[view].schema, COLUMN_VALUES.get(view, {}))


def parse_typed(text: str, view: str = "fleet") -> Locator:
    """Parses a line that somebody typed, in which a view may have a name of VIEW_ALIASES.

    Stored locators and plain filters must not use this: there these names are words to search for.
    """
    first, space, rest = text.lstrip().partition(" ")
    ours = f"{VIEW_ALIASES.get(first, first)}{space}{rest}"
    try:
        return parse_locator(ours, view)
    except LocatorError as why:
        raise LocatorError(max(0, why.pos + len(text) - len(ours)), why.text) from why


__all__ = [
    "VIEWS",
    "VIEW_ALIASES",
    "LocatorError",
    "NodeRow",
    "ViewSpec",
    "check_first_word",
    "check_values",
    "parse_locator",
    "parse_typed",
]
