"""Declares the fleet's columns, for `qd nodes`, `qd view fleet`, filters and the dashboard.

To add one, follow "A fleet column" in CONTRIBUTING.md.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Literal, TypedDict

from agent.protocol.host_metrics import HOST_METRICS, HostMetric
from agent.text import formatting
from agent.text.formatting import Unit
from agent.text.safe_text import elide, pad, width
from agent.views.drawing.cells import HOT_LOAD, count_line, load_role, reboot_line
from agent.views.drawing.glyphs import STATES
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Kind, Value
from agent.views.fleet.node_detail import detail_for_scripts
from agent.views.fleet.node_row import NodeRow, node_marks, node_rows
from agent.views.tables.table import HIDDEN_FACT, CellContext, Column, hidden_column
from agent.views.tables.view_spec import ViewSpec

type NodeCell = Callable[[NodeRow, CellContext, int], Line]
type Graphic = Literal[
    "dimmed", "while_online", "meter", "state", "cpu_history", "failure_timeline", "services", "patches", "reboot",
    "build",
]  # fmt: skip


class DashboardOptions(TypedDict, total=False):
    """The fields of `Column` that can have a different value on the dashboard."""

    title: str
    widths: tuple[int, ...]
    priority: int
    grows: tuple[int, ...]
    right: bool
    needs: str
    urgent: str


FAR_MS = 20
"""The RTT column appears once a host's round-trip time reaches this value."""
NOTABLE_SHARE = 0.05
"""The SWAP and PRESSURE columns appear once a host's value reaches this fraction."""
_STATE_WITH_AGE_CELLS = 14
_SHORT_STAGES = {
    "entering_maintenance": "entering",
    "exiting_maintenance": "exiting",
    "drain_failed": "failed",
}
_PRESSURES = [metric for metric in HOST_METRICS if metric.key.startswith("pressure.")]


@dataclass(frozen=True, eq=False, repr=False)
class FleetColumn(Column[NodeRow]):
    """A column of the fleet table. `cell` returns its text, which the dashboard can replace with a graphic."""

    shown_if: Callable[[NodeRow], object] | None = None
    """Tests a row for content. If any row passes, the fact named by `needs` is set, so the column appears."""
    graphic: Graphic | None = None
    """Name of the dashboard's cell in `tui/model/fleet/graphic_cells.py`. Agents don't load that drawing code."""
    dashboard: DashboardOptions | None = None
    """Overrides for the dashboard, such as the greater widths that a graphic needs."""


def _text_cell(get_text: Callable[[NodeRow], str | None]) -> NodeCell:
    def cell(row: NodeRow, context: CellContext, cells: int) -> Line:
        text = get_text(row)
        return [(elide(text, cells, context.glyphs.ellipsis) if text else formatting.UNKNOWN, "text")]

    return cell


def _load_cell(key: Literal["cpu", "mem", "disk"]) -> NodeCell:
    def cell(row: NodeRow, context: CellContext, cells: int) -> Line:
        value = getattr(row.fields, key) if row.state != "dead" else None
        return [(formatting.load_share(key, value), load_role(value))]

    return cell


def _name_cell(row: NodeRow, context: CellContext, cells: int) -> Line:
    return [(elide(row.name, cells, context.glyphs.ellipsis), "name")]


def _state_cell(row: NodeRow, context: CellContext, cells: int) -> Line:
    if context.for_scripts:
        label = row.word or "unknown"
        age = formatting.age(row.since_ms(context.now))
    else:
        label = row.label
        age = row.label_age(context.now)
    if cells < _STATE_WITH_AGE_CELLS:
        return [(elide(label, cells), row.role)]
    return [(pad(label, 9), row.role), (age.rjust(5), "text")]


def _rtt_cell(row: NodeRow, context: CellContext, cells: int) -> Line:
    rtt_ms = row.fields.rtt_ms if row.state != "dead" else None
    return [(formatting.rtt(rtt_ms), "soft" if rtt_ms is None else "text")]


def _daemons_cell(row: NodeRow, context: CellContext, cells: int) -> Line:
    if row.daemons is None:
        return [(formatting.UNKNOWN, "soft")]
    running, total = row.daemons
    return [(f"{running}/{total}", "text" if running == total else "hot")]


