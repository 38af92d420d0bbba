"""Reconstructs and formats the state of the fleet at an earlier time, from stored events.

Events are replayed in the order in which one node received them, not by their timestamps. If all of a node's events are
later than the selected time, the `from` field of the first one gives its state. A node's current state is used if it
began after the node's last event and before the selected time. If no rule applies, the state is unknown.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from agent.text import formatting
from agent.text.safe_text import elide, pad, width, wrap
from agent.views.drawing.glyphs import RANK, STATES, UNICODE, Glyphs
from agent.views.drawing.spans import Line, line_width
from agent.views.events.event_fields import EventFields
from agent.views.events.event_rows import EventRow
from discovery.lifecycle import THERE_BEFORE
from tui.model.fleet.past_loads import PastLoad
from tui.model.page_parts import name_cell

STATE_EVENTS = frozenset({"node.joined", "node.changed", "node.state_changed"})
"""Kinds of events that can name the new state of a node."""
GONE_STATES = frozenset({"dead", "leaving"})
"""States in which no load is shown, because the node's last record predates that state."""
SLACK_MS = 1_000
"""Tolerance for comparing the start of a state with other times, because ages are rounded and arrive late."""
LOAD_COLUMNS = {"CPU": 4, "MEM": 4, "DISK": 4, "DAEMONS": 7, "AGE": 4}
"""Width of each load column, by title. DAEMONS is running/total, and AGE is the record's age at the selected time."""
DROPPED_FIRST = ("DAEMONS", "DISK")
"""Columns to drop, in this order, before names are cut."""
FIXED_CELLS = 20
"""Width of a line without name and loads."""


@dataclass(frozen=True)
class PastNode:
    """A node at an earlier time. `state` is empty and `state_age_ms` is None if the stored events don't show them."""

    id: str
    name: str
    mesh: str
    state: str
    state_age_ms: float | None


@dataclass(frozen=True)
class LiveNode:
    """A node's current state. `began_ms` is when that state began, by the clock of the agent that sent the events."""

    name: str
    mesh: str
    state: str
    began_ms: float | None


class _State(NamedTuple):
    """A node's state and the Unix time at which it began. The defaults mean unknown."""

    name: str = ""
    began_ms: float | None = None


def changes_fleet(row: EventRow) -> bool:
    """Returns True if the event changes the state of any node."""
    event = row.fields
    return event.kind in ("node.evicted", "mesh.expired") or (
        event.kind in STATE_EVENTS and bool(event.to_state)
    )


def fleet_at(
    events: Sequence[EventRow], key: int, live: Mapping[str, LiveNode] = {}
) -> tuple[list[PastNode], float | None]:
    """Reconstructs the fleet as it was right after the event `key`. Returns (nodes, Unix time), problem nodes first.

    `live` has the current nodes by id. A current node without any event is assumed to have existed at that time.
    """
    end = next((index + 1 for index, event in enumerate(events) if event.key == key), len(events))
    moment_ms = events[end - 1].at_ms if events else None
    identities = {node_id: (node.name, node.mesh) for node_id, node in live.items()}
    earlier = [event.fields for event in events[:end]]
    later = [event.fields for event in events[end:]]
    states, absent = _replay(earlier, identities)

    for event in later:
        _record_identity(event, identities)
        _infer_from_later_event(event, states, absent)
    for node_id, node in live.items():
        if node_id not in absent:
            states[node_id] = _reconcile_with_live(states.get(node_id, _State()), node, moment_ms)

    nodes = []
    for node_id, state in states.items():
        age_ms = None
        if state.began_ms is not None and moment_ms is not None:
            age_ms = max(0.0, moment_ms - state.began_ms)
        nodes.append(PastNode(node_id, *identities[node_id], state.name, age_ms))
    nodes.sort(key=lambda node: (RANK.get(node.state, len(RANK)), node.name, node.id))
    return nodes, moment_ms


def _record_identity(event: EventFields, identities: dict[str, tuple[str, str]]) -> None:
    """Stores (name, mesh) of the event's node under its id."""
    if event.node_id:
        identities[event.node_id] = (event.node or event.node_id, event.mesh)


def _replay(
    events: Iterable[EventFields], identities: dict[str, tuple[str, str]]
) -> tuple[dict[str, _State], set[str]]:
    """Returns (states by node id, ids of evicted nodes) after the events. Also updates `identities`."""
    states: dict[str, _State] = {}
    evicted: set[str] = set()
    for event in events:
        _record_identity(event, identities)
        if event.kind == "mesh.expired":
            for node_id in states:
                _, mesh = identities[node_id]
                if mesh == event.mesh:
                    states[node_id] = _State()
        elif event.kind == "node.evicted" and event.node_id:
            states.pop(event.node_id, None)
            evicted.add(event.node_id)
        elif event.node_id and event.to_state:
            states[event.node_id] = _State(event.to_state, event.at_ms)
            evicted.discard(event.node_id)
    return states, evicted


def _infer_from_later_event(event: EventFields, states: dict[str, _State], absent: set[str]) -> None:
    """Infers a node's state at the selected past time from a later event, unless the state is already known.

    Stores the state in `states`, or adds the node's id to `absent` if the node hadn't joined yet.
    """
    node_id = event.node_id
    if not node_id or node_id in states or node_id in absent:
        return
    if event.reason == THERE_BEFORE:
        # The agent discovered a node that was already a member.
        states[node_id] = _State(event.to_state)
    elif event.kind in ("node.joined", "node.ready"):
        absent.add(node_id)
    elif event.to_state or event.kind == "node.evicted":
        states[node_id] = _State(event.from_ if event.from_ in RANK else "")


