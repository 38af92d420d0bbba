"""Defines the columns of the fleet view."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import lru_cache

from agent.core import formatting
from agent.core.safe_text import elide, pad, width
from agent.views import metric_columns, patch_columns
from agent.views.glyphs import GLYPH_SETS, STATES, UNSEEN, Glyphs, bar, spark
from agent.views.locator import Kind, Value
from agent.views.meshes import MeshRow
from agent.views.node_causes import plain_reason
from agent.views.node_row import FlagKey, NodeRow, NumberKey, TextKey, node_marks, node_rows
from agent.views.spans import Line
from agent.views.table import CellContext, Column, hidden_column
from agent.views.view_spec import ViewSpec
from discovery.wording import counted

RowCell = Callable[[NodeRow, CellContext, int], Line]
RowValue = Callable[[NodeRow, float], Value]

WARM_LOAD = 0.8
HOT_LOAD = 0.9
"""Shares from which a load is drawn in the colours of warning and of trouble."""
FAR_MS = 20
"""Round-trip time from which it is worth a column."""


def load_role(value: float | None, calm: str = "text") -> str:
    """Colour role of a load."""
    return (
        "soft"
        if value is None
        else "load-high"
        if value >= HOT_LOAD
        else "load-warm"
        if value >= WARM_LOAD
        else calm
    )


_TRENDS = {
    sign: load_role((at + 0.5) / len(glyphs.spark), "spark")
    for glyphs in GLYPH_SETS.values()
    for at, sign in enumerate(glyphs.spark)
}
"""Colour role of each sparkline sign."""


def sparkline(history: Sequence[int | None], cells: int, glyphs: Glyphs) -> Line:
    """Returns a sparkline in the colours of its loads."""
    return list(_coloured(spark(history, cells, glyphs)))


@lru_cache(1024)
def _coloured(signs: str) -> Line:
    line: Line = []
    text, role = "", ""
    for sign in signs:
        own = _TRENDS.get(sign, role or "spark")
        if text and own != role:
            line.append((text, role))
            text = ""
        text, role = text + sign, own
    return [*line, (text, role)] if text else line


def _name(row: NodeRow, context: CellContext, cells: int) -> Line:
    return [(elide(row.name, cells, context.glyphs.ellipsis), "name")]


def _state(row: NodeRow, context: CellContext, cells: int) -> Line:
    age = formatting.age(row.since_ms(context.now)) if context.for_scripts else row.label_age(context.now)
    word = (row.word or "unknown") if context.for_scripts else row.label
    if cells < 14:
        return [(elide(word, cells), row.role)]
    return [(pad(word, 9), row.role), (age.rjust(5), "text")]


def _host(row: NodeRow, context: CellContext, cells: int) -> Line:
    return [(elide(row.host, cells, context.glyphs.ellipsis) if row.host else formatting.UNKNOWN, "text")]


def _cpu(row: NodeRow, context: CellContext, cells: int) -> Line:
    cpu = row.fields.cpu if row.state != "dead" else None
    figure: Line = [(formatting.share(cpu).rjust(4), load_role(cpu))]
    if cells < 13:
        return figure
    trend_cells = cells - 5
    out: Line = []
    if cells >= 24:
        filled, rest = bar(cpu, 9, context.glyphs)
        out = [(filled, load_role(cpu, row.role)), (rest, "track"), (" ", "text")]
        trend_cells -= 10
    if cpu is None and row.state == "dead":
        return [(" " * (cells - 4), "text"), *figure]
    return [*out, *sparkline(row.history, trend_cells, context.glyphs), (" ", "text"), *figure]


def _share(key: NumberKey) -> tuple[RowCell, RowValue]:
    def cell(row: NodeRow, context: CellContext, cells: int) -> Line:
        value = row.figure(key) if row.state != "dead" else None
        return [(formatting.load_share(key, value), load_role(value))]

    return cell, lambda row, now: row.figure(key)


def _rtt(row: NodeRow, context: CellContext, cells: int) -> Line:
    value = row.fields.rtt_ms if row.state != "dead" else None
    return [(formatting.rtt(value), "soft" if value is None else "text")]


def _daemons(row: NodeRow, context: CellContext, cells: int) -> Line:
    if row.daemons is None:
        return [(formatting.UNKNOWN, "soft")]
    running, total = row.daemons
    return [(f"{running}/{total}", "text" if running == total else "hot")]


def _failures(row: NodeRow, context: CellContext, cells: int) -> Line:
    value = row.fields.failures
    return [(formatting.UNKNOWN if value is None else f"{value:.0f}", "hot" if value else "text")]


def _uptime(row: NodeRow, context: CellContext, cells: int) -> Line:
    up_ms = row.fields.uptime_ms if row.present else None
    return [(formatting.age(up_ms and up_ms + (context.now - row.received) * 1000), "text")]


def _age(row: NodeRow, context: CellContext, cells: int) -> Line:
    return [(formatting.age(row.age_ms(context.now)), "text")]


def _notes(row: NodeRow, context: CellContext, cells: int) -> Line:
    out: Line = []
    room, is_tight = cells, _notes_ideal(row, context) > cells
    for word, role, _ in node_marks(row, context.me, context.holders, context.glyphs.lease):
        if is_tight and word.startswith(context.glyphs.lease):
            word = context.glyphs.lease
        size = len(word) + (1 if out else 0)
        if size > room:
            continue
        if out:
            out.append((" ", "text"))
        out.append((word, role))
        room -= size
    return out


def _notes_ideal(row: NodeRow, context: CellContext) -> int:
    return sum(len(word) + 1 for word, _, _ in node_marks(row, context.me, context.holders)) - 1


_SHORT = {"entering_maintenance": "entering", "exiting_maintenance": "exiting", "drain_failed": "failed"}


def _maintenance(row: NodeRow, context: CellContext, cells: int) -> Line:
    word = row.maintenance.replace("_", " ")
    left = row.left_ms(context.now)
    count = f" {formatting.countdown(left)}" if left is not None and left > 0 else ""
    if width(word) > cells - len(count):
        word = _SHORT.get(row.maintenance, word)
    role = "dead" if row.maintenance == "drain_failed" else "draining"
    return [(elide(word, cells - len(count), context.glyphs.ellipsis) + count, role)] if word else []


def _text(key: TextKey, role: str = "text") -> tuple[RowCell, RowValue]:
    def cell(row: NodeRow, context: CellContext, cells: int) -> Line:
        value = row.text(key)
        return [(elide(value, cells, context.glyphs.ellipsis) if value else formatting.UNKNOWN, role)]

    return cell, lambda row, now: row.text(key) or None


def _plain(
    key: TextKey,
    title: str,
    kind: Kind,
    widths: tuple[int, ...],
    priority: int,
    about: str,
    needs: str = "",
    fit: bool = False,
    urgent: str = "",
) -> Column[NodeRow]:
    cell, value = _text(key)
    ideal: Callable[[NodeRow, CellContext], int] | None = (
        (lambda row, context: width(row.text(key))) if fit else None
    )
    return Column(
        key, title, kind, widths, priority, cell, value, about, needs=needs, ideal=ideal, urgent=urgent
    )


def _load(key: NumberKey, title: str, priority: int, about: str, urgent: str = "") -> Column[NodeRow]:
    cell, value = _share(key)
    return Column(key, title, "share", (4,), priority, cell, value, about, right=True, urgent=urgent)


FLEET: tuple[Column[NodeRow], ...] = (
    Column(
        "name", "NODE", "text", (6, 14, 40), 0, _name, lambda r, now: r.name, "the node's name",
        ideal=lambda r, s: width(r.name), grows=(0, 3),
    ),
    _plain("kind", "KIND", "word", (8,), 7, "gateway, broker, compute, registry, console, …", "kinds"),
    replace(_plain("mesh", "MESH", "word", (5, 16), 6, "the mesh it is in", "meshes", True, "namesakes"), grows=(6,)),
    Column(
        "host", "HOST", "text", (8, 24), 7, _host, lambda r, now: r.host or None, "the hostname",
        needs="hosts", ideal=lambda r, s: width(r.host),
    ),
    Column(
        "state", "STATE", "word", (14,), 0, _state, lambda r, now: r.state,
        "its state, and for how long; the worst sorts first",
        weight=lambda r: r.rank,
    ),
    Column(
        "cpu", "CPU", "share", (4, 13, 24, 36), 1, _cpu, lambda r, now: r.fields.cpu,
        "CPU load of its host, with the last 60 samples", right=True, grows=(3, 8, 11),
    ),
    _load("mem", "MEM", 3, "memory in use on its host"),
    _load("disk", "DISK", 3, "use of the fullest local file system of its host", urgent="full"),
    *metric_columns.SHOWN,
    Column(
        "rtt", "RTT", "number", (5,), 7, _rtt, lambda r, now: r.fields.rtt_ms,
        "round-trip time from the node that the console is connected to, in milliseconds", right=True, needs="far",
    ),
    Column(
        "daemons", "DAEMONS", "number", (7,), 4, _daemons, lambda r, now: None if r.daemons is None else r.daemons[0],
        "daemons: running / total", right=True, needs="daemons",
    ),
    Column(
        "failures", "FAIL", "number", (4,), 2, _failures, lambda r, now: r.fields.failures,
        "recent failures", right=True,
    ),
    *patch_columns.SHOWN,
    Column(
        "maintenance", "MAINTENANCE", "word", (13, 26), 5, _maintenance, lambda r, now: r.fields.maintenance or "",
        "maintenance state, with the time left", needs="maintenance",
    ),
    Column(
        "uptime", "UP", "duration", (4,), 5, _uptime, lambda r, now: r.fields.uptime_ms,
        "how long its host has been up", right=True, needs="uptimes",
    ),
    _plain("build", "BUILD", "word", (12,), 9, "the build number of the agent that runs there", "builds"),
    _plain("addr", "ADDRESS", "text", (15, 24), 10, "its address", fit=True),
    Column(
        "age", "SEEN", "duration", (4,), 1, _age, lambda r, now: r.age_ms(now),
        "time since the last report", right=True,
    ),
    Column(
        "notes", "", "text", (5, 30), 6, _notes, lambda r, now: " ".join(w for w, _, _ in node_marks(r)) or None,
        "notes: STALE, no answer, cordoned, INCOMPATIBLE, CLOCK, publisher, you",
        ideal=_notes_ideal, needs="notes", grows=(6,), urgent="marks",
    ),
)  # fmt: skip


def _hidden_flag(key: FlagKey, about: str) -> Column[NodeRow]:
    return hidden_column(key, "flag", about, lambda row, now: row.flag(key))


def _hidden_number(key: NumberKey, about: str) -> Column[NodeRow]:
    return hidden_column(key, "number", about, lambda row, now: row.figure(key))


def _hidden_text(key: TextKey, kind: Kind, about: str) -> Column[NodeRow]:
    return hidden_column(key, kind, about, lambda row, now: row.text(key) or None)


FLEET_HIDDEN: tuple[Column[NodeRow], ...] = (
    hidden_column("id", "word", "its id", lambda r, now: r.id),
    hidden_column("node", "text", "the node's name", lambda r, now: r.name),
    hidden_column("since", "duration", "how long it has been in its state", NodeRow.since_ms),
    hidden_column("fresh", "flag", "whether it runs the version installed on its host", lambda r, now: r.fields.fresh),
    hidden_column(
        "stale", "flag", "whether it runs an older version than the one installed on its host",
        lambda r, now: r.runs_old_code,
    ),
    _hidden_flag("suspect", "whether it doesn't respond and other nodes are checking it"),
    _hidden_flag("cordoned", "whether it takes no new work"),
    _hidden_flag("overdue", "whether it is out of service beyond the planned end"),
    hidden_column("away", "flag", "whether it is away: gone, and neither back nor forgotten", lambda r, now: r.away),
    _hidden_flag("workstation", "whether it is an operator's own machine"),
    _hidden_flag("behind_nat", "whether it is behind a NAT router"),
    _hidden_text("max_role", "text", "the highest role that anybody has there"),
    _hidden_text("disk_mount", "text", "the folder of the fullest local file system"),
    *metric_columns.HIDDEN,
    _hidden_text("os", "text", "the operating system of its host"),
    _hidden_text("source", "word", "how the queried node knows it"),
    hidden_column("expired", "flag", "whether its mesh has expired", lambda r, now: r.expired),
    hidden_column("evidence", "word", "how its death was noticed: exited, silent", lambda r, now: r.evidence.kind or None),
    hidden_column("reason", "text", "why it is in its state", lambda r, now: r.reason or None),
    _hidden_number("wire", "its protocol version"),
    _hidden_number("incarnation", "how often it was started"),
)  # fmt: skip


def fleet_facts(rows: list[NodeRow], me: str = "", holders: Collection[str] = ()) -> frozenset[str]:
    """Returns the optional columns that have content."""
    facts = {"meshes"} if len({row.mesh for row in rows}) > 1 else set()
    tests: dict[str, Callable[[NodeRow], object]] = {
        "daemons": lambda row: row.daemons and row.daemons[1],
        "uptimes": lambda row: row.fields.uptime_ms,
        "far": lambda row: row.is_host and (row.fields.rtt_ms or 0.0) >= FAR_MS,
        "maintenance": lambda row: row.maintenance,
        "notes": lambda row: node_marks(row, me, holders),
        "marks": lambda row: node_marks(row, "" if row.fields.connection else me, holders),
        "hosts": lambda row: row.is_host and row.host and row.host.partition(".")[0] not in row.name,
        "full": lambda row: row.state != "dead" and (row.fields.disk or 0.0) >= HOT_LOAD,
    }
    if len({row.name for row in rows}) < len(
        rows
    ):  # nodes of different meshes that only their mesh tells apart
        facts.add("namesakes")
    facts |= {fact for fact, test in tests.items() if any(map(test, rows))}
    facts |= patch_columns.patch_facts(rows)
    if len({row.host for row in rows}) < 2:
        facts.discard("hosts")
    hosts = [row for row in rows if row.is_host]
    facts |= {f"{key}s" for key in ("kind", "build") if len({row.text(key) for row in hosts} - {""}) > 1}
    return frozenset(facts | metric_columns.figure_facts(rows))


RELEASED_COLUMNS = (
    *(
        "name",
        "kind",
        "mesh",
        "host",
        "state",
        "cpu",
        "mem",
        "disk",
        "rtt",
        "daemons",
        "failures",
        "maintenance",
    ),
    *("build", "addr", "age", "notes"),
)


def text_columns(rows: list[NodeRow], me: str) -> list[Column[NodeRow]]:
    """Returns the columns of `qd view`: those of 0.3.0 in their places, because scripts count them, then the newer ones."""
    facts = fleet_facts(rows, me) | {"kinds", "far", "builds"}
    shown = {column.key: column for column in FLEET if not column.needs or column.needs in facts}
    if not any(row.fields.failures for row in rows):
        del shown["failures"]
    return [shown.pop(key) for key in RELEASED_COLUMNS if key in shown] + list(shown.values())


def node_detail(row: NodeRow, now: float, mesh: MeshRow | None = None) -> str:
    """Returns the line below a node that needs an explanation; empty for others. `mesh`: the node's mesh, if
    known."""
    return plain_reason(detail_for_scripts(row, now, mesh))


def detail_for_scripts(row: NodeRow, now: float, mesh: MeshRow | None = None) -> str:
    """Returns that line with the node's own words."""
    if row.state == UNSEEN:
        if row.text("access") == "refused":
            return f"unknown: your key has no access to mesh {row.mesh}"
        since = (mesh.age_ms(now) if mesh is not None and mesh.expired else None) or row.since_ms(now)
        heard = "" if since is None else f" for {formatting.age(since)}"
        return f"unreachable{heard}: no reports from mesh {row.mesh}"
    if row.state == "dead" or row.away:
        return "; ".join(filter(None, (row.reason or "gone; the reason is not known", row.orders_text)))
    stands = row.maintenance.replace("_", " ")
    if row.word == row.reason:
        return row.planned_text(now)
    if row.state == "degraded":
        cordoned = "" if stands else row.cordon_text(now)
        return "; ".join(part for part in (row.reason, stands, cordoned) if part)
    if row.state in ("draining", "updating") or row.maintenance:
        # The reason of a draining node begins with its state of maintenance.
        own = row.reason if row.state == "draining" else ""
        text = own or ": ".join(filter(None, (stands, row.reason)))
        if row.state == "draining" and own in ("", stands) and row.daemons and row.daemons[0]:
            text = ": ".join(filter(None, (text, f"{counted(row.daemons[0], 'daemon')} to stop")))
        left = row.left_ms(now)
        count = ""
        if left is not None:  # first, because the end of the line may be cut
            count = (
                f"{formatting.countdown(left)} left"
                if left > 0
                else f"past its deadline by {formatting.age(-left)}"
            )
        summary = ", ".join(filter(None, (count, text)))
        parts = (row.planned_text(now), summary) if row.fields.overdue else (summary, row.planned_text(now))
        return "; ".join(filter(None, parts))
    cordoned = row.cordon_text(now)
    return "; ".join(part for part in (row.reason if row.state == "alive" else "", cordoned) if part)


def node_key(row: NodeRow) -> tuple[float, str, str]:
    """Sort key of the default order: trouble first, then by name."""
    return row.rank, row.name, row.id


FLEET_VIEW: ViewSpec[NodeRow] = ViewSpec(
    name="fleet", about="all nodes, problems first",
    columns=FLEET, hidden=FLEET_HIDDEN, values={"state": STATES},
    items=node_rows, order=node_key, facts=fleet_facts, tags=lambda row: row.tags,
    detail=detail_for_scripts, text_columns=text_columns,
)  # fmt: skip
MAP_VIEW = replace(
    FLEET_VIEW, name="map", about="meshes and their nodes, with the round-trip times between them",
)  # fmt: skip
