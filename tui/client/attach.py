"""Selects the agent that a command or a console talks to, and connects to it."""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import os
import re
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from agent.core.rights import ADMIN
from agent.core.settings.option_parsers import host_port
from agent.process.home import Home, RunEntry
from agent.process.home.hanging import Hanging, hanging_text, hangs, is_stopped
from agent.process.home.host_home import GROUP, SOCKETS, deployed_home, service_command
from agent.process.home.other_agents import other_agents, starting_agent
from agent.views.node_kinds import is_host
from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.identity import id_text, node_id
from discovery.levels import LEVEL, level_of
from discovery.member import Addr
from tui.client.client import Client, Row, Tell
from tui.client.connect import BUSY_LIMIT_S, LOCAL_LIMIT_S, attach_entry, attach_outside
from tui.client.reconnect import retry_while_updating
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHosts, is_up

HOSTS_ASKED = 8
REACHED_S = 1.5
BEHIND_NAT = "it is behind NAT; outside its network leave out --via, and another host passes the command on"
HEX_ID = re.compile(r"[0-9a-f]{1,16}")
given_client: Callable[[], Awaitable[Client]] | None = None
"""Connects to the agent that started this process (`tui.cli.ssh_session`), which may use no other one."""


async def attach(
    home: Home,
    via: str | None = None,
    mesh: str | None = None,
    operator_key: Path | None = None,
    host: str | None = None,
    tell: Tell = lambda line: None,
) -> Client:
    """Returns a client of the agent that `host`, `via` and `mesh` select, as the option `--via` does.

    Unreachable when no agent answers, or not the named one; Refused `unknown` or `ambiguous` for a bad `via`. An agent
    that is starting or being updated is waited for briefly.
    """
    if given_client is not None:
        return await given_client()
    once = partial(_attach, home, via, mesh, operator_key, host, tell)
    if host is not None:
        return await once()
    return await retry_while_updating(
        once, lambda: _listening(home, via), lambda: starting_agent(home) is not None
    )


def _listening(home: Home, via: str | None) -> list[Addr]:
    """Returns the addresses where the running agents of this home that `via` selects listen, or will soon."""
    entries = home.running()
    return [entry.host_port for entry in (entries if via is None else select_agents(entries, via) or [])]


async def _attach(
    home: Home, via: str | None, mesh: str | None, operator_key: Path | None, host: str | None, tell: Tell
) -> Client:
    if host is not None:
        return await attach_outside(home, parse_address(home, host), operator_key, tell)
    if via is None:
        meshes = [mesh] if mesh is not None else separate_meshes(home)
        if len(meshes) < 2:
            return await _attach_for(home, next(iter(meshes), None), operator_key, tell)
        from tui.client.home_meshes import attach_meshes

        return await attach_meshes(meshes, lambda each: _attach_for(home, each, operator_key, tell), tell)
    entries = home.running()
    chosen = select_agents(entries, via)
    if chosen is not None:
        return await _first(
            home, chosen, operator_key, tell, lambda: f"{via}: no answer within {LOCAL_LIMIT_S:g} s"
        )
    if looks_like_address(via):
        return await attach_outside(home, parse_address(home, via), operator_key, tell)
    if client := await _via_known(home, via, operator_key, tell):
        return client
    try:
        return await _via_elsewhere(home, via, operator_key, tell)
    except Refused as why:
        if why.code != "unknown" or via not in home.meshes():
            raise
        sentence = f"{via}: no agent of this mesh runs on this machine; start one with `{start_command(via)}`"
        raise Unreachable(sentence) from why


def separate_meshes(home: Home) -> list[str]:
    """Returns the meshes that each need a connection of their own, the default one first. Meshes that run in one home see
    each other, so the first of them stands for all. Empty if no hosts of any further mesh are known."""
    running = [entry.mesh for entry in home.running()]
    elsewhere = [mesh for mesh in meshes_with_hosts(home) if mesh not in running]
    return [*running[:1], *elsewhere] if elsewhere else []


