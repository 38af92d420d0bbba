"""Daemons of the spec that too few nodes can run, with the reason: the nodes that match, and why each of them can't.

A plan has only the placements. An operator who waits for a daemon needs to know which host to look at.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from agent.spec.placement import Plan, wanted_count
from agent.spec.selector import Selector, read_selector
from agent.spec.spec_file import DaemonSpec, FleetSpec
from discovery.wording import some_names

MAX_NAMED = 3
"""Maximum of nodes named in a reason."""


class KnownNode(msgspec.Struct, frozen=True):
    """A node that is or was in view. `bar`: the reason why it can't take a daemon (`is dead`, `is cordoned`), or empty.
    `gone`: it left the mesh; it counts as missing only if no other node matches. `absent`: it is dead, or has left."""

    id: int
    name: str
    kind: str
    tags: Mapping[str, str] = msgspec.field(default_factory=dict)
    bar: str = ""
    gone: bool = False
    absent: bool = False
    workstation: bool = False
    limited: bool = False
    """True if its `max_role` or restriction lets no daemon run there, so no daemon is missing because of it."""
    planned: bool = False
    """True while it is drained, in maintenance or being updated."""
    had: frozenset[str] | None = None
    """Daemons in the last report of an absent node; None if that isn't known here."""


class Unschedulable(msgspec.Struct, frozen=True):
    """A daemon that runs on fewer nodes than wanted."""

    daemon: str
    wanted: int
    placed: int
    obstacle: str
    absent: tuple[int, ...] = ()
    """Ids of the matching nodes that are dead or have left."""
    barred: tuple[int, ...] = ()
    """Ids of the nodes that the reason names."""
    planned: bool = False
    """True if a node that could run it is in planned work."""

    @property
    def reason(self) -> str:
        return f"{'no other node' if self.placed else 'no node'} can run it: {self.obstacle}"


def unschedulable(spec: FleetSpec, plan: Plan, known: Iterable[KnownNode]) -> list[Unschedulable]:
    """Returns the daemons with too few nodes in this plan, in the order of the spec."""
    view = list(known)
    room = {shortfall.daemon: shortfall.reason for shortfall in plan.shortfalls}
    found = []
    for daemon in spec.daemon:
        selector = read_selector(daemon.on)
        matching = [node for node in view if selector.matches(node)]
        placed = len(plan.placed.get(daemon.name, ()))
        wanted = wanted_count(daemon)
        if daemon.adopts and (concerned := [n for n in matching if _may_have(n, daemon, placed)]):
            matching = concerned
        if wanted is None:
            wanted = max(1, sum(not node.gone and not node.limited for node in matching))
        if placed < wanted:
            why = room.get(daemon.name) or _reason(daemon, matching) + _left_out(selector, matching, view)
            absent = tuple(node.id for node in matching if node.absent and not node.limited)
            barred = tuple(node.id for node in _barred(matching))
            planned = any(node.planned for node in matching)
            found.append(Unschedulable(daemon.name, wanted, placed, why, absent, barred, planned))
    return found


def _may_have(node: KnownNode, daemon: DaemonSpec, placed: int) -> bool:
    """Returns False for a node that isn't missed for an adopted unit or container, because it may never have had it. A
    drained node that has it lists it itself."""
    if node.had is not None:
        return daemon.name in node.had
    return not node.bar or not placed or wanted_count(daemon) is not None


def belonging_to(node: int, spec: FleetSpec, plan: Plan, known: Iterable[KnownNode]) -> set[str]:
    """Returns the names of the daemons that belong on a node that is gone: those that run on all nodes that match, and
    those that have too few nodes without it. Daemons that other nodes have taken over are left out."""
    view = list(known)
    lost = next((each for each in view if each.id == node), None)
    if lost is None or lost.limited:
        return set()
    # whether it had the unit or container that a daemon adopts is not known here
    everywhere = {
        daemon.name
        for daemon in spec.daemon
        if daemon.all and not daemon.adopts and read_selector(daemon.on).matches(lost)
    }
    return everywhere | {lack.daemon for lack in unschedulable(spec, plan, view) if node in lack.absent}


def _left_out(selector: Selector, matching: list[KnownNode], view: list[KnownNode]) -> str:
    """Says which workstations would match if they were servers, where nothing else matches."""
    others = [msgspec.structs.replace(node, workstation=False) for node in view if node.workstation]
    names = sorted(node.name for node in others if selector.matches(node))
    if matching or not names:
        return ""
    return f"; specs exclude workstations; to use {names[0]}, write node={names[0]}"


def _barred(matching: Iterable[KnownNode]) -> list[KnownNode]:
    return sorted((node for node in matching if node.bar), key=lambda node: (node.gone, node.name))


def _reason(daemon: DaemonSpec, matching: list[KnownNode]) -> str:
    barred = _barred(matching)
    if not barred:
        on = f" {daemon.on}" if daemon.on else ""
        return f"only {len(matching)} match{on}" if matching else f"none matches{on}"
    return some_names((f"{node.name} {node.bar}" for node in barred), MAX_NAMED)