def _failures_cell(row: NodeRow, context: CellContext, cells: int) -> Line:
    count = row.fields.failures
    return [(formatting.UNKNOWN if count is None else f"{count:.0f}", "hot" if count else "text")]


def _uptime_cell(row: NodeRow, context: CellContext, cells: int) -> Line:
    uptime_ms: float | None = row.fields.uptime_ms if row.present else None
    if uptime_ms:
        uptime_ms += (context.now - row.received) * 1000
    return [(formatting.age(uptime_ms), "text")]


def _age_cell(row: NodeRow, context: CellContext, cells: int) -> Line:
    return [(formatting.age(row.age_ms(context.now)), "text")]


def _notes_cell(row: NodeRow, context: CellContext, cells: int) -> Line:
    line: Line = []
    room = cells
    is_tight = _notes_width(row, context) > cells
    for word, role, _ in node_marks(row, context.me, context.holders, context.glyphs.lease):
        if is_tight and word.startswith(context.glyphs.lease):
            word = context.glyphs.lease
        size = len(word) + (1 if line else 0)
        if size > room:
            continue
        if line:
            line.append((" ", "text"))
        line.append((word, role))
        room -= size
    return line


def _notes_width(row: NodeRow, context: CellContext) -> int:
    return sum(len(word) + 1 for word, _, _ in node_marks(row, context.me, context.holders)) - 1


def _maintenance_cell(row: NodeRow, context: CellContext, cells: int) -> Line:
    if not row.maintenance:
        return []

    left_ms = row.left_ms(context.now)
    countdown = f" {formatting.countdown(left_ms)}" if left_ms is not None and left_ms > 0 else ""
    room = cells - len(countdown)
    stage = row.maintenance.replace("_", " ")
    if width(stage) > room:
        stage = _SHORT_STAGES.get(row.maintenance, stage)
    role = "dead" if row.maintenance == "drain_failed" else "draining"
    return [(elide(stage, room, context.glyphs.ellipsis) + countdown, role)]


def _highest_pressure(row: NodeRow, now: float) -> float | None:
    return max((value for value in map(row.metric, _PRESSURES) if value is not None), default=None)


def _gauge_column(
    key: str, title: str, priority: int, unit: Unit, about: str, get_value: Callable[[NodeRow, float], float | None],
    group: str = "",
) -> FleetColumn:  # fmt: skip
    """Returns a column for a number with a unit, which appears only if a host reports a notable value."""

    def cell(row: NodeRow, context: CellContext, cells: int) -> Line:
        value = get_value(row, context.now)
        return [(formatting.metric_text(value, unit), "soft" if value is None else "text")]

    def is_notable(row: NodeRow) -> bool:
        value = get_value(row, 0.0)
        return value is not None and (unit != "share" or value >= NOTABLE_SHARE)

    cells = max(len(title), {"share": 4, "bytes_s": 6}.get(unit, 5))
    kind: Kind = "share" if unit == "share" else "number"
    return FleetColumn(
        key, title, kind, (cells,), priority, cell, get_value, about,
        right=True, needs=key, group=group, shown_if=is_notable, graphic="while_online",
    )  # fmt: skip


def _metric_column(metric_key: str, title: str, priority: int, group: str = "") -> FleetColumn:
    """Returns the column for one of `HOST_METRICS`. The column's key omits the suffix `_bytes_s`."""
    metric = next(metric for metric in HOST_METRICS if metric.key == metric_key)
    key = metric_key.removesuffix("_bytes_s")
    return _gauge_column(
        key, title, priority, metric.unit, metric.about, lambda row, now: row.metric(metric), group
    )