def meshes_with_hosts(home: Home) -> list[str]:
    """Returns the meshes of which this machine knows a host, by name."""
    known = KnownHosts(home).meshes()
    if (
        not (others := [mesh for mesh in home.meshes() if mesh not in known])
        or not KnownAgents(home).addresses()
    ):
        return known
    from tui.client.nearby_agents import hosts_of

    return sorted([*known, *(mesh for mesh in others if hosts_of(home, mesh))])


async def _attach_for(home: Home, mesh: str | None, operator_key: Path | None, tell: Tell) -> Client:
    """Returns a client of a node of `mesh`: of this home, else a host. Failing that, any node will do: it may see the
    mesh."""
    entries, known = home.running(), meshes_with_hosts(home)
    if not entries or (mesh in known and all(entry.mesh != mesh for entry in entries)):
        from tui.client.host_agent import attach_to_host
        from tui.client.nearby_agents import attach_nearby

        stranger = mesh is None and not home.meshes() and not KnownAgents(home).addresses()
        if stranger and (client := await attach_to_host()):
            return client
        if client := await attach_nearby(home, mesh, operator_key, tell):
            return await or_newer(home, client, operator_key)
        if mesh is not None and mesh not in (own := home.meshes()):
            if known:
                return await _attach_for(home, known[0], operator_key, tell)
            sentence = (
                f"this machine has {', '.join(own)}" if own else f"create it with `qd init --mesh {mesh}`"
            )
            raise Refused("unknown_mesh", f"mesh {mesh}: not known here; {sentence}")
    client = await _first(
        home, _preferred(entries, mesh), operator_key, tell, lambda: _nobody(home, entries, mesh)
    )
    if client.mesh in known:
        client = await _or_host(home, client, operator_key)
    return await or_newer(home, client, operator_key)


async def _or_host(home: Home, client: Client, operator_key: Path | None) -> Client:
    """Returns a client of a host in the place of a workstation or console that reaches no host, as in another network."""
    from tui.client.any_host import attach_any
    from tui.client.nearby_agents import hosts_of

    try:
        if await reaches_a_host(client):
            return client
        host = await attach_any(home, hosts_of(home, client.mesh), operator_key, {client.mesh})
    except QuarterdeckError as why:
        with contextlib.suppress(QuarterdeckError):  # a host that it sees may only be slow
            client.no_changes = "" if await sees_a_host(client) else str(why)
        return client
    await client.close()
    return host


async def or_newer(home: Home, client: Client, operator_key: Path | None) -> Client:
    """Returns a client of a host with a newer version in the place of this one, if such a host answers. An older agent may
    be unable to read the spec in force, and would then report that all is well."""
    if level_of(client.hello) >= LEVEL:
        return client
    from tui.client.any_host import attach_any
    from tui.client.nearby_agents import hosts_of

    try:
        ids = {row["id"] for row in await client.nodes(client.mesh) if _may_be_newer(row, client.hello)}
        if entries := [entry for entry in home.running() if entry.id in ids]:
            host = await attach_entry(home, entries[0], operator_key)
        elif hosts := [each for each in hosts_of(home, client.mesh) if each.id in ids]:
            host = await attach_any(home, hosts, operator_key, {client.mesh})
        else:
            return client
    except QuarterdeckError:
        return client
    if level_of(host.hello) <= level_of(client.hello):
        await host.close()
        return client
    await client.close()
    return await or_newer(home, host, operator_key)


def _may_be_newer(row: Row, hello: Row) -> bool:
    """Returns True for a running host that may be newer than the agent with this greeting, and that takes all commands."""
    if not (is_host(row) and is_up(row)):
        return False
    if "level" not in row:
        # An agent before 0.4.0 shows no versions, and it shows a host with a `max_role` as cordoned.
        return row.get("build") != hello.get("build") and not row.get("cordoned")
    return level_of(row) > level_of(hello) and row.get("max_role") in (None, ADMIN)


