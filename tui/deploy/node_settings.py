"""The name and the settings that `qd deploy` gives each node, and the nodes that it replaces."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from tui.deploy.host_task import HostTask

if TYPE_CHECKING:
    from tui.deploy.deploy_host import DeployHost
    from tui.deploy.membership import MeshMembership
    from tui.deploy.node_names import KnownNode

KIND = "compute"


async def choose_settings(
    there: Sequence[HostTask], membership: MeshMembership, given: dict[str, Any]
) -> None:
    """Decides the settings of each node. A host keeps its earlier settings unless new ones were typed."""
    from tui.deploy.node_names import former_name, known_nodes, node_name, remembered_nodes

    nodes = known_nodes(await membership.rows())
    hosts = _able_hosts(there, membership.mesh, given["name"])
    met = {host.name: (host.facts["hostname"], host.facts["address"]) for _, host in hosts}
    nodes += remembered_nodes(membership.stored_hosts(), nodes, met)
    away = {node.name for node in nodes if node.away}
    taken = {node.name for node in nodes if not node.away}
    # also while its agent is stopped, a name belongs to the host that has it on record
    records = [record for _, host in hosts for record in (host.record, *host.other_records()) if record]
    taken |= {record["name"] for record in records if record["mesh"] == membership.mesh}
    names: dict[str, str] = {}
    for work, host in hosts:
        name = given["name"] or former_name(nodes, host.facts["hostname"], host.facts["address"])
        if host.record:
            names[work.to] = host.record["name"]
        elif name and name not in taken:
            names[work.to] = name
            taken.add(name)
    for work, host in hosts:
        name = names.get(work.to) or given["name"] or node_name(host.hostname, taken, away)
        namesakes = [node for node in nodes if node.name == name]
        if work.to not in names and name in taken:
            work.fail(
                f"{name}: another node of {membership.mesh} has that name; choose another one with --name"
            )
        elif host.stand["blank"] and any(not node.away and node.id != host.node for node in namesakes):
            work.fail(
                f"was node {name}, which runs on another host now; remove what is left with `qd undeploy {work.to}`, "
                "and deploy it again"
            )
        else:
            taken.add(name)
            work.former = [
                node for node in namesakes if node.away or (host.stand["blank"] and node.id == host.node)
            ]
            _settle(work, host, membership.mesh, name, given)


def _able_hosts(there: Sequence[HostTask], mesh: str, name: str | None) -> list[tuple[HostTask, DeployHost]]:
    """Returns the hosts that can get a node of the mesh. The others have failed."""
    places: dict[tuple[str, str], HostTask] = {}
    able = []
    for work in there:
        host = work.host
        assert host is not None
        first = places.setdefault((host.facts["id"], host.place.code), work)
        if first is not work:
            work.fail(f"is the same host as {first.to}; name only one of them")
        elif why := obstacle(work, mesh):
            work.fail(why)
        elif name and host.record and host.record["name"] != name:
            work.fail(
                f"is node {host.record['name']} already, and a node can't be renamed; remove it first with "
                f"`qd undeploy {work.to}`"
            )
        elif host.ends_with_login and host.is_new:
            work.fail(_would_end(host))
        else:
            able.append((work, host))
    return able


def _would_end(host: DeployHost) -> str:
    user = host.facts["user"]
    ends = f"an agent of user {user} would end with the login"
    linger = f"`loginctl enable-linger {user}` there as root"
    if host.sudo_obstacle:
        return f"{ends}, and {host.sudo_obstacle}. To keep a user's agent, run {linger}"
    return f"{ends}; run {linger}, or leave out --user-service"


def _settle(work: HostTask, host: DeployHost, mesh: str, name: str, given: dict[str, Any]) -> None:
    """Sets the host's settings: the typed ones, else its own, else those of the node that it replaces."""
    from tui.deploy.deploy_host import Settings

    record = host.record or {}
    former: KnownNode | None = work.former[0] if work.former and host.stand["blank"] else None
    inherited: Mapping[str, str] = former.tags if former else {}
    work.add, work.remove = {**inherited, **given["tag"]}, given["untag"]
    tags = record.get("tags") or {}
    if host.is_new:  # of a running node they change without a restart, by `qd tag`
        tags = work.tags({} if former else tags)
    kind = given["kind"] or record.get("kind") or (former and former.kind) or KIND
    max_role = given["max_role"] or (former.max_role if former and former.max_role != "admin" else None)
    work.settings = Settings(mesh, name, kind, tags, max_role, given["bind"], given["metrics"])
    work.row["node"] = name


def obstacle(work: HostTask, mesh: str) -> str:
    """Returns why the host can't join the mesh because of what is installed there; else an empty string."""
    assert work.host is not None
    if work.host.stand["foreign"]:
        return "its quarterdeck.service was not written by qd deploy; remove it there first"
    others = [other for other in work.host.stand["meshes"] if other != mesh]
    if others:
        return f"is in mesh {', '.join(others)} already; remove it first with `qd undeploy {work.to}`"
    return ""


async def forget_former(work: HostTask, membership: MeshMembership, node: str) -> None:
    """Has the mesh forget the nodes whose name the running `node` has taken."""
    for former in work.former:
        if former.id == node:
            continue
        if former.is_remembered:  # the others drop a node when they meet a newer one of its name and hostname
            work.tell(
                f"has taken the place of the former {former.name}, with the kind and tags that this machine last saw"
            )
        elif why := await membership.forget(former.id):
            work.tell(
                f"the former {former.name} is still listed as away: {why}; run `qd forget {former.id}` later"
            )
        else:
            work.tell(f"has taken the place of the former {former.name}, which is forgotten")
