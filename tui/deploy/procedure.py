"""The procedure of `qd deploy`: what is planned for each host, and the steps that install or upgrade it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import psutil

from agent.process.home import Home
from discovery.errors import QuarterdeckError
from tui.deploy.host_task import HostTask
from tui.deploy.node_settings import forget_former, obstacle
from tui.exit_codes import USAGE, Fail
from tui.keys.known_hosts import KnownHosts, is_up
from tui.ops.scope import Scope, say

if TYPE_CHECKING:
    from tui.client.client import Client
    from tui.deploy.host_facts import NodeRow
    from tui.deploy.membership import MeshMembership

ENDS_WITHIN_S = 60.0
"""Time for an agent to end, with the programs that it runs."""


async def install(scope: Scope, there: Sequence[HostTask], membership: MeshMembership) -> None:
    """Starts all new nodes at the same time, and upgrades the others one by one."""

    new = [work for work in there if is_new(work)]
    old = [work for work in there if not is_new(work)]
    await mark_own_node(scope.home, membership.mesh)
    await membership.prepare(has_members=any(work.host and work.host.stand["meshes"] for work in there))
    if (client := await membership.find()) is not None:  # the node that answers us goes last
        old.sort(key=lambda work: work.host is not None and work.host.node == client.id)
    if new:  # before an upgrade restarts that node; an error fails each new host at its step
        with suppress(QuarterdeckError):
            await membership.admission()
    begun = [asyncio.create_task(work.guarded(_prepare(work, membership))) for work in there]
    try:
        await asyncio.gather(
            *(_begin(work, membership, begun[there.index(work)]) for work in new),
            _one_by_one(old, membership, [begun[there.index(work)] for work in old]),
        )
    finally:
        for task in begun:
            task.cancel()


def target_mesh(scope: Scope, there: Sequence[HostTask]) -> str:
    """Returns the target mesh: the named one, the one of the hosts, or the only one of this home."""
    recorded = {str(work.host.record["mesh"]) for work in there if work.host and work.host.record}
    for known in ([scope.mesh] if scope.mesh else [], sorted(recorded), scope.home.meshes()):
        if len(known) == 1:
            return str(known[0])
    raise Fail(USAGE, "deploy: no mesh given; name it with --mesh, and it is created if it doesn't exist")


def is_new(work: HostTask) -> bool:
    return work.host is None or work.host.is_new


def plan_text(work: HostTask) -> str:
    host, settings = work.host, work.settings
    assert host is not None and settings is not None
    what = f"{host.facts['os']}, {host.machine}"
    if not is_new(work):
        same = work.bundle is not None and host.stand["version"] == work.bundle.version
        verb = "repaired" if same and (copy_text(work) or not host.stand["row"]) else "upgraded"
        return f"{what}: node {settings.name} has version {host.number} and will be {verb}"
    whose = f"a service of user {host.facts['user']}" if host.place.user else "a system service"
    if host.sudo_obstacle:
        whose += f", because {host.sudo_obstacle}"
    kind = "" if settings.kind == "compute" else f", of kind {settings.kind}"
    plan = f"{what}: will become node {settings.name} of {settings.mesh}{kind}, as {whose}"
    if work.former and host.stand["blank"]:
        plan += f". It takes the place of the former {settings.name}, with its kind and tags"
    others = ", and ".join(host.other_nodes())
    return f"{plan}. It will be one more node beside {others}" if others else plan


def copy_text(work: HostTask) -> str:
    """Returns what is copied to the host, and how much that is."""
    assert work.host is not None and work.bundle is not None
    missing = work.host.missing(work.bundle)
    if not missing:
        return ""
    size = sum(size for _, size in missing)
    return f"; gets {' and '.join(name for name, _ in missing)} ({size / 1e6:.0f} MB)"


def preview(work: HostTask) -> None:
    new = work.bundle
    assert work.host is not None and work.settings is not None and new is not None
    plan = f"{plan_text(work)}{copy_text(work)}"
    if work.host.has(new, work.settings) and (row := work.host.stand["row"]):
        tags = row["tags"]
        plan = "nothing to do" if work.tags(tags) == tags else "will get other tags"
    work.row |= {"dry_run": True, "plan": plan, "next_version": new.number}
    work.tell(plan)


async def _prepare(work: HostTask, membership: MeshMembership) -> None:
    """Does everything that doesn't affect what runs on the host."""
    host, new = work.host, work.bundle
    assert host is not None and work.settings is not None and new is not None
    if host.has(new, work.settings) and (row := host.stand["row"]):
        work.tell(f"has version {new.number} already")
        repaired = await _repair_keys(work, membership)
        if await _meet(work, membership, row):
            work.step = "self-test"
            await host.self_test()
            work.end("done" if repaired else "unchanged", version=new.number, build=row["build"])
        return
    work.step = "copy"
    if host.stand["version"] == new.version and host.stand["damaged"]:
        work.tell(f"its copy of version {new.number} is damaged: {host.stand['damaged']}")
    if load := copy_text(work):
        work.tell(load.removeprefix("; "))
    await host.bring_python()
    if why := obstacle(work, membership.mesh):  # without a Python there, not everything was known before
        work.fail(why)
        return
    await host.put(new)
    if work.settings.bind is not None:
        await host.check_bind(new, work.settings.bind)
    if not is_new(work) or membership.mesh in host.stand["meshes"]:  # also one whose record is lost
        await _repair_keys(work, membership)