async def reaches_a_host(client: Client) -> bool:
    """Returns True if the agent is a host, or gets an answer from one. It also sees hosts that it has just lost, and those
    whose packets pass only one way."""
    hosts = [str(row["id"]) for row in await client.nodes(client.mesh) if is_host(row) and is_up(row)]
    return client.id in hosts or await any_answers(client, hosts, REACHED_S)


async def any_answers(client: Client, nodes: Sequence[str], limit_s: float) -> bool:
    """Returns True if one of the first of these nodes answers through the agent in time."""
    asking = [asyncio.create_task(client.challenge(node)) for node in nodes[:HOSTS_ASKED]]
    try:
        with contextlib.suppress(TimeoutError):
            for answer in asyncio.as_completed(asking, timeout=limit_s):
                with contextlib.suppress(QuarterdeckError):
                    await answer
                    return True
        return False
    finally:
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


async def sees_a_host(client: Client) -> bool:
    """Returns True if the agent is a host, or sees a running host of its mesh."""
    return any(is_host(row) and is_up(row) for row in await client.nodes(client.mesh))


async def _via_known(home: Home, via: str, operator_key: Path | None, tell: Tell) -> Client | None:
    """Returns a client of the known host with this very name or id, or of a host of this mesh; None if there is no such
    host, or if it is silent and a node of this home may know its address."""
    from tui.client.any_host import NoHostAnswers, attach_any

    named = [host for host in KnownHosts(home).all() if host.listed and via in (host.name, host.id)]
    if len(named) != 1:
        return await _attach_for(home, via, operator_key, tell) if via in meshes_with_hosts(home) else None
    try:
        return await attach_any(home, named, operator_key, advice=BEHIND_NAT * named[0].behind_nat)
    except NoHostAnswers:
        if home.running():
            return None
        raise


def select_agents(entries: Sequence[RunEntry], via: str) -> list[RunEntry] | None:
    """Returns the running agents of this home that `via` selects, in the order to try them; None when it selects none.

    An exact name or id wins over a prefix, and a node over a mesh of the same name. Refused `ambiguous`, with the
    candidates, when a prefix fits several.
    """
    if exact := [e for e in entries if via in (e.name, e.id)]:
        return exact if len(exact) == 1 or len({e.id for e in exact}) == 1 else _too_many(via, exact)
    if of_mesh := [e for e in entries if e.mesh == via]:
        return of_mesh
    if fits := [
        e for e in entries if e.name.startswith(via) or (HEX_ID.fullmatch(via) and e.id.startswith(via))
    ]:
        return fits if len(fits) == 1 else _too_many(via, fits)
    return None


def parse_address(home: Home, text: str) -> Addr:
    """Parses HOST[:PORT]. Without a port, takes the one that is pinned for that host; LocalError if there is none."""
    try:
        host, port = host_port(text, 0)
    except ValueError as why:
        raise LocalError(f"{text}: {why}") from why
    if port:
        return host, port
    known = KnownAgents(home).ports(host)
    if len(known) == 1:
        return host, known[0]
    ports = f"several are known, {', '.join(map(str, known))}" if known else "none is known"
    raise LocalError(f"{text}: which port? {ports}; write {text}:PORT")


def looks_like_address(text: str) -> bool:
    """Returns True if `text` can only be an address: names of nodes and meshes have no colon."""
    return ":" in text


