"""Defines the columns of the meshes view."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from agent.core import formatting
from agent.core.safe_text import elide, width
from agent.views.cells import load_role
from agent.views.glyphs import PROBLEM, STATES, UNICODE, UNSEEN, Glyphs
from agent.views.meshes import MeshRow, NumberKey, TextKey, mesh_rows
from agent.views.spans import Line, line_width
from agent.views.table import CellContext, Column, hidden_column
from agent.views.view_spec import ViewSpec

MeshCell = Callable[[MeshRow, CellContext, int], Line]


def mesh_lead(row: MeshRow, glyphs: Glyphs) -> Line:
    """Sign before a mesh, which shows its state without colour too."""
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
    """Returns `●5 ◐1 ✕1`, healthy nodes first; `?4` for a mesh out of sight."""
    out: Line = []
    for state in (*reversed(STATES), PROBLEM):
        if count := counts.get(state):
            out += [(f"{glyphs.state(state)}{count}", state), (" ", "text")]
    return out[:-1]


def _name(row: MeshRow, context: CellContext, cells: int) -> Line:
    return [(elide(row.name, cells, context.glyphs.ellipsis), "name")]


def _nodes(row: MeshRow, context: CellContext, cells: int) -> Line:
    total = row.total
    return [(formatting.UNKNOWN if total is None else f"{total:.0f}", "soft" if total is None else "text")]


def _states(row: MeshRow, context: CellContext, cells: int) -> Line:
    found = state_counts(row.counts, context.glyphs)
    while found and line_width(found) > cells:  # drops healthy states first; troubled ones stand last
        found = found[2:]
    return found or [(formatting.UNKNOWN, "soft")]


def _publisher(row: MeshRow, context: CellContext, cells: int) -> Line:
    if not row.publisher:
        return [(formatting.UNKNOWN, "soft")]
    return [(elide(row.publisher_short, cells, context.glyphs.ellipsis), "text")]


def _lease(row: MeshRow, context: CellContext, cells: int) -> Line:
    text = row.lease_text(context.now)
    plain = text[:1].isdigit()
    role = "text" if plain else "soft" if text == formatting.UNKNOWN else "hot"
    return [(elide(f"{context.glyphs.lease} {text}" if plain else text, cells), role)]


def _figure(key: NumberKey) -> MeshCell:
    def cell(row: MeshRow, context: CellContext, cells: int) -> Line:
        value = row.figure(key)
        return [
            (formatting.UNKNOWN if value is None else f"{value:.0f}", "soft" if value is None else "text")
        ]

    return cell


def _load(key: NumberKey) -> MeshCell:
    def cell(row: MeshRow, context: CellContext, cells: int) -> Line:
        value = None if row.expired else row.figure(key)
        return [(formatting.share(value), load_role(value))]

    return cell


def _rtt(row: MeshRow, context: CellContext, cells: int) -> Line:
    value = row.figure("rtt_ms")
    return [(formatting.rtt(value), "soft" if value is None else "text")]


def _word(key: TextKey) -> MeshCell:
    def cell(row: MeshRow, context: CellContext, cells: int) -> Line:
        text = "" if key == "route" and row.expired else row.text(key)
        return [
            (
                elide(text, cells, context.glyphs.ellipsis) if text else formatting.UNKNOWN,
                "text" if text else "soft",
            )
        ]

    return cell


def _age(row: MeshRow, context: CellContext, cells: int) -> Line:
    return [(formatting.age(row.age_ms(context.now)), "text")]


def _mine(row: MeshRow, context: CellContext) -> bool:
    return bool(context.own_mesh) and row.name == context.own_mesh


def _notes(row: MeshRow, context: CellContext, cells: int) -> Line:
    out: Line = []
    room = cells
    for mark in row.marks(context.now, _mine(row, context)):
        if mark.word in ("EXPIRED", "no publisher"):
            continue  # the lease column shows it
        size = width(mark.word) + (2 if out else 0)
        if size > room:
            break
        out += [("  ", "text"), (mark.word, mark.role)] if out else [(mark.word, mark.role)]
        room -= size
    return out


def _notes_ideal(row: MeshRow, context: CellContext) -> int:
    words = [
        m.word
        for m in row.marks(context.now, _mine(row, context))
        if m.word not in ("EXPIRED", "no publisher")
    ]
    return sum(width(word) + 2 for word in words) - 2


MESHES: tuple[Column[MeshRow], ...] = (
    Column(
        "mesh", "MESH", "word", (6, 32), 0, _name, lambda m, now: m.name, "the mesh's name",
        ideal=lambda m, s: width(m.name), grows=(4,),
    ),
    Column("nodes", "NODES", "number", (5,), 1, _nodes, lambda m, now: m.total, "number of nodes", right=True),
    Column(
        "states", "STATES", "text", (8, 40), 0, _states, lambda m, now: " ".join(m.counts) or None,
        "its nodes by state", ideal=lambda m, s: line_width(state_counts(m.counts, s.glyphs)), grows=(2,),
    ),
    Column(
        "publisher", "PUBLISHER", "text", (12, 40), 1, _publisher, lambda m, now: m.publisher or None,
        "the node that publishes the mesh to other meshes", ideal=lambda m, s: width(m.publisher_short), grows=(2,),
    ),
    Column(
        "lease", "LEASE", "duration", (11,), 0, _lease, lambda m, now: m.expires_ms(now),
        "time until the publisher must renew, or how long it is overdue",
    ),
    Column("epoch", "TAKEOVERS", "number", (9,), 4, _figure("epoch"), lambda m, now: m.figure("epoch"),
        "how often a node became its publisher, including the first", right=True,
    ),
    Column("cpu", "CPU", "share", (4,), 2, _load("cpu"), lambda m, now: m.figure("cpu"),
        "CPU load, average of its nodes", right=True,
    ),
    Column("mem", "MEM", "share", (4,), 3, _load("mem"), lambda m, now: m.figure("mem"),
        "memory in use, average of its nodes", right=True,
    ),
    Column("route", "ROUTE", "word", (6,), 6, _word("route"), lambda m, now: m.route or None,
        "how the mesh is reached: direct or by relay", needs="route",
    ),
    Column("rtt", "RTT", "number", (5,), 5, _rtt, lambda m, now: m.figure("rtt_ms"),
        "round-trip time to its publisher, in milliseconds", right=True, needs="rtt",
    ),
    Column(
        "backbone", "BACKBONE", "word", (8, 20), 7, _word("backbone"), lambda m, now: m.backbone or None,
        "what connects the meshes: pool or nats", needs="backbone", ideal=lambda m, s: width(m.backbone),
    ),
    Column("age", "SEEN", "duration", (4,), 1, _age, lambda m, now: m.age_ms(now), "time since the last report", right=True),
    Column(
        "notes", "", "text", (11, 40), 3, _notes,
        lambda m, now: " ".join(mark.word for mark in m.marks(now)) or None,
        "notes: IMPOSTOR, nats away, counts only, you", ideal=_notes_ideal, needs="notes",
    ),
)  # fmt: skip


def _count(state: str) -> Column[MeshRow]:
    return hidden_column(state, "number", f"nodes that are {state}", lambda m, now: m.counts.get(state, 0))


MESHES_HIDDEN: tuple[Column[MeshRow], ...] = (
    hidden_column("expired", "flag", "whether its hosts have stopped reporting", lambda m, now: m.expired),
    hidden_column(
        "impostor",
        "flag",
        "whether another key publishes a mesh of the same name",
        lambda m, now: bool(m.impostors),
    ),
    hidden_column("listed", "flag", "whether this mesh may see its nodes", lambda m, now: not m.counts_only),
    hidden_column(
        "home",
        "flag",
        "whether this configuration folder has its keys",
        lambda m, now: m.data.get("home") is True,
    ),
    hidden_column("id", "word", "the id of its publisher", lambda m, now: m.publisher_id or None),
    hidden_column("addr", "text", "the address of its publisher", lambda m, now: m.publisher_addr or None),
    hidden_column(
        "pub", "text", "the fingerprint of its publisher's key", lambda m, now: m.text("pub") or None
    ),
    hidden_column(
        "version", "number", "the version of its published list of nodes", lambda m, now: m.figure("version")
    ),
    hidden_column("reason", "text", "a note from the agent", lambda m, now: m.text("reason") or None),
    *(_count(state) for state in STATES),
)


def mesh_facts(rows: list[MeshRow], mine: str = "") -> frozenset[str]:
    """Returns the optional columns that have content."""
    tests: dict[str, Callable[[MeshRow], object]] = {
        "route": lambda m: m.route,
        "rtt": lambda m: m.figure("rtt_ms") is not None,
        "backbone": lambda m: m.backbone,
        "notes": lambda m: m.impostors or m.counts_only or m.backbone_problem or (mine and m.name == mine),
    }
    return frozenset(fact for fact, test in tests.items() if any(map(test, rows)))


def mesh_height(row: MeshRow) -> int:
    """Number of lines of a mesh: two if it has a detail."""
    return 2 if row.detail(row.received) else 1


def mesh_key(row: MeshRow) -> tuple[int, bool, str]:
    """Sort key of the default order: trouble first, then the answering node's mesh, then by name."""
    return row.rank, not row.is_own, row.name


MESHES_VIEW: ViewSpec[MeshRow] = ViewSpec(
    name="meshes", about="all meshes: their state, their load, and the node that publishes each",
    columns=MESHES, hidden=MESHES_HIDDEN, items=mesh_rows,
    order=mesh_key, facts=lambda found, me: mesh_facts(found),
    detail=MeshRow.detail, height=mesh_height,
)  # fmt: skip