async def _repair_keys(work: HostTask, membership: MeshMembership) -> bool:
    """Has a host join again whose keys of the mesh are damaged. Returns True if there were any."""
    from tui.deploy.ssh_login import HostError

    host, new, mesh = work.host, work.bundle, membership.mesh
    assert host is not None and work.settings is not None and new is not None
    if not (damaged := await host.damaged_keys(new, mesh)):
        return False
    work.step = "join"
    what = f"{', '.join(damaged)}: missing or damaged"
    if not await membership.has_host(work.settings.name):  # this may be another mesh of the same name
        raise HostError(
            f"{what}, and no node of {mesh} that answers knows this host; run `qd undeploy {work.to}`, which deletes "
            "its state, and deploy it again"
        )
    work.tell(f"{what}; joining {mesh} again")
    await host.join(new, mesh, await membership.admission(), damaged)
    return True


async def _meet(work: HostTask, membership: MeshMembership, row: NodeRow, daemons: int = 0) -> bool:
    """Returns True once the mesh sees the running node, with that many daemons. Else the host has failed."""
    work.step = "meet"
    assert work.host is not None and work.settings is not None
    work.agent, work.port = row, int(str(row["addr"]).rpartition(":")[2])
    known = await membership.add_running(work.to, work.host, work.settings.name, work.settings.kind, row)
    await membership.remember(known)
    if await membership.sees(known, daemons):
        await forget_former(work, membership, known.id)
        return True
    why = f"no other node of {membership.mesh} can reach it; open port {work.port}, TCP and UDP"
    if (bind := work.settings.bind or work.host.stand["bind"]) not in (None, "::"):
        why += f", and check that the other hosts reach it in {bind}"
    work.fail(f"its agent runs, but {membership.failure or why}")
    return False


async def _begin(work: HostTask, membership: MeshMembership, ready: Awaitable[None]) -> None:
    """Starts a node for the first time."""
    await ready
    if work.row["result"] is None:
        await work.guarded(_begin_it(work, membership))


async def _begin_it(work: HostTask, membership: MeshMembership) -> None:
    host, new = work.host, work.bundle
    assert host is not None and new is not None
    if membership.mesh not in host.stand["meshes"]:
        work.step = "join"
        work.tell(f"joining {membership.mesh}")
        await host.join(new, membership.mesh, await membership.admission())
    await _run(work, membership)


