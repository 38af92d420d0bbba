"""The third stage of a host in `qd deploy`: the name and the settings of its node, and the nodes that it replaces."""

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from agent.protocol.settings.options import DEFAULT_KIND
from tui.deploy.hosts.inspected_host import InspectedHost
lazy from tui.deploy.mesh.membership import MeshMembership
lazy from tui.deploy.plan.node_names import KnownNode, former_name, known_nodes, node_name, remembered_nodes

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Settings:
    mesh: str
    name: str
    kind: str
    tags: Mapping[str, str] = field(default_factory=dict)
    max_role: str | None = None
    """Highest role that the agent accepts, or None to keep the current value. Written to the host's config.toml,
    where the host's admin would look for it."""
    bind: str | None = None
    """Address, network or interface that the agent listens on, for config.toml. None keeps the current value."""
    metrics: str | None = None
    """Listen address for metrics, for config.toml. None keeps the current value; an empty string removes the setting."""
    read_only: bool | None = None
    """True for a read-only agent, False for one that runs as root, and None to keep the host's mode."""

    def arguments(self) -> list[str]:
        tags = [word for key, value in self.tags.items() for word in ("--tag", f"{key}={value}")]
        return ["--mesh", self.mesh, "--kind", self.kind, "--name", self.name, *tags]


@dataclass(frozen=True)
class TagChange:
    """The tags to add (--tag) and the tag keys to remove (--untag)."""

    add: Mapping[str, str]
    remove: Collection[str]

    def applied(self, before: Mapping[str, str]) -> dict[str, str]:
        return {key: value for key, value in {**before, **self.add}.items() if key not in self.remove}


@dataclass(frozen=True)
class NamedHost:
    """A host that is eligible for deployment, with the name and settings chosen for its node."""

    host: InspectedHost
    settings: Settings
    tags: TagChange
    former: Sequence[KnownNode]
    """Earlier nodes of the same name that this host replaces, because they are down or have lost their state."""
    new_name: str | None = field(default=None, kw_only=True)
    """The name that a deployed host gets once it runs as planned under its present name."""


async def choose_settings(
    inspected: Sequence[InspectedHost], membership: MeshMembership, options: dict[str, Any]
) -> list[NamedHost]:
    """Chooses each host's node name and settings. Marks the hosts that can't join as failed, and omits them."""
    nodes = known_nodes(await membership.rows())
    hosts = _eligible_hosts(inspected, membership.mesh)
    connected = {host.name: (host.facts["hostname"], host.facts["address"]) for host in hosts}
    nodes += remembered_nodes(membership.stored_hosts(with_removed=True), nodes, connected)
    away = {node.name for node in nodes if node.away}
    taken = {node.name for node in nodes if not node.away}
    # A host owns the name in its deployment record even while its agent is stopped.
    records = [record for host in hosts for record in (host.record, *host.other_records()) if record]
    taken |= {record["name"] for record in records if record["mesh"] == membership.mesh}
    # Reserve first, so that a new host can't take the former name of a host later in the list.
    reserved = _reserve_names(hosts, nodes, taken, options["name"])
    named = []
    for host in hosts:
        name = reserved.get(host.task.to) or options["name"] or node_name(host.hostname, taken, away)
        new_name = options["name"] if options["name"] != name else None
        if new_name in away:
            host.task.fail(f"{new_name}: a host that is down has that name; first run `qd forget {new_name}`")
        elif new_name in taken or (host.task.to not in reserved and name in taken):
            host.task.fail(
                f"{new_name or name}: another node of {membership.mesh} has that name; choose another one with --name"
            )
        elif _name_has_moved(host, name, nodes):
            host.task.fail(
                f"was node {name}, which runs on another host now; remove what is left with `qd undeploy {host.task.to}`, "
                "and deploy it again"
            )
        else:
            taken.add(name)
            replaced = _replaced_nodes(host, name, nodes)
            logger.debug("%s: node name %s, replaces %d nodes", host.name, name, len(replaced))
            named.append(_build_named_host(host, membership.mesh, name, replaced, options))
    return named


def _reserve_names(
    hosts: Sequence[InspectedHost], nodes: Sequence[KnownNode], taken: set[str], requested: str | None
) -> dict[str, str]:
    """Returns each host's installed, requested or former node name, by ssh destination. Adds new names to `taken`."""
    reserved = {}
    for host in hosts:
        name = requested or former_name(nodes, host.facts["hostname"], host.facts["address"])
        if host.record:
            reserved[host.task.to] = host.record["name"]
        elif name and name not in taken:
            reserved[host.task.to] = name
            taken.add(name)
    return reserved


