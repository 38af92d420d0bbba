"""Selects the agent that a command or a console uses, and connects to it."""

import contextlib
import logging
import re
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from agent.protocol.settings.option_parsers import host_port
from agent.system.home import Home, RunEntry
from discovery.errors import LocalError, QuarterdeckError, Refused, Unreachable
from discovery.member import Addr
from tui.client.client import Client, PrintLine
from tui.client.dial.connect import LOCAL_TIMEOUT_S, attach_address
from tui.client.dial.reconnect import retry_while_updating
from tui.client.dial.stored_access import Origin
from tui.client.meshes.attach_meshes import as_multi_mesh, attach_configured, switch_to_mesh, wait_for_meshes
from tui.client.meshes.mesh_agent import AgentChooser, start_command
from tui.client.meshes.mesh_config import MeshConfig, local_agents
from tui.client.meshes.mesh_dialer import MeshDialer
from tui.client.meshes.multi_mesh import MultiMeshClient
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHosts
lazy from agent.system.home.other_agents import starting_agent
lazy from tui.client.dial.any_host import HostsUnreachable, attach_any
lazy from tui.client.dial.mesh_relay import MeshRelay

logger = logging.getLogger(__name__)

BEHIND_NAT = "it is behind NAT; from outside its network, omit --via so that another host relays the command"
HEX_ID = re.compile(r"[0-9a-f]{1,16}")
ssh_session_client: Callable[[], Awaitable[Client]] | None = None
"""If set, `attach` uses this function instead of selecting an agent.

`tui.cli.ssh_session` sets it, because a session that an agent serves over ssh may only talk to that agent.
"""


async def attach(
    home: Home,
    via: str | None = None,
    mesh: str | None = None,
    operator_key: Path | None = None,
    host: str | None = None,
    print_line: PrintLine = lambda line: None,
    *,
    quiet: bool = False,
) -> Client:
    """Connects to the agent at the address `host`, or else the agent that `via` names, or else any agent of `mesh`.

    Waits briefly for a local agent that is starting or being updated. Reports unreachable meshes through
    `print_line`, unless `quiet` is set. Raises Unreachable if no suitable agent responds, and Refused `unknown` or
    `ambiguous` for a bad `via`.
    """
    if ssh_session_client is not None:
        logger.debug("using the agent that serves this ssh session")
        return await ssh_session_client()
    if host is not None:
        return await attach_address(home, parse_address(home, host), operator_key, print_line)

    def local_addresses() -> list[Addr]:
        entries = home.running() if via is None else select_agents(home.running(), via)
        return [entry.host_port for entry in entries or ()]

    def is_agent_starting() -> bool:
        return starting_agent(home) is not None

    chooser = AgentChooser(home, operator_key, print_line)
    attach_once = (
        partial(_attach_meshes, chooser, mesh) if via is None else partial(_attach_via, chooser, via)
    )
    client = await retry_while_updating(attach_once, local_addresses, is_agent_starting)
    logger.debug("using agent %s of mesh %s", client.name, client.mesh)
    if not quiet:
        for name, error in client.mesh_errors().items():
            print_line(f"skipping mesh {name}: {error}")
    return client


async def _attach_meshes(chooser: AgentChooser, mesh: str | None) -> Client:
    """Returns a client of `mesh`, or of all meshes that this machine is configured for."""
    dialer = MeshDialer(chooser.home, chooser.operator_key, chooser.print_line)
    config = dialer.read_config()
    logger.debug("meshes with a local agent: %s; with known hosts: %s", config.local, config.deployed)
    if mesh is not None:
        client = as_multi_mesh(await chooser.attach(mesh), dialer)
    elif config.deployed or config.forgotten:
        client = await attach_configured(dialer, config)
    else:
        client = as_multi_mesh(await chooser.attach(None), dialer, config)

    async with contextlib.AsyncExitStack() as on_failure:
        on_failure.push_async_callback(client.close)
        if mesh is None:
            await wait_for_meshes(client)
        else:
            await _switch_if_possible(client, mesh, config)
        on_failure.pop_all()
    return client


async def _switch_if_possible(client: MultiMeshClient, mesh: str, config: MeshConfig) -> None:
    """Tries to switch `client` to a node of `mesh`.

    Most failures are ignored, because the current agent can still show what `mesh` publishes. The exception: raises
    Unreachable if this machine has joined `mesh`, but the current agent is remote and has no record of `mesh`.
    """
    try:
        await switch_to_mesh(client, mesh)
    except QuarterdeckError as error:
        logger.debug("mesh %s: can't switch to it from %s: %s", mesh, client.name, error)
        is_unknown = isinstance(error, Refused) and error.code == "unknown_mesh"
        if is_unknown and mesh in config.joined and client.entry is None:
            advice = f"add one with `qd deploy HOST --mesh {mesh}`"
            raise Unreachable(f"mesh {mesh}: no running host is known; {advice}") from error