async def _one_by_one(
    works: Sequence[HostTask],
    membership: MeshMembership,
    ready: Sequence[Awaitable[None]],
) -> None:
    """Upgrades running nodes one after the other: the next host follows when the last one is healthy. Stops at the
    first failure."""
    failed: HostTask | None = None
    for work, prepared in zip(works, ready, strict=True):
        await prepared
        if work.row["result"] is not None:
            failed = failed or (work if work.status else None)
            continue
        assert work.host is not None
        work.step = "upgrade"
        if failed is not None:
            work.fail(
                f"not tried, because {failed.row['host']} failed; version {work.host.number} still runs"
            )
            continue
        await work.guarded(_run(work, membership))
        failed = work if work.status else None


async def _run(work: HostTask, membership: MeshMembership) -> None:
    host, new = work.host, work.bundle
    assert host is not None and work.settings is not None and new is not None
    work.step = "start" if is_new(work) else "upgrade"
    before = None if host.node is None or host.is_new else await membership.row(host.node)
    if host.original is not None and (other := await membership.row(host.original)) and is_up(other):
        work.fail(
            f"is a copy of {other['name']}, which runs at {other['addr']} with the same key; give it a new key there "
            f"with `qd rekey {work.settings.name}`, or remove it with `qd undeploy {work.to}`"
        )
        return
    row = await host.run(new, work.settings)
    work.row |= {"version": new.number, "build": row["build"]}
    daemons = int(((before or {}).get("daemons") or {}).get("running") or 0)
    if row.get("max_role") not in (None, "admin"):
        daemons = 0
    if not await _meet(work, membership, row, daemons):
        return
    if is_new(work):  # an upgrade has passed it on the host, which goes back by itself
        work.step = "self-test"
        await host.self_test()
    work.end("done")
    limit = "" if row.get("max_role") in (None, "admin") else f", with max_role {row['max_role']}"
    work.tell(f"alive in {membership.mesh} as {work.settings.name}, version {new.number}{limit}")


async def change_tags(scope: Scope, work: HostTask, membership: MeshMembership) -> None:
    """Gives a running node the tags that were typed, as `qd tag` does."""
    if work.tags(work.agent["tags"]) == work.agent["tags"]:
        return
    work.step = "tag"
    await tag_node(scope, await membership.client(), str(work.agent["id"]), work.add, work.remove)
    work.end("done")
    work.tell("has other tags now")


async def tag_node(
    scope: Scope, client: Client, node: str, add: Mapping[str, str], remove: Collection[str]
) -> None:
    """Changes the tags of the node with that id. Raises QuarterdeckError if that fails."""
    from tui.ops.sender import OpSender

    fields = {"add": dict(add), "remove": list(remove)}
    result = await OpSender(client, await scope.signer()).act("tag", node, fields)
    if result["result"] != "done":
        raise QuarterdeckError(str(result["reason"] or result["result"]))
    KnownHosts(scope.home).retag(node, add, remove)


async def mark_own_node(home: Home, mesh: str) -> None:
    """Starts the node again that `qd deploy` of 0.2.0 started on this machine: as a workstation."""
    from agent.process.home.spawn import SpawnRegistry
    from tui.client.spawner import slot_in_home, start, wait_until_ready

    for entry in SpawnRegistry(home).entries():
        if (entry.mesh, entry.kind, entry.workstation) != (mesh, "gateway", None):
            continue
        slot = slot_in_home(home, entry.mesh, entry.kind, entry.id)
        if slot is None or slot.name is not None:  # `qd deploy` gave no name
            continue
        process = psutil.Process(entry.pid)
        process.terminate()
        await asyncio.to_thread(process.wait, ENDS_WITHIN_S)
        found = await wait_until_ready(start(home, mesh, "gateway", seat=slot, workstation=True))
        say(
            f"{found['name']}: is marked as your own machine now; filters and specs leave it out unless they name it"
        )