# Positional arguments: key, title, kind of value, widths, priority, text cell, value for filters, description.
FLEET = (
    FleetColumn(
        "name", "NODE", "text", (6, 14, 40), 0, _name_cell, lambda row, now: row.name, "the host's name",
        ideal=lambda row, context: width(row.name), grows=(0, 3),
        dashboard={"title": "HOST", "widths": (4, 20, 40)},
    ),
    FleetColumn(
        "kind", "KIND", "word", (8,), 7, _text_cell(lambda row: row.kind), lambda row, now: row.kind or None,
        "gateway, broker, compute, registry, console, …", needs="kinds",
        graphic="dimmed",
    ),
    FleetColumn(
        "mesh", "MESH", "word", (5, 16), 6, _text_cell(lambda row: row.mesh), lambda row, now: row.mesh or None,
        "the mesh it is in", needs="meshes", urgent="namesakes", ideal=lambda row, context: width(row.mesh), grows=(6,),
        graphic="dimmed", dashboard={"widths": (4, 16), "priority": 4, "grows": (4,)},
    ),
    FleetColumn(
        "host", "HOST", "text", (8, 24), 7, _text_cell(lambda row: row.host), lambda row, now: row.host or None,
        "the hostname", needs="hosts", ideal=lambda row, context: width(row.host),
        shown_if=lambda row: row.is_host and row.host and row.host.partition(".")[0] not in row.name,
        dashboard={"title": "HOSTNAME", "priority": 9},
    ),
    FleetColumn(
        "state", "STATE", "word", (_STATE_WITH_AGE_CELLS,), 0, _state_cell, lambda row, now: row.state,
        "its state, and for how long; the worst sorts first", weight=lambda row: row.rank,
        graphic="state", dashboard={"widths": (8, 12), "grows": (7,)},
    ),
    FleetColumn(
        "cpu", "CPU", "share", (4,), 1, _load_cell("cpu"), lambda row, now: row.fields.cpu,
        "CPU load of its host, with the last 60 samples", right=True,
        graphic="cpu_history", dashboard={"widths": (12, 20), "grows": (6,), "right": False},
    ),
    FleetColumn(
        "mem", "MEM", "share", (4,), 3, _load_cell("mem"), lambda row, now: row.fields.mem,
        "memory in use on its host", right=True,
        graphic="meter",
        dashboard={"title": "MEMORY", "widths": (6, 9, 15), "priority": 2, "grows": (3, 6), "right": False},
    ),
    FleetColumn(
        "disk", "DISK", "share", (4,), 3, _load_cell("disk"), lambda row, now: row.fields.disk,
        "use of the fullest local file system of its host", right=True, urgent="full",
        graphic="meter",
        dashboard={"widths": (4, 9, 15), "priority": 2, "grows": (3, 6), "right": False},
    ),
    _metric_column("load", "LOAD", 8),
    _metric_column("swap", "SWAP", 7),
    _gauge_column("pressure", "PRESSURE", 8, "share", "the highest of CPU, memory and I/O pressure", _highest_pressure),
    _metric_column("temperature", "TEMP", 5),
    replace(_metric_column("net_in_bytes_s", "IN", 6, group="network"), dashboard={"priority": 8}),
    replace(_metric_column("net_out_bytes_s", "OUT", 6, group="network"), dashboard={"priority": 8}),
    _metric_column("read_bytes_s", "READ", 12, group="drives"),
    _metric_column("write_bytes_s", "WRITE", 12, group="drives"),
    FleetColumn(
        "rtt", "RTT", "number", (5,), 7, _rtt_cell, lambda row, now: row.fields.rtt_ms,
        "round-trip time from the host that the console is connected to, in milliseconds", right=True,
        needs="far", shown_if=lambda row: row.is_host and (row.fields.rtt_ms or 0.0) >= FAR_MS,
    ),
    FleetColumn(
        "daemons", "DAEMONS", "number", (7,), 4, _daemons_cell,
        lambda row, now: row.fields.daemons.running if row.daemons else None, "daemons: running / total", right=True,
        needs="daemons", shown_if=lambda row: row.daemons and row.fields.daemons.total,
        graphic="services", dashboard={"title": "SERVICES", "widths": (9,), "priority": 5, "needs": "", "right": False},
    ),
    FleetColumn(
        "failures", "FAIL", "number", (4,), 2, _failures_cell, lambda row, now: row.fields.failures,
        "recent failures", right=True,
        graphic="failure_timeline", dashboard={"title": "FAILURES", "widths": (8, 12, 16), "grows": (4, 5)},
    ),
    FleetColumn(
        "patches", "PATCHES", "number", (7,), 5, lambda row, context, cells: count_line(row.fields.patches),
        lambda row, now: row.fields.patches, "pending upgrades of its host", right=True,
        needs="patches", shown_if=lambda row: row.fields.patches,
        graphic="patches", dashboard={"widths": (7, 17), "grows": (6,), "right": False},
    ),
    FleetColumn(
        "security_patches", "SEC", "number", (3,), 6,
        lambda row, context, cells: count_line(row.fields.security_patches, "degraded"),
        lambda row, now: row.fields.security_patches, "pending upgrades with security fixes", right=True,
        needs="security_patches", shown_if=lambda row: row.fields.security_patches,
        dashboard={"needs": HIDDEN_FACT},  # the graphic of PATCHES includes this count
    ),
    FleetColumn(
        "reboot_needed", "REBOOT", "flag", (6,), 5, lambda row, context, cells: reboot_line(row.fields.reboot_needed),
        lambda row, now: bool(row.fields.reboot_needed), "whether its host needs a reboot", right=True,
        needs="reboot_needed", shown_if=lambda row: row.fields.reboot_needed,
        graphic="reboot",
    ),
    FleetColumn(
        "maintenance", "MAINTENANCE", "word", (13, 26), 5, _maintenance_cell,
        lambda row, now: row.fields.maintenance or "", "maintenance state, with the time left",
        needs="maintenance", shown_if=lambda row: row.maintenance,
        dashboard={"priority": 6},
    ),
    FleetColumn(
        "uptime", "UP", "duration", (4,), 5, _uptime_cell, lambda row, now: row.fields.uptime_ms,
        "how long its host has been up", right=True, needs="uptimes", shown_if=lambda row: row.fields.uptime_ms,
        dashboard={"title": "UPTIME", "widths": (6,), "priority": 6},
    ),
    FleetColumn(
        "build", "BUILD", "word", (12,), 9, _text_cell(lambda row: row.fields.build),
        lambda row, now: row.fields.build or None, "the agent's running build", needs="builds",
        graphic="build", dashboard={"urgent": "versions"},
    ),
    FleetColumn(
        "addr", "ADDRESS", "text", (15, 24), 10, _text_cell(lambda row: row.fields.addr),
        lambda row, now: row.fields.addr or None, "its address", ideal=lambda row, context: width(row.fields.addr or ""),
    ),
    FleetColumn(
        "age", "SEEN", "duration", (4,), 1, _age_cell, NodeRow.age_ms, "time since the last report", right=True,
        graphic="dimmed", dashboard={"priority": 7},
    ),
    FleetColumn(
        "notes", "", "text", (5, 30), 6, _notes_cell,
        lambda row, now: " ".join(word for word, _, _ in node_marks(row)) or None,
        "labels: `STALE`, `no answer`, `cordoned`, `INCOMPATIBLE`, `CLOCK`, `publisher`, `you`",
        ideal=_notes_width, needs="notes", grows=(6,), urgent="marks",
    ),
)  # fmt: skip
FLEET_BY_KEY = {column.key: column for column in FLEET}