async def _attach_via(chooser: AgentChooser, via: str) -> Client:
    """Connects to the agent that `--via` names: a local agent, an address, a known host, or any other node."""
    home = chooser.home
    # The node of an open console is used only if it is named exactly.
    exact = [entry for entry in home.running() if via in (entry.name, entry.id)]
    chosen = select_agents(exact or local_agents(home, via), via)
    if chosen is not None:
        logger.debug("--via matches %d local agents", len(chosen))
        return await chooser.first_local(chosen, lambda: f"{via}: no response within {LOCAL_TIMEOUT_S:g} s")
    if ":" in via:  # names of nodes and meshes have no colon
        return await attach_address(home, parse_address(home, via), chooser.operator_key, chooser.print_line)
    client = await _attach_known_host(chooser, via)
    if client is not None:
        return client

    logger.debug("--via matches no local agent or reachable known host; resolving it at the default agent")
    try:
        return await _attach_resolved_node(chooser, via)
    except Refused as error:
        if error.code != "unknown" or via not in home.meshes():
            raise
        sentence = f"{via}: no agent of this mesh runs on this machine; start one with `{start_command(via)}`"
        raise Unreachable(sentence) from error


async def _attach_known_host(chooser: AgentChooser, via: str) -> Client | None:
    """Connects to the known host whose exact name or id is `via`, or to a host of the mesh named `via`.

    Returns None if nothing matches, or if the host doesn't respond and a local agent may know a newer address for it.
    """
    home = chooser.home
    matches = [host for host in KnownHosts(home).all() if host.listed and via in (host.name, host.id)]
    if len(matches) != 1:
        return await chooser.attach(via) if via in KnownHosts(home).meshes() else None

    (host,) = matches
    relay = MeshRelay(home, chooser.operator_key, host.mesh)
    advice = BEHIND_NAT if host.behind_nat else ""
    try:
        return await attach_any(
            home, [host], chooser.operator_key, advice=advice, origin=Origin.NAMED, relay=relay
        )
    except HostsUnreachable:
        if local_agents(home):
            logger.debug("host %s: unreachable at its stored addresses", host.name)
            return None
        raise


async def _attach_resolved_node(chooser: AgentChooser, via: str) -> Client:
    """Looks up the address of the node named `via` at the default agent, and connects to that node."""
    home = chooser.home
    async with await _attach_meshes(chooser, None) as default_client:
        node = await default_client.resolve(via)
        rows = await default_client.nodes()
        row = next((row for row in rows if row.id == node.get("id")), None)
        if row is None or not row.addr:
            raise Unreachable(f"{via}: its address is not known")
        known_host = KnownHosts(home).with_id(row.id)
        is_named_host = known_host is not None and (known_host.name.startswith(via) or row.id.startswith(via))
        if not is_named_host:
            # Only the default agent says that this is the node which the user named.
            await default_client.verify_agent(chooser.print_line)

    if known_host is not None and not local_agents(home):
        advice = BEHIND_NAT if known_host.behind_nat else ""
        return await attach_any(home, [known_host], chooser.operator_key, advice=advice, origin=Origin.NAMED)
    addr = parse_address(home, row.addr)
    return await attach_address(home, addr, chooser.operator_key, chooser.print_line, expect_id=row.id)


def select_agents(entries: Sequence[RunEntry], via: str) -> list[RunEntry] | None:
    """Returns the local agents that match `via`, in the order to try them, or None if none matches.

    An exact name or id takes precedence over a mesh name, and a mesh name over a prefix of a name or id. Raises
    Refused `ambiguous` if a name or prefix matches several nodes.
    """
    exact = [entry for entry in entries if via in (entry.name, entry.id)]
    if len({entry.id for entry in exact}) > 1:
        raise _ambiguous(via, exact)
    if exact:
        return exact

    of_mesh = [entry for entry in entries if entry.mesh == via]
    if of_mesh:
        return of_mesh

    may_be_id = HEX_ID.fullmatch(via) is not None
    by_prefix = [
        each for each in entries if each.name.startswith(via) or (may_be_id and each.id.startswith(via))
    ]
    if len(by_prefix) > 1:
        raise _ambiguous(via, by_prefix)
    return by_prefix or None


def _ambiguous(via: str, entries: Sequence[RunEntry]) -> Refused:
    names = ", ".join(entry.name for entry in entries)
    return Refused("ambiguous", f"{via}: could be {names}; use the full name")


def parse_address(home: Home, text: str) -> Addr:
    """Parses HOST[:PORT].

    The default port comes from earlier connections to that host. Raises LocalError if the text is invalid, or if no
    port or several are known.
    """
    try:
        host, port = host_port(text, 0)
    except ValueError as error:
        raise LocalError(f"{text}: {error}") from error
    if port:
        return host, port

    known_ports = KnownAgents(home).ports(host)
    if len(known_ports) == 1:
        return host, known_ports[0]
    detail = f"several are known, {', '.join(map(str, known_ports))}" if known_ports else "none is known"
    raise LocalError(f"{text}: which port? {detail}; write {text}:PORT")