async def _first(
    home: Home,
    entries: Sequence[RunEntry],
    operator_key: Path | None,
    tell: Tell,
    otherwise: Callable[[], str],
) -> Client:
    """Returns a client of the first agent in `entries` that answers, and tells of those before it that were stopped.
    If none does, waits longer for those that don't hang: their host is busy. Reports a refused login only when no other
    agent answers, and then Hanging if one of them hangs."""
    refusal: Refused | None = None
    silent: list[RunEntry] = []
    for entry in entries:
        try:
            client = await attach_entry(home, entry, operator_key)
        except Refused as why:
            refusal = refusal or why
        except (Unreachable, RemoteError):
            silent.append(entry)
        else:
            for stopped in filter(is_stopped, silent):
                tell(hanging_text(stopped))
            return client
    if refusal is not None:
        raise refusal
    for entry, stuck in zip(
        silent, await asyncio.gather(*(asyncio.to_thread(hangs, e) for e in silent)), strict=True
    ):
        if stuck:
            raise Hanging(home, entry)
        with contextlib.suppress(Unreachable, RemoteError):
            return await attach_entry(home, entry, operator_key, BUSY_LIMIT_S)
    raise Unreachable(otherwise())


async def _via_elsewhere(home: Home, via: str, operator_key: Path | None, tell: Tell) -> Client:
    """Returns a client of a node on another host, located through the agent that answers by default."""
    async with await _attach(home, None, None, operator_key, None, tell) as guide:
        found = await guide.resolve(via)
        rows = await guide.nodes()
    row = next((r for r in rows if r.get("id") == found.get("id")), None)
    if row is None or not row.get("addr"):
        raise Unreachable(f"{via}: its address is not known")
    if (known := KnownHosts(home).with_id(str(row["id"]))) is not None and not home.running():
        from tui.client.any_host import attach_any

        return await attach_any(home, [known], operator_key, advice=BEHIND_NAT * known.behind_nat)
    client = await attach_outside(home, parse_address(home, str(row["addr"])), operator_key, tell)
    shown = client.link.login.pub
    if shown is None or id_text(node_id(shown)) != row["id"]:
        await client.close()
        raise Unreachable(f"{via}: another node answers at its address {row['addr']}")
    return client


def _preferred(entries: Sequence[RunEntry], mesh: str | None) -> list[RunEntry]:
    """Sorts agents into the order to try them: first those of `mesh`."""
    return sorted(entries, key=lambda e: e.mesh != mesh) if mesh else list(entries)


def _nobody(home: Home, entries: Sequence[RunEntry], mesh: str | None) -> str:
    if entries:
        return f"{len(entries)} agents run on this machine, but none answers within {LOCAL_LIMIT_S:g} s; see `qd doctor`"
    known = mesh or next(iter(home.meshes()), None)
    start = f"start one with `{start_command(known)}`"
    return no_agent_text(home, f"add a host with `qd deploy HOST`, or {start}")


def start_command(mesh: str | None) -> str:
    """Returns the command that starts an agent here. In an existing mesh that is a console, because any other kind
    would be given daemons to run."""
    return "qd agent --mesh MESH" if mesh is None else f"qd agent --mesh {mesh} --kind console"


def no_agent_text(home: Home, start: str) -> str:
    """Returns the error text for a home without a running agent: whose agents do run here, how to reach them, and the
    command `start`."""
    if (pid := starting_agent(home)) is not None:
        return f"the agent on this machine (process {pid}) is still starting; try again in a moment"
    if home == deployed_home():
        return (
            f"the agent of this host doesn't run; `{service_command('journalctl', '-u')}` says why, and "
            f"`{service_command('systemctl', 'start')}` starts it. `qd deploy` from your own machine repairs its files"
        )
    others = other_agents(home)
    if not others:
        return f"no agent runs on this machine; {start}"
    one = others[0]
    if SOCKETS.is_dir() and not os.access(SOCKETS, os.X_OK):
        user = getpass.getuser()
        return f"{one}, and this user may not look at it; run `usermod -aG {GROUP} {user}` as root, then log in again"
    way = f"reach it with {one.options}" if one.options else f"run this as {one.user}"
    return f"no agent runs for this configuration folder, but {one}; {way}, or {start}"


def _too_many(via: str, entries: Sequence[RunEntry]) -> list[RunEntry]:
    raise Refused(
        "ambiguous", f"{via}: could be {', '.join(e.name for e in entries)}; write more of the name"
    )
