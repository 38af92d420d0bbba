"""Rebuilds the fleet at an earlier time: states from the kept events, loads from the chains.

Events count in the order in which one node learnt of them, not by their clocks. Before its first event a node
has the state from which that event says it came. A present state that began before the chosen time, and after
the last event, counts too. Otherwise the state is unknown.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from agent.core import formatting
from agent.core.safe_text import elide, pad, width, wrap
from agent.views.events import EventRow
from agent.views.glyphs import RANK, STATES, UNICODE, Glyphs
from agent.views.spans import Line, line_width
from discovery.lifecycle import THERE_BEFORE
from tui.model.fleet.past_loads import PastLoad

STATE_EVENTS = frozenset(
    {"node.joined", "node.changed", "node.state_changed", "node.evicted", "mesh.expired"}
)
"""Kinds of events that change the state of nodes."""
GONE_STATES = frozenset({"dead", "leaving"})
"""States without a load: earlier records say nothing about them."""
SLACK_MS = 1_000
"""Milliseconds by which a state must have begun earlier to count, because ages are rounded and arrive late."""


@dataclass(frozen=True)
class PastNode:
    """Describes a node at that time. `state` is empty if no kept event has it; `state_age_ms` is None if its
    start isn't kept."""

    id: str
    name: str
    mesh: str
    state: str
    state_age_ms: float | None


@dataclass(frozen=True)
class LiveNode:
    """Describes a node as it is now. `began_ms`: start of its state, by the clock of the agent that sent the
    events."""

    name: str
    mesh: str
    state: str
    began_ms: float | None


def changes_fleet(event: EventRow) -> bool:
    """Returns True if the event changes the state of any node."""
    return event.kind in STATE_EVENTS and (
        bool(event.to_state) or event.kind in ("node.evicted", "mesh.expired")
    )


def fleet_at(
    events: Sequence[EventRow], key: int, live: Mapping[str, LiveNode] = {}
) -> tuple[list[PastNode], float | None]:
    """Returns the nodes right after the event numbered `key`, trouble first, and the event's time.

    `live`: nodes in view now, by id. One without any event was there already.
    """
    names = {node: (now.name, now.mesh) for node, now in live.items()}
    at: dict[str, tuple[str, float | None]] = {}
    gone: set[str] = set()
    moment: float | None = None
    later: list[EventRow] = []
    passed = False
    for event in events:
        if event.node_id:
            names[event.node_id] = (event.node or event.node_id, event.mesh)
        if passed:
            later.append(event)
            continue
        passed = event.key == key
        moment = event.at_ms
        if event.kind == "mesh.expired":
            at |= {node: ("", None) for node in at if names[node][1] == event.mesh}
        elif event.kind == "node.evicted" and event.node_id:
            at.pop(event.node_id, None)
            gone.add(event.node_id)
        elif event.node_id and event.to_state:
            at[event.node_id] = (event.to_state, event.at_ms)
            gone.discard(event.node_id)
    for event in later:
        node = event.node_id
        if node and node not in at and node not in gone:
            if event.text("reason") == THERE_BEFORE:
                at[node] = (event.to_state, None)
            elif event.kind == "node.joined" or event.kind == "node.ready":
                gone.add(node)
            elif event.to_state or event.kind == "node.evicted":
                came = event.text("from")
                at[node] = (came if came in RANK else "", None)
    for node, now in live.items():
        if node in gone:
            continue
        state, since = at.setdefault(node, ("", None))
        if now.began_ms is None or moment is None or now.began_ms + SLACK_MS > moment:
            continue
        if not state or (since is not None and since + SLACK_MS <= now.began_ms):
            at[node] = (
                now.state,
                now.began_ms,
            )  # no event has this change, because the agent restarted meanwhile
    found = [
        PastNode(
            node,
            *names[node],
            state,
            None if since is None or moment is None else max(0.0, moment - since),
        )
        for node, (state, since) in at.items()
    ]
    return sorted(found, key=lambda then: (RANK.get(then.state, len(RANK)), then.name, then.id)), moment


def state_counts(found: Iterable[PastNode], glyphs: Glyphs = UNICODE) -> Line:
    """Returns `●5 ◐1 –2`, healthy nodes first, unknown ones last."""
    held = [then.state for then in found]
    out: Line = []
    for state in (*reversed(STATES), ""):
        if count := held.count(state):
            out += [
                (f"{glyphs.state(state) if state else formatting.UNKNOWN}{count}", state or "soft"),
                (" ", "text"),
            ]
    return out[:-1]


