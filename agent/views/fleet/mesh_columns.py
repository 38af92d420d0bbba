"""Defines the columns of the meshes view."""

from collections.abc import Callable, Mapping

from agent.text import formatting
from agent.text.safe_text import elide, width
from agent.views.drawing.cells import count_line, load_role
from agent.views.drawing.glyphs import PROBLEM, STATES, UNICODE, UNSEEN, Glyphs
from agent.views.drawing.spans import Line, line_width
from agent.views.fleet.meshes import MeshMark, MeshRow, mesh_rows
from agent.views.tables.table import CellContext, Column, hidden_column, text_cell
from agent.views.tables.view_spec import ViewSpec

type MeshCell = Callable[[MeshRow, CellContext, int], Line]


def mesh_lead(row: MeshRow, glyphs: Glyphs) -> Line:
    """Returns the icon in front of a mesh. Its shape shows the state even without colour."""
    if row.impostors:
        return [("!", "hot")]
    if row.expired:
        return [(glyphs.state(UNSEEN), "hot")]
    if row.counts.get("dead") or row.counts.get(PROBLEM):
        return [(glyphs.state(PROBLEM), PROBLEM)]
    if row.has_no_publisher:
        return [(glyphs.state("joining"), "joining")]
    return [(glyphs.state("alive"), "alive")]


def state_counts(counts: Mapping[str, int], glyphs: Glyphs = UNICODE) -> Line:
    """Formats node counts by state, healthy first, as in `●5 ◐1 ✕1`. An unreachable mesh shows `?4`."""
    line: Line = []
    for state in (*reversed(STATES), PROBLEM):
        count = counts.get(state)
        if count:
            line += [(f"{glyphs.state(state)}{count}", state), (" ", "text")]
    return line[:-1]


def _name(row: MeshRow, context: CellContext, cells: int) -> Line:
    return [(elide(row.name, cells, context.glyphs.ellipsis), "name")]


def _states(row: MeshRow, context: CellContext, cells: int) -> Line:
    line = state_counts(row.counts, context.glyphs)
    while line and line_width(line) > cells:  # the healthiest states come first, and are dropped first
        line = line[2:]
    return line or [(formatting.UNKNOWN, "soft")]


def _lease(row: MeshRow, context: CellContext, cells: int) -> Line:
    text = row.lease_text(context.now)
    is_countdown = text[:1].isdigit()
    if is_countdown:
        return [(elide(f"{context.glyphs.lease} {text}", cells), "text")]
    return [(elide(text, cells), "soft" if text == formatting.UNKNOWN else "hot")]


def _load(share_of: Callable[[MeshRow], float | None]) -> MeshCell:
    def cell(row: MeshRow, context: CellContext, cells: int) -> Line:
        value = None if row.expired else share_of(row)
        return [(formatting.share(value), load_role(value))]

    return cell


def _rtt(row: MeshRow, context: CellContext, cells: int) -> Line:
    value = row.fields.rtt_ms
    return [(formatting.rtt(value), "soft" if value is None else "text")]


def _age(row: MeshRow, context: CellContext, cells: int) -> Line:
    return [(formatting.age(row.age_ms(context.now)), "text")]


def _note_marks(row: MeshRow, context: CellContext) -> list[MeshMark]:
    """Returns the mesh's badges, except those that the LEASE column already shows."""
    is_connected = bool(context.own_mesh) and row.name == context.own_mesh
    return [
        mark for mark in row.marks(context.now, is_connected) if mark.word not in ("EXPIRED", "no publisher")
    ]


def _notes(row: MeshRow, context: CellContext, cells: int) -> Line:
    line: Line = []
    room = cells
    for mark in _note_marks(row, context):
        size = width(mark.word) + (2 if line else 0)
        if size > room:
            break
        if line:
            line.append(("  ", "text"))
        line.append((mark.word, mark.role))
        room -= size
    return line


def _notes_width(row: MeshRow, context: CellContext) -> int:
    return sum(width(mark.word) + 2 for mark in _note_marks(row, context)) - 2


