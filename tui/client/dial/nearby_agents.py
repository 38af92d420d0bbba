"""Finds a remote agent when no local agent runs. Tries the known hosts of the mesh, then agents whose key was pinned
at an earlier connection, then agents announced by mDNS.

Pinned and announced agents are only candidates, and are skipped without an error if they refuse the login.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import NamedTuple

from agent.protocol.settings.config import resolve
from agent.protocol.settings.options import AGENT_OPTIONS
from agent.system.home import Home
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text, node_id
from discovery.member import Addr, addr_text
from tui.client.client import Client, PrintLine
from tui.client.dial.any_host import HostsUnreachable, attach_any
from tui.client.dial.connect import LOCAL_TIMEOUT_S, attach_address
from tui.client.dial.routes import Relay
from tui.client.dial.stored_access import Origin
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.keys.signers import login_keys
lazy from discovery.mdns import Mdns
lazy from tui.client.dial.agent_trust import trusts_announced_agent

logger = logging.getLogger(__name__)

LAN_TIMEOUT_S = 1.0
"""Time to wait for mDNS responses."""
PINNED_TRIED = 32
"""Maximum number of previously contacted agents to try, starting with the most recent."""


class Announcement(NamedTuple):
    """An agent's mDNS announcement, which hasn't been verified yet."""

    mesh: str
    node: str
    addr: Addr


async def attach_nearby(
    home: Home,
    mesh: str | None,
    operator_key: Path | None,
    print_line: PrintLine,
    relay: Relay | None = None,
    on_greeting: Callable[[], None] = lambda: None,
) -> Client | None:
    """Connects to the first remote agent of `mesh` that accepts the operator. Without `mesh`, any joined mesh
    qualifies.

    If no agent is found, raises the connection error if the mesh has known hosts, and otherwise returns None.
    """
    failure: QuarterdeckError | None = None
    hosts = [] if mesh is None else KnownHosts(home).of(mesh)
    if mesh is not None and hosts:
        try:
            return await attach_any(home, hosts, operator_key, {mesh}, relay=relay, on_greeting=on_greeting)
        except HostsUnreachable as error:
            logger.debug("mesh %s: no known host responds; trying pinned agents and mDNS", mesh)
            failure = error
    client = await _attach_pinned_or_announced(
        home, {mesh} if mesh else set(home.meshes()), operator_key, print_line
    )
    if client is None and failure is not None:
        raise failure
    return client


def pinned_hosts(home: Home) -> list[KnownHost]:
    """Returns the agents for which this machine stores only an address and a host key, most recent first.

    The `mesh` of each is empty.
    """
    pins = KnownAgents(home)
    known_ids = {host.id for host in KnownHosts(home).all()}
    hosts = []
    for addr in reversed(pins.addresses()[-PINNED_TRIED:]):
        pub = pins.get(addr)
        if pub is None:
            continue
        host = KnownHost(mesh="", name=addr_text(addr), id=id_text(node_id(pub)), pub=pub, addr=addr)
        if host.id not in known_ids:
            hosts.append(host)
    return hosts


def forget_host(home: Home, node: str) -> None:
    """Drops the node with the id `node` from the known hosts and pinned keys, so that commands no longer connect to
    it."""
    KnownHosts(home).drop(node)
    KnownAgents(home).drop_nodes({node})


async def _attach_pinned_or_announced(
    home: Home, wanted: set[str], operator_key: Path | None, print_line: PrintLine
) -> Client | None:
    try:
        await login_keys(home, operator_key)
    except QuarterdeckError:
        if pinned_hosts(home):
            raise  # this machine has used remote agents, so the missing key is the problem
        logger.debug("no usable operator key; not looking for remote agents")
        return None

    try:
        return await attach_any(home, pinned_hosts(home), operator_key, wanted)
    except QuarterdeckError as error:
        if isinstance(error, Refused) and error.code == "old_build":
            raise
        logger.debug("connecting to a pinned agent failed: %s", error)

    if is_mdns_off(home):
        logger.debug("no pinned agent is usable, and mDNS is off")
        return None
    logger.debug("no pinned agent is usable; browsing mDNS")
    async with contextlib.aclosing(_browse_mdns(wanted)) as announcements:
        async for announcement in announcements:
            client = await _try_announced(home, announcement, operator_key, print_line)
            if client is not None:
                return client
    return None


async def _try_announced(
    home: Home, announcement: Announcement, operator_key: Path | None, print_line: PrintLine
) -> Client | None:
    """Connects to an address that mDNS announced. Returns None unless the announced node and mesh can be verified."""
    mesh, node, addr = announcement
    if not await trusts_announced_agent(home, mesh, node, addr):
        logger.debug("announced agent %s: skipped, because it isn't verified as a member of its mesh", node)
        if mesh not in home.meshes():
            # Without this notice, `qd deploy` would silently create a second mesh of that name.
            advice = f"if that host is yours, run `qd nodes --via {addr_text(addr)}` first"
            print_line(f"{addr_text(addr)}: announces mesh {mesh}, but can't be verified; {advice}")
        return None
    try:
        client = await attach_address(
            home, addr, operator_key, print_line, LOCAL_TIMEOUT_S, expect_id=node, origin=Origin.REPORTED
        )
    except QuarterdeckError as error:
        logger.debug("announced agent %s: skipped: %s", node, error)
        return None
    if client.mesh != mesh:
        logger.debug("announced agent %s: skipped, because it responds for mesh %s", node, client.mesh)
        await client.close()
        return None
    return client


async def _browse_mdns(wanted: set[str]) -> AsyncGenerator[Announcement]:
    """Browses mDNS for LAN_TIMEOUT_S, and yields each address of each agent of a `wanted` mesh.

    An empty set matches every mesh.
    """
    announced: asyncio.Queue[Announcement] = asyncio.Queue()

    def on_found(mesh: str, node: int, addrs: list[Addr]) -> None:
        if not wanted or mesh in wanted:
            for addr in addrs:
                announced.put_nowait(Announcement(mesh, id_text(node), addr))

    mdns = Mdns(mesh="", node=0, addrs=[], on_found=on_found, on_problem=lambda text: None)
    deadline = asyncio.get_running_loop().time() + LAN_TIMEOUT_S
    try:
        async with asyncio.timeout_at(deadline):
            await mdns.start()
        while True:
            async with asyncio.timeout_at(deadline):
                announcement = await announced.get()
            yield announcement
    except TimeoutError:
        logger.debug("stopped browsing mDNS after %g s", LAN_TIMEOUT_S)
    finally:
        await mdns.close()


def is_mdns_off(home: Home) -> bool:
    """Returns True if the configuration file or an environment variable disables mDNS."""
    options = [option for option in AGENT_OPTIONS if option.name == "no_mdns"]
    values = resolve(options, {}, home.config)
    return bool(values["no_mdns"])