def _name_has_moved(host: InspectedHost, name: str, nodes: Sequence[KnownNode]) -> bool:
    """Returns True if the host has lost its keys and state, and a different live node now has its name."""
    if not host.installed["blank"]:
        return False
    return any(node.name == name and not node.away and node.id != host.node for node in nodes)


def _replaced_nodes(host: InspectedHost, name: str, nodes: Sequence[KnownNode]) -> list[KnownNode]:
    """Returns the nodes called `name` that are down, or that ran on this host before it lost its keys and state."""
    has_lost_state = host.installed["blank"]
    same_name = [node for node in nodes if node.name == name]
    return [node for node in same_name if node.away or (has_lost_state and node.id == host.node)]


def _eligible_hosts(inspected: Sequence[InspectedHost], mesh: str) -> list[InspectedHost]:
    """Returns the hosts that can join the mesh, and marks all other hosts as failed."""
    places: dict[tuple[str, str], InspectedHost] = {}
    eligible = []
    for host in inspected:
        first = places.setdefault((host.facts["id"], host.place.code), host)
        if first is not host:
            host.task.fail(f"is the same host as {first.task.to}; specify only one of them")
        elif reason := obstacle(host, mesh):
            host.task.fail(reason)
        elif host.ends_with_login and host.is_new:
            host.task.fail(_linger_error(host))
        else:
            eligible.append(host)
    return eligible


def _linger_error(host: InspectedHost) -> str:
    user = host.facts["user"]
    ends = f"an agent of user {user} would stop at logout"
    linger = f"`loginctl enable-linger {user}` there as root"
    if host.sudo_obstacle:
        return f"{ends}, and {host.sudo_obstacle}. To keep a user's agent, run {linger}"
    return f"{ends}; run {linger}, or omit --user-service"


def _build_named_host(
    host: InspectedHost, mesh: str, name: str, replaced: Sequence[KnownNode], options: dict[str, Any]
) -> NamedHost:
    """Builds a host's settings. Precedence: command line, the host's earlier deployment, the node being replaced."""
    record = host.record or {}
    # Only a blank host, which has no keys or data of any mesh, inherits from the node that it replaces.
    predecessor = replaced[0] if replaced and host.installed["blank"] else None
    tags, change = _tags_and_change(host, predecessor, options)
    inherited_kind = predecessor.kind if predecessor else None
    kind = options["kind"] or record.get("kind") or inherited_kind or DEFAULT_KIND
    inherited_role = predecessor.max_role if predecessor and predecessor.max_role != "admin" else None
    max_role = options["max_role"] or inherited_role
    read_only = options.get("read_only")
    if read_only is None and predecessor and predecessor.read_only:
        read_only = True
    settings = Settings(mesh, name, kind, tags, max_role, options["bind"], options["metrics"], read_only)
    host.task.row["node"] = name
    new_name = options["name"] if options["name"] != name else None
    return NamedHost(host, settings, change, replaced, new_name=new_name)


def _tags_and_change(
    host: InspectedHost, predecessor: KnownNode | None, options: dict[str, Any]
) -> tuple[dict[str, str], TagChange]:
    """Returns the tags for the host's settings, and the requested tag change including any inherited tags."""
    record = host.record or {}
    inherited: Mapping[str, str] = predecessor.tags if predecessor else {}
    change = TagChange({**inherited, **options["tag"]}, options["untag"])
    tags = record.get("tags") or {}
    if host.is_new:  # A running node is retagged later, as by `qd tag`, which avoids a restart.
        tags = change.applied({} if predecessor else tags)
    return tags, change


def obstacle(host: InspectedHost, mesh: str) -> str:
    """Returns why the host can't join the mesh because of what is installed there; else an empty string."""
    if host.installed["foreign"]:
        return "its quarterdeck.service was not written by qd deploy; remove it there first"
    others = [other for other in host.installed["meshes"] if other != mesh]
    if others:
        return f"is already in mesh {', '.join(others)}; remove it first with `qd undeploy {host.task.to}`"
    return ""


async def forget_former(named: NamedHost, membership: MeshMembership, node: str) -> None:
    """Removes from the mesh the earlier nodes that a newly deployed node replaces. `node` is the new node's id."""
    task = named.host.task
    for former in named.former:
        if former.id == node:
            continue
        if former.is_remembered:
            # No request is needed: peers drop a node when they see a newer node with its name and hostname.
            task.report(
                f"replaced the former {former.name}, with the kind and tags that this machine last saw"
            )
        elif reason := await membership.forget(former.id):
            task.report(
                f"the former {former.name} is still listed as away: {reason}; run `qd forget {former.id}` later"
            )
        else:
            task.report(f"replaced the former {former.name}, which is forgotten")