RELEASED_COLUMNS = (
    "name", "kind", "mesh", "host", "state", "cpu", "mem", "disk", "rtt", "daemons", "failures", "maintenance",
    "build", "addr", "age", "notes",
    "load", "swap", "pressure", "temperature", "net_in", "net_out", "read", "write",
    "patches", "security_patches", "reboot_needed", "uptime",
)  # fmt: skip
"""The column order of `qd view fleet`. Scripts read columns by position, so only append to this list."""


def _hidden_metric(metric: HostMetric) -> Column[NodeRow]:
    kind: Kind = "share" if metric.unit == "share" else "number"
    return hidden_column(metric.key, kind, metric.about, lambda row, now: row.metric(metric))


def _hidden_field(key: str, kind: Kind, about: str) -> Column[NodeRow]:
    """Returns a filter-only column for the field `key` of `ListedNode`. A flag whose value is unknown counts as False."""

    def value(row: NodeRow, now: float) -> Value:
        field: Value = getattr(row.fields, key)
        if kind == "flag":
            return bool(field)
        return None if field == "" else field

    return hidden_column(key, kind, about, value)


FLEET_HIDDEN: tuple[Column[NodeRow], ...] = (
    hidden_column("id", "word", "its id", lambda row, now: row.id),
    hidden_column("node", "text", "the host's name", lambda row, now: row.name),
    hidden_column("since", "duration", "how long it has been in its state", NodeRow.since_ms),
    hidden_column("fresh", "flag", "whether it runs the version installed on its host", lambda row, now: row.fields.fresh),
    hidden_column(
        "stale", "flag", "whether the running version differs from the installed one",
        lambda row, now: row.runs_old_code,
    ),
    _hidden_field("suspect", "flag", "whether it doesn't respond and other hosts are checking it"),
    _hidden_field("cordoned", "flag", "whether it takes no new work"),
    _hidden_field("overdue", "flag", "whether it is out of service beyond the planned end"),
    hidden_column("away", "flag", "whether the host left or died, and hasn't returned", lambda row, now: row.away),
    _hidden_field("workstation", "flag", "whether it is an operator's own machine"),
    _hidden_field("behind_nat", "flag", "whether it is behind a NAT router"),
    _hidden_field("read_only", "flag", "whether its agent refuses to change the host"),
    _hidden_field("max_role", "text", "the highest role that the host allows"),
    _hidden_field("disk_mount", "text", "the folder of the fullest local file system"),
    # Filters also accept every metric under its JSON key.
    *(_hidden_metric(metric) for metric in HOST_METRICS if metric.key not in FLEET_BY_KEY),
    _hidden_field("os", "text", "the operating system of its host"),
    _hidden_field("source", "word", "source of this row"),
    hidden_column("expired", "flag", "whether its mesh has expired", lambda row, now: row.expired),
    hidden_column(
        "evidence", "word", "how its death was noticed: exited, silent",
        lambda row, now: row.evidence.kind or None,
    ),
    hidden_column("reason", "text", "why it is in its state", lambda row, now: row.reason or None),
    _hidden_field("wire", "number", "its protocol version"),
    _hidden_field("incarnation", "number", "how often it was started"),
)  # fmt: skip