def _reconcile_with_live(replayed: _State, node: LiveNode, moment_ms: float | None) -> _State:
    """Returns a node's state at `moment_ms`, correcting the state `replayed` from events if they missed a change.

    The node's current state is used instead if it had already begun by then.
    """
    if node.began_ms is None or moment_ms is None or node.began_ms + SLACK_MS > moment_ms:
        return replayed
    # A state change has no event if the recording agent restarted at that time.
    is_outdated = replayed.began_ms is not None and replayed.began_ms + SLACK_MS <= node.began_ms
    if is_outdated or not replayed.name:
        return _State(node.state, node.began_ms)
    return replayed


def state_counts(nodes: Iterable[PastNode], glyphs: Glyphs = UNICODE) -> Line:
    """Returns the number of nodes in each state, such as `●5 ◐1 –2`. Healthy comes first, and unknown last."""
    states = [node.state for node in nodes]
    line: Line = []
    for state in (*reversed(STATES), ""):
        count = states.count(state)
        if count:
            symbol = glyphs.state(state) if state else formatting.UNKNOWN
            line += [(f"{symbol}{count}", state or "soft"), (" ", "text")]
    return line[:-1]


def past_lines(
    nodes: Sequence[PastNode], moment: float | None, source: str, cells: int, room: int, glyphs: Glyphs = UNICODE,
    loads: Mapping[str, PastLoad] = {}, load_status: str = "",
) -> list[Line]:  # fmt: skip
    """Formats the fleet at an earlier time in at most `room` lines: a caption, the state counts, and the nodes.

    `source` names the node that stored the events. `loads` has the recorded loads by node id, and `load_status` says
    whether they could be fetched.
    """
    caption = f" as of {formatting.date(moment, year=False)}, from events stored by {source}"
    lines: list[Line] = [[(elide(caption, cells - 1, glyphs.ellipsis), "title")]]
    counts: Line = [(" ", "text"), *state_counts(nodes, glyphs)]
    status = elide(load_status, max(0, cells - line_width(counts) - 3), glyphs.ellipsis)
    lines.append([*counts, (f"  {status}", "soft")])

    widest = max((width(node.name) for node in nodes), default=0)
    name_cells, columns = _fit_columns(cells, widest)
    if room > 5:
        head = f"   {pad('HOST', name_cells)}  {pad('STATE', 9)}  {'FOR':>4}"
        head += "".join(f"  {title:>{column_cells}}" for title, column_cells in columns.items())
        lines.append([(head, "head")])

    max_rows = max(0, room - len(lines))
    if len(nodes) > max_rows:
        max_rows = max(0, max_rows - 1)  # One line is needed for `and N more`.
    lines += [_node_line(node, loads.get(node.id), name_cells, columns, glyphs) for node in nodes[:max_rows]]
    if len(nodes) > max_rows:
        return [*lines, [(f"   and {len(nodes) - max_rows} more", "soft")]]

    note = _replica_note(nodes, loads)
    if note:
        lines += [[(f" {part}", "soft")] for part in wrap(note, cells - 2)][: room - len(lines)]
    return lines


def _fit_columns(cells: int, widest_name: int) -> tuple[int, dict[str, int]]:
    """Returns (width of the name column, widths of the load columns that fit, by title)."""
    columns = dict(LOAD_COLUMNS)

    def room_for_names() -> int:
        return cells - FIXED_CELLS - sum(2 + column_cells for column_cells in columns.values())

    for title in DROPPED_FIRST:
        if room_for_names() < widest_name:
            del columns[title]
    return min(widest_name, max(12, room_for_names())), columns


def _node_line(
    node: PastNode, load: PastLoad | None, name_cells: int, columns: Mapping[str, int], glyphs: Glyphs
) -> Line:
    symbol = glyphs.state(node.state) if node.state else formatting.UNKNOWN
    role = node.state or "soft"
    line: Line = [
        (f" {symbol} ", role),
        (name_cell(node.name, name_cells, glyphs), "name"),
        (f"  {pad(node.state or formatting.UNKNOWN, 9)}", role),
        (f"  {formatting.age(node.state_age_ms):>4}", "text"),
    ]
    if load is None or node.state in GONE_STATES:
        return line + [(f"  {formatting.UNKNOWN:>{cells}}", "soft") for cells in columns.values()]

    running = formatting.UNKNOWN if load.running is None else load.running
    texts = {
        "CPU": formatting.load_share("cpu", load.cpu),
        "MEM": formatting.load_share("mem", load.mem),
        "DISK": formatting.load_share("disk", load.disk),
        "DAEMONS": formatting.UNKNOWN if load.total is None else f"{running}/{load.total}",
        "AGE": formatting.age(load.age_ms),
    }
    return line + [(f"  {texts[title]:>{cells}}", "text") for title, cells in columns.items()]


def _replica_note(nodes: Iterable[PastNode], loads: Mapping[str, PastLoad]) -> str:
    """Returns a note naming the nodes whose past metrics were read from a replica on another node.

    Empty if each node supplied its own metrics.
    """
    recorded = []
    for node in nodes:
        load = loads.get(node.id)
        if load and load.holder and node.state not in GONE_STATES:
            recorded.append((node.name, load.holder))
    if not recorded:
        return ""
    holders = ", ".join(sorted({holder for _, holder in recorded}))
    chain = "its chain" if len(recorded) == 1 else "their chains"
    return f"from a copy of {chain} on {holders}: {', '.join(sorted(name for name, _ in recorded))}"