MESHES: tuple[Column[MeshRow], ...] = (
    Column(
        "mesh", "MESH", "word", (6, 32), 0, _name, lambda row, now: row.name, "the mesh's name",
        ideal=lambda row, context: width(row.name), grows=(4,),
    ),
    Column(
        "nodes", "NODES", "number", (5,), 1, lambda row, context, cells: count_line(row.total),
        lambda row, now: row.total, "number of hosts", right=True,
    ),
    Column(
        "states", "STATES", "text", (8, 40), 0, _states, lambda row, now: " ".join(row.counts) or None,
        "host counts by state", ideal=lambda row, context: line_width(state_counts(row.counts, context.glyphs)), grows=(2,),
    ),
    Column(
        "publisher", "PUBLISHER", "text", (12, 40), 1, text_cell(lambda row: row.publisher_short),
        lambda row, now: row.publisher or None,
        "the host that publishes the mesh to other meshes", ideal=lambda row, context: width(row.publisher_short),
        grows=(2,),
    ),
    Column(
        "lease", "LEASE", "duration", (11,), 0, _lease, MeshRow.expires_ms,
        "time left on the publisher's lease, or time since it expired",
    ),
    Column(
        "epoch", "TAKEOVERS", "number", (9,), 4, lambda row, context, cells: count_line(row.fields.epoch),
        lambda row, now: row.fields.epoch, "how often a host became its publisher, including the first", right=True,
    ),
    Column("cpu", "CPU", "share", (4,), 2, _load(lambda row: row.fields.cpu), lambda row, now: row.fields.cpu,
        "CPU load, average of its hosts", right=True,
    ),
    Column("mem", "MEM", "share", (4,), 3, _load(lambda row: row.fields.mem), lambda row, now: row.fields.mem,
        "memory in use, average of its hosts", right=True,
    ),
    Column("route", "ROUTE", "word", (6,), 6, text_cell(lambda row: "" if row.expired else row.route),
        lambda row, now: row.route or None,
        "how the mesh is reached: direct or by relay", needs="route",
    ),
    Column("rtt", "RTT", "number", (5,), 5, _rtt, lambda row, now: row.fields.rtt_ms,
        "round-trip time to its publisher, in milliseconds", right=True, needs="rtt",
    ),
    Column(
        "backbone", "BACKBONE", "word", (8, 20), 7, text_cell(lambda row: row.backbone),
        lambda row, now: row.backbone or None,
        "what connects the meshes: pool or nats", needs="backbone", ideal=lambda row, context: width(row.backbone),
    ),
    Column(
        "age", "SEEN", "duration", (4,), 1, _age, MeshRow.age_ms, "time since the last report", right=True,
    ),
    Column(
        "notes", "", "text", (11, 40), 3, _notes,
        lambda row, now: " ".join(mark.word for mark in row.marks(now)) or None,
        "labels: `IMPOSTOR`, `nats away`, `counts only`, `you`", ideal=_notes_width, needs="notes",
    ),
)  # fmt: skip


def _count(state: str) -> Column[MeshRow]:
    return hidden_column(
        state, "number", "number of hosts in this state", lambda row, now: row.counts.get(state, 0)
    )


MESHES_HIDDEN: tuple[Column[MeshRow], ...] = (
    hidden_column(
        "expired", "flag", "whether its hosts have stopped reporting", lambda row, now: row.expired
    ),
    hidden_column(
        "impostor",
        "flag",
        "whether another mesh uses this name with a different key",
        lambda row, now: bool(row.impostors),
    ),
    hidden_column(
        "listed", "flag", "whether this mesh may see its hosts", lambda row, now: not row.counts_only
    ),
    hidden_column(
        "home",
        "flag",
        "whether this configuration folder has its keys",
        lambda row, now: row.fields.home,
    ),
    hidden_column("id", "word", "the publisher's id", lambda row, now: row.publisher_id or None),
    hidden_column("addr", "text", "the publisher's address", lambda row, now: row.publisher_addr or None),
    hidden_column(
        "pub", "text", "the fingerprint of its publisher's key", lambda row, now: row.fields.pub or None
    ),
    hidden_column(
        "version",
        "number",
        "the version of its published list of hosts",
        lambda row, now: row.fields.version,
    ),
    hidden_column("reason", "text", "a note from the agent", lambda row, now: row.fields.reason or None),
    *(_count(state) for state in STATES),
)


def mesh_facts(rows: list[MeshRow], own_mesh: str = "") -> frozenset[str]:
    """Returns the flags, such as `rtt`, that enable optional columns for these rows (see `Column.needs`)."""
    tests: dict[str, Callable[[MeshRow], object]] = {
        "route": lambda row: row.route,
        "rtt": lambda row: row.fields.rtt_ms is not None,
        "backbone": lambda row: row.backbone,
        "notes": lambda row: (
            row.impostors or row.counts_only or row.backbone_problem or (own_mesh and row.name == own_mesh)
        ),
    }
    return frozenset(fact for fact, test in tests.items() if any(map(test, rows)))


def mesh_height(row: MeshRow) -> int:
    """Returns the height of a mesh's row: 2 if an explanation is shown below it, otherwise 1."""
    return 2 if row.detail(row.received) else 1


def mesh_key(row: MeshRow) -> tuple[int, bool, str]:
    """Returns the default sort key: problems first, then the queried node's own mesh, then by name."""
    return row.rank, not row.is_own, row.name


MESHES_VIEW: ViewSpec[MeshRow] = ViewSpec(
    name="meshes", about="all meshes: their state, their load, and the host that publishes each",
    columns=MESHES, hidden=MESHES_HIDDEN, items=mesh_rows,
    order=mesh_key, facts=lambda rows, me: mesh_facts(rows),
    detail=MeshRow.detail, height=mesh_height,
)  # fmt: skip