def fleet_facts(rows: list[NodeRow], me: str = "", holders: Collection[str] = ()) -> frozenset[str]:
    """Returns the flags that decide which optional columns the fleet table shows for these rows.

    For example, `meshes` is included if the rows come from several meshes. A column is enabled by the flag in its
    `needs`, and gets a high priority from the flag in its `urgent`.

    `me` is the id of the connected node, and `holders` has the ids of the nodes that publish their mesh's summary. Both
    affect the badges in the notes column.
    """
    facts = {column.needs for column in FLEET if column.shown_if and any(map(column.shown_if, rows))}
    if len({row.host for row in rows}) < 2:
        facts.discard("hosts")  # all nodes run on one machine

    hosts = [row for row in rows if row.is_host]
    conditions = {
        "meshes": len({row.mesh for row in rows}) > 1,
        "namesakes": len({row.name for row in rows}) < len(rows),  # two nodes have the same name
        "kinds": len({row.kind for row in hosts if row.kind}) > 1,
        "builds": len({row.fields.build for row in hosts if row.fields.build}) > 1,
        "notes": any(node_marks(row, me, holders) for row in rows),
        # Urgent badges. The one that labels a remote connection isn't urgent; passing no id for `me` omits it.
        "marks": any(node_marks(row, "" if row.fields.connection else me, holders) for row in rows),
        "full": any(row.state != "dead" and (row.fields.disk or 0.0) >= HOT_LOAD for row in rows),
    }
    return frozenset(facts | {fact for fact, is_true in conditions.items() if is_true})


def text_columns(rows: list[NodeRow], me: str) -> list[Column[NodeRow]]:
    """Returns the columns that `qd view fleet` prints for these rows."""
    facts = fleet_facts(rows, me) | {"kinds", "far", "builds"}
    has_failures = any(row.fields.failures for row in rows)
    columns = [FLEET_BY_KEY[key] for key in RELEASED_COLUMNS if key != "failures" or has_failures]
    return [column for column in columns if not column.needs or column.needs in facts]


def node_key(row: NodeRow) -> tuple[float, str, str]:
    """Returns the default sort key: problems first, then by name."""
    return row.rank, row.name, row.id


FLEET_VIEW: ViewSpec[NodeRow] = ViewSpec(
    name="fleet", about="all hosts, problems first",
    columns=FLEET, hidden=FLEET_HIDDEN, values={"state": STATES},
    items=node_rows, order=node_key, facts=fleet_facts, tags=lambda row: row.tags,
    detail=detail_for_scripts, text_columns=text_columns,
)  # fmt: skip
MAP_VIEW = replace(
    FLEET_VIEW, name="map", about="meshes and their hosts, with the round-trip times between them",
)  # fmt: skip