def past_lines(
    found: Sequence[PastNode], moment: float | None, teller: str, cells: int, room: int, glyphs: Glyphs = UNICODE,
    loads: Mapping[str, PastLoad] = {}, standing: str = "",
) -> list[Line]:  # fmt: skip
    """Returns the fleet at that time in at most `room` lines: the source, the counts, and a line for each
    node.

    `loads`: recorded loads by node id. `standing`: a text about them.
    """
    caption = f" as of {formatting.date(moment, year=False)}, from events stored by {teller}"
    lines: list[Line] = [[(elide(caption, cells - 1, glyphs.ellipsis), "title")]]
    counts = state_counts(found, glyphs)
    left: Line = [(" ", "text"), *counts]
    lines.append(
        [*left, (f"  {elide(standing, max(0, cells - line_width(left) - 3), glyphs.ellipsis)}", "soft")]
    )
    widest = max((width(then.name) for then in found), default=0)
    columns = _columns(cells, widest)
    name_cells = min(widest, max(12, cells - FIXED_CELLS - sum(2 + wide for _, wide in columns)))
    if room > 5:
        head = f"   {pad('NODE', name_cells)}  {pad('STATE', 9)}  {'FOR':>4}"
        lines.append([(head + "".join(f"  {title:>{wide}}" for title, wide in columns), "head")])
    most = max(0, room - len(lines) - (len(found) > room - len(lines)))
    for then in found[:most]:
        sign = glyphs.state(then.state) if then.state else formatting.UNKNOWN
        load = loads.get(then.id) if then.state not in GONE_STATES else None
        figures = _figures(load)
        lines.append(
            [
                (f" {sign} ", then.state or "soft"),
                (pad(elide(then.name, name_cells, glyphs.ellipsis), name_cells), "name"),
                (f"  {pad(then.state or formatting.UNKNOWN, 9)}", then.state or "soft"),
                (f"  {formatting.age(then.state_age_ms):>4}", "text"),
                *((f"  {figures[title]:>{wide}}", "text" if load else "soft") for title, wide in columns),
            ]
        )
    if len(found) > most:
        lines.append([(f"   and {len(found) - most} more", "soft")])
    elif copied := replica_note(found, loads):
        lines += [[(f" {part}", "soft")] for part in wrap(copied, cells - 2)][: room - len(lines)]
    return lines


def replica_note(found: Iterable[PastNode], loads: Mapping[str, PastLoad]) -> str:
    """Returns a note about loads that were read from another node's replica; empty if all come from the nodes
    themselves."""
    recorded = [
        (then.name, load.holder)
        for then in found
        if then.state not in GONE_STATES and (load := loads.get(then.id)) and load.holder
    ]
    if not recorded:
        return ""
    holders = ", ".join(sorted({holder for _, holder in recorded}))
    chain = "its chain" if len(recorded) == 1 else "their chains"
    return f"from a copy of {chain} on {holders}: {', '.join(sorted(name for name, _ in recorded))}"


LOAD_COLUMNS = (("CPU", 4), ("MEM", 4), ("DISK", 4), ("DAEMONS", 7), ("AGE", 4))
"""Columns of a load, with running/total daemons, and the time from the record to the chosen moment."""
DROPPED_FIRST = ("DAEMONS", "DISK")
"""Columns to drop, in this order, before names are cut."""
FIXED_CELLS = 20
"""Width of a line without name and loads."""


def _columns(cells: int, name_cells: int) -> list[tuple[str, int]]:
    left = list(LOAD_COLUMNS)
    for title in DROPPED_FIRST:
        if FIXED_CELLS + name_cells + sum(2 + wide for _, wide in left) > cells:
            left = [column for column in left if column[0] != title]
    return left


def _figures(load: PastLoad | None) -> dict[str, str]:
    if load is None:
        return {title: formatting.UNKNOWN for title, _ in LOAD_COLUMNS}
    shares = {"CPU": load.cpu, "MEM": load.mem, "DISK": load.disk}
    running = formatting.UNKNOWN if load.running is None else load.running
    daemons = formatting.UNKNOWN if load.total is None else f"{running}/{load.total}"
    percentages = {title: formatting.load_share(title.lower(), value) for title, value in shares.items()}
    return {**percentages, "DAEMONS": daemons, "AGE": formatting.age(load.age_ms)}
