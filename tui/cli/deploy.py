"""`qd deploy`: adds hosts to a mesh, or upgrades them, over the operator's own ssh."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Any

import click

from discovery.errors import QuarterdeckError
from discovery.wording import some_names
from tui.cli.common import Scope, must_confirm, run, say, scoped
from tui.cli.deploy_settings import KIND, choose_settings, forget_former, obstacle
from tui.cli.host_tasks import (
    HostTask,
    add_running_hosts,
    host_tasks,
    hosts_argument,
    inspect_hosts,
    print_results,
)
from tui.cli.tag import tag_node, typed_tags
from tui.exit_codes import FAILED, USAGE, Fail

if TYPE_CHECKING:
    from tui.cli.deploy_mesh import MeshMembership
    from tui.deploy.host_facts import NodeRow
    from tui.deploy.packages import Bundle


@click.command()
@hosts_argument
@click.option(
    "--kind",
    metavar="KIND",
    help=f"What the new nodes are for: {KIND}, gateway (is asked first to relay connections), or a word of your own. "
    f"Default: {KIND}.",
)
@click.option("--name", metavar="NAME", help="Name of the node, for one HOST. Default: its hostname.")
@click.option(
    "--tag",
    "tags",
    metavar="KEY=VALUE",
    multiple=True,
    help="Label of the nodes, such as rack=3. Filters can select nodes by it. Other tags of the nodes stay. Can be given "
    "several times.",
)
@click.option(
    "--untag", metavar="KEY", multiple=True, help="Remove the tag with this key. Can be given several times."
)
@click.option(
    "--max-role",
    metavar="ROLE",
    help="The most that anybody may do to these hosts through the mesh: observe, operate or admin. Default: what a host "
    "has; admin for a new one.",
)
@click.option(
    "--bind",
    metavar="INTERFACE|NETWORK",
    help="Keep the agents on this interface or network, such as tailscale0 or 100.64.0.0/10: they listen and talk to other "
    "nodes only there. `::` undoes that. Default: what a host has; all addresses for a new one.",
)
@click.option(
    "--metrics",
    metavar="[HOST:]PORT",
    help="Serve a status page and metrics for Prometheus on this port of the hosts, without a login. Without HOST only "
    "the host itself can read them; 0.0.0.0:9420 is for all who reach it. `off` undoes that. Default: what a host "
    "has.",
)
@click.option(
    "--python",
    envvar="QD_DEPLOY_PYTHON",
    metavar="bundled|system|PATH",
    help="The Python that the agents run on. bundled: their own, which upgrades of the host don't change. system: that of "
    "the host. PATH: a folder or .tar.gz with python/bin/python3. Default: bundled for new hosts, and where the host's is "
    "missing or too old.",
)
@scoped(
    *("ssh_option", "sudo_password_file", "user_service", "wheels", "dry_run", "yes"),
    reach=("home", "mesh", "operator_key", "json"),
    mesh="Mesh that HOSTs join. It is created if it doesn't exist. Default: the only mesh that you have.",
)
def deploy(
    scope: Scope,
    hosts: tuple[str, ...],
    kind: str | None,
    name: str | None,
    tags: tuple[str, ...],
    untag: tuple[str, ...],
    max_role: str | None,
    bind: str | None,
    metrics: str | None,
    python: str | None,
) -> int:
    """Add HOSTs to a mesh over your own ssh, or upgrade them to the version that is installed here.

    Log in as root or as a user with sudo, whose password is asked once and stored nowhere.

    A host needs sshd and systemd, but no Python and no internet access. Port 7420, TCP and UDP, has to be open between
    the hosts.

    Hosts that run already are upgraded one by one. At the end each agent has to start a harmless program. A host
    where the new version fails this self-test, or doesn't start within 30 s, goes back to the old one.

    \b
    Example:
      qd deploy root@web-1 root@db-1 --mesh lab
    """
    given = {
        **_typed_options(kind=kind, name=name, max_role=max_role, bind=bind),
        "metrics": _typed_metrics(metrics),
        "tag": typed_tags(tags, untag),
        "untag": untag,
    }
    return run(_deploy(scope, hosts, given, python))


def _typed_options(**given: Any) -> dict[str, Any]:
    """Returns the typed options, checked as the agent checks them. QD_KIND and config.toml don't count, as they belong
    to this host."""
    from agent.core.settings.config import resolve
    from agent.core.settings.options import AGENT_OPTIONS

    options = [option for option in AGENT_OPTIONS if option.name in given]
    values = resolve(options, given, None, {})
    return {key: values[key] if given[key] else None for key in given}


def _typed_metrics(text: str | None) -> str | None:
    """Returns the setting as it is written on the hosts. An empty text removes it."""
    from discovery.member import addr_text

    if text in (None, "off"):
        return text and ""
    addr = _typed_options(metrics=text)["metrics"]
    if addr is None or addr[1] == 0:
        raise Fail(USAGE, "deploy: --metrics needs a port from 1 to 65535; write it as 9420 or 0.0.0.0:9420")
    return addr_text(addr)


# --- deploy


async def _deploy(scope: Scope, hosts: Sequence[str], given: dict[str, Any], python: str | None) -> int:
    from tui.cli.contacts import say_alert_gap
    from tui.cli.deploy_console_key import ConsoleKeys
    from tui.cli.deploy_mesh import MeshMembership
    from tui.cli.workstation_offer import offer_to_end
    from tui.deploy.packages import bundle_for
    from tui.deploy.python_choice import PythonChooser

    works = host_tasks(hosts)
    if given["name"] and len(works) > 1:
        raise Fail(USAGE, "deploy: --name works for one host only; without it each node gets its hostname")
    wheels = scope.more["wheels"]
    if wheels is not None and not wheels.is_dir():
        raise Fail(USAGE, f"--wheels {wheels}: not a folder; name one that has wheels (*.whl)")
    async with AsyncExitStack() as stack:
        await inspect_hosts(scope, works, stack)
        there = [work for work in works if work.host is not None]
        if not there:
            return print_results(scope, works)
        membership = MeshMembership(scope, _mesh(scope, there))
        stack.push_async_callback(membership.close)
        await add_running_hosts(there, membership)
        await choose_settings(there, membership, given)
        there = [work for work in there if not work.status]
        pythons = PythonChooser(python, scope.home, say)
        parcels: dict[str, asyncio.Task[Bundle]] = {}

        async def pack(work: HostTask) -> None:
            """Chooses the Python of a host, and makes the archive that all hosts of its kind get."""
            host = work.host
            assert host is not None
            work.step = "pack"
            host.python = await pythons.choose(host)
            word = host.machine.word + host.python.name
            if word not in parcels:
                make = asyncio.to_thread(bundle_for, host.machine, scope.home, wheels, host.python.name)
                parcels[word] = asyncio.create_task(make)
            work.bundle = await asyncio.shield(parcels[word])

        await asyncio.gather(*(work.guarded(pack(work)) for work in there))
        there = [work for work in there if not work.status]
        if scope.more["dry_run"]:
            for work in there:
                _preview(work)
            return print_results(scope, works)
        console_keys = ConsoleKeys(scope, membership)
        await console_keys.find([work.host.ssh for work in there if work.host is not None])
        asks = bool(there) and must_confirm(scope.more["yes"], scope.json)
        for work in there:
            host = work.host
            if asks or (
                _is_new(work)
                and host is not None
                and (host.sudo_obstacle or host.other_nodes() or work.former)
            ):
                work.tell(f"{_plan(work)}{_load(work)}")
        if asks:
            if not click.confirm("continue?", err=True):
                raise Fail(FAILED, "deploy: not confirmed; nothing was changed")
            console_keys.ask()
        if there:
            await _install(scope, there, membership)
        await asyncio.gather(
            *(
                work.guarded(_change_tags(scope, work, membership))
                for work in there
                if work.agent and not work.status
            )
        )
        for work in there:
            if work.row["result"] in ("done", "unchanged") and work.host is not None:
                for note in work.host.notes():
                    work.tell(note)
        if behind := await membership.behind_nat():
            say(f"behind NAT, and reached through the other hosts: {some_names(behind)}")
        status = print_results(scope, works)
        if up := [work for work in there if not work.status]:
            place = f"-p {up[0].port} operator@{up[0].row['host']}"
            await console_keys.grant(place, new_hosts=any(map(_is_new, up)))
            await membership.introduce_meshes()
            await offer_to_end(scope, membership.mesh, asks)
            if not membership.is_apart:
                await say_alert_gap(membership.client)
    return status


async def _install(scope: Scope, there: Sequence[HostTask], membership: MeshMembership) -> None:
    """Starts all new nodes at the same time, and upgrades the others one by one."""
    from tui.cli.workstation_offer import mark_own_node

    new = [work for work in there if _is_new(work)]
    old = [work for work in there if not _is_new(work)]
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


def _mesh(scope: Scope, there: Sequence[HostTask]) -> str:
    """Returns the target mesh: the named one, the one of the hosts, or the only one of this home."""
    recorded = {str(work.host.record["mesh"]) for work in there if work.host and work.host.record}
    for known in ([scope.mesh] if scope.mesh else [], sorted(recorded), scope.home.meshes()):
        if len(known) == 1:
            return str(known[0])
    raise Fail(USAGE, "deploy: no mesh given; name it with --mesh, and it is created if it doesn't exist")


def _is_new(work: HostTask) -> bool:
    return work.host is None or work.host.is_new


def _plan(work: HostTask) -> str:
    host, settings = work.host, work.settings
    assert host is not None and settings is not None
    what = f"{host.facts['os']}, {host.machine}"
    if not _is_new(work):
        same = work.bundle is not None and host.stand["version"] == work.bundle.version
        verb = "repaired" if same and (_load(work) or not host.stand["row"]) else "upgraded"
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


def _load(work: HostTask) -> str:
    """Returns what is copied to the host, and how much that is."""
    assert work.host is not None and work.bundle is not None
    missing = work.host.missing(work.bundle)
    if not missing:
        return ""
    size = sum(size for _, size in missing)
    return f"; gets {' and '.join(name for name, _ in missing)} ({size / 1e6:.0f} MB)"


def _preview(work: HostTask) -> None:
    new = work.bundle
    assert work.host is not None and work.settings is not None and new is not None
    plan = f"{_plan(work)}{_load(work)}"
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
    if load := _load(work):
        work.tell(load.removeprefix("; "))
    await host.bring_python()
    if why := obstacle(work, membership.mesh):  # without a Python there, not everything was known before
        work.fail(why)
        return
    await host.put(new)
    if work.settings.bind is not None:
        await host.check_bind(new, work.settings.bind)
    if not _is_new(work) or membership.mesh in host.stand["meshes"]:  # also one whose record is lost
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
    work.step = "start" if _is_new(work) else "upgrade"
    before = None if host.node is None or host.is_new else await membership.row(host.node)
    row = await host.run(new, work.settings)
    work.row |= {"version": new.number, "build": row["build"]}
    daemons = int(((before or {}).get("daemons") or {}).get("running") or 0)
    if row.get("max_role") not in (None, "admin"):
        daemons = 0
    if not await _meet(work, membership, row, daemons):
        return
    if _is_new(work):  # an upgrade has passed it on the host, which goes back by itself
        work.step = "self-test"
        await host.self_test()
    work.end("done")
    limit = "" if row.get("max_role") in (None, "admin") else f", with max_role {row['max_role']}"
    work.tell(f"alive in {membership.mesh} as {work.settings.name}, version {new.number}{limit}")


async def _change_tags(scope: Scope, work: HostTask, membership: MeshMembership) -> None:
    """Gives a running node the tags that were typed, as `qd tag` does."""
    if work.tags(work.agent["tags"]) == work.agent["tags"]:
        return
    work.step = "tag"
    await tag_node(scope, await membership.client(), str(work.agent["id"]), work.add, work.remove)
    work.end("done")
    work.tell("has other tags now")
