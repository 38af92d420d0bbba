"""Explains why a daemon runs on fewer nodes than the spec requires.

A `Plan` has only the placements. This module adds which matching nodes are unavailable, and why.
"""

from collections.abc import Iterable, Mapping

import msgspec

from agent.spec.placement import Plan, wanted_count
from agent.spec.secret_rights import may_use_secrets
from agent.spec.selector import read_selector
from agent.spec.spec_file import DaemonSpec, FleetSpec
from discovery.wording import some_names

MAX_NAMED = 3
"""Maximum number of nodes that one explanation names."""


class NodeAvailability(msgspec.Struct, frozen=True):
    """A current or former member of the mesh, with its availability for daemons."""

    id: int
    name: str
    kind: str
    tags: Mapping[str, str] = msgspec.field(default_factory=dict)
    obstacle: str = ""
    """The reason why the node can't run a daemon, such as `is dead` or `is cordoned`; empty if it can."""
    has_left: bool = False
    """True if the node has left the mesh. It then counts as missing only if no other node matches."""
    absent: bool = False
    """True if the node is dead or has left."""
    workstation: bool = False
    runs_no_programs: bool = False
    """True if the node's `max_role` or restriction forbids daemons. No daemon is then expected there."""
    is_read_only: bool = False
    planned: bool = False
    """True while the node is drained, in maintenance or being updated."""
    last_daemons: frozenset[str] | None = None
    """Daemons in the last report of an absent node; None if that isn't known here."""
    lacks_secrets: bool = False


class Unschedulable(msgspec.Struct, frozen=True):
    """A daemon that runs on fewer nodes than wanted."""

    daemon: str
    wanted: int
    placed: int
    obstacle: str
    absent: tuple[int, ...] = ()
    """Ids of the matching nodes that are dead or have left."""
    unavailable: tuple[int, ...] = ()
    """Ids of the matching nodes that can't run the daemon, such as dead or cordoned nodes."""
    planned: bool = False
    """True if a matching node is drained, in maintenance or being updated."""

    @property
    def reason(self) -> str:
        return f"{'no other node' if self.placed else 'no node'} can run it: {self.obstacle}"


def unschedulable(spec: FleetSpec, plan: Plan, nodes: Iterable[NodeAvailability]) -> list[Unschedulable]:
    """Returns the daemons that `plan` places on fewer nodes than required, each with the reason, in spec order."""
    view = list(nodes)
    resource_reasons = {shortfall.daemon: shortfall.reason for shortfall in plan.shortfalls}
    daemons = []
    for daemon in spec.daemon:
        placed = len(plan.placed.get(daemon.name, ()))
        matching = _expected_nodes(daemon, view, placed)
        wanted = wanted_count(daemon)
        if wanted is None:
            # The daemon should run on all matching nodes. Requiring at least one reports it even if no node matches.
            wanted = max(1, sum(not node.has_left and not node.runs_no_programs for node in matching))
        if placed >= wanted:
            continue

        # Report a lack of CPU or memory if the plan found one. Otherwise explain why nodes are unavailable.
        reason = resource_reasons.get(daemon.name) or _obstacle_text(daemon, matching, view)
        absent = tuple(node.id for node in matching if node.absent and not node.runs_no_programs)
        unavailable = tuple(node.id for node in _unavailable_nodes(matching))
        planned = any(node.planned and not node.runs_no_programs for node in matching)
        daemons.append(Unschedulable(daemon.name, wanted, placed, reason, absent, unavailable, planned))
    return daemons


def _expected_nodes(daemon: DaemonSpec, view: list[NodeAvailability], placed: int) -> list[NodeAvailability]:
    """Returns the nodes that match a daemon's selector, whether or not they are available.

    If the daemon manages an existing unit or container, nodes that aren't expected to have it are left out, unless that
    would leave none.
    """
    matching = []
    for node in filter(read_selector(daemon.on).matches, view):
        if not node.runs_no_programs and not may_use_secrets(daemon, node):
            node = msgspec.structs.replace(node, obstacle="may not hold its secrets", runs_no_programs=True)
        matching.append(node)
    if not daemon.adopts:
        return matching
    return [node for node in matching if _may_have_service(node, daemon, placed)] or matching


def _may_have_service(node: NodeAvailability, daemon: DaemonSpec, placed: int) -> bool:
    """Returns True if the systemd unit or container that `daemon` manages is assumed to exist on the node.

    For an absent node, its last report decides, if there is one. Otherwise the result is True, with one exception: an
    unavailable node, if the daemon has no `count` and is already `placed` elsewhere. Such a node may never have had the
    service, and a drained node that does have it reports the service itself.
    """
    if node.last_daemons is not None:
        return daemon.name in node.last_daemons
    return not node.obstacle or not placed or wanted_count(daemon) is not None


def daemons_missing_from(
    node: int, spec: FleetSpec, plan: Plan, nodes: Iterable[NodeAvailability]
) -> set[str]:
    """Returns the names of the daemons that lack an instance because `node` is dead or has left.

    A daemon is included if it should run on every matching node, or now runs on fewer nodes than required. A daemon
    that has failed over to another node isn't included.
    """
    view = list(nodes)
    lost = next((each for each in view if each.id == node), None)
    if lost is None or lost.runs_no_programs:
        return set()
    # Adopted units and containers are excluded here, because they may never have existed on the node.
    everywhere = {
        daemon.name
        for daemon in spec.daemon
        if daemon.all
        and not daemon.adopts
        and read_selector(daemon.on).matches(lost)
        and may_use_secrets(daemon, lost)
    }
    short_of_nodes = {each.daemon for each in unschedulable(spec, plan, view) if node in each.absent}
    return everywhere | short_of_nodes


def _unavailable_nodes(matching: Iterable[NodeAvailability]) -> list[NodeAvailability]:
    return sorted((node for node in matching if node.obstacle), key=lambda node: (node.has_left, node.name))


def _obstacle_text(daemon: DaemonSpec, matching: list[NodeAvailability], view: list[NodeAvailability]) -> str:
    """Returns a message that explains why too few of the `matching` nodes can run a daemon. `view` lists all nodes."""
    if unavailable := _unavailable_nodes(matching):
        return some_names((f"{node.name} {node.obstacle}" for node in unavailable), MAX_NAMED)
    on = f" {daemon.on}" if daemon.on else ""
    if matching:
        return f"only {len(matching)} match{on}"
    # The selector may match nothing only because workstations are excluded.
    as_servers = [msgspec.structs.replace(node, workstation=False) for node in view if node.workstation]
    names = sorted(node.name for node in as_servers if read_selector(daemon.on).matches(node))
    if names:
        return f"none matches{on}; specs exclude workstations; to use {names[0]}, write node={names[0]}"
    return f"none matches{on}"
