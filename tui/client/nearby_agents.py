"""Finds agents of other homes that a command can use when none of its own runs: known agents first, then the LAN.

An address is only a candidate: the operator's key logs in, the host key is pinned at the first connection, and agents
that refuse the login are skipped silently.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from pathlib import Path

from agent.core.settings.config import resolve
from agent.core.settings.options import AGENT_OPTIONS
from agent.process.home import Home
from discovery.errors import QuarterdeckError
from discovery.identity import id_text
from discovery.member import Addr
from tui.client.client import Client, Tell
from tui.client.connect import LOCAL_LIMIT_S, attach_outside
from tui.keys.known_agents import KnownAgents
from tui.keys.signers import login_keys

LAN_LIMIT_S = 1.0
"""Time to wait for mDNS answers."""
MET_TRIED = 32
"""Number of known agents that are tried, the most recent ones."""


async def attach_nearby(home: Home, mesh: str | None, operator_key: Path | None, tell: Tell) -> Client | None:
    """Returns a client of the first agent of `mesh` that accepts the operator, or None. Without `mesh`, any mesh of
    this home will do."""
    try:
        await login_keys(home, operator_key)
    except QuarterdeckError:
        return None
    wanted = {mesh} if mesh else set(home.meshes())
    met = _listening(KnownAgents(home).addresses()[: -MET_TRIED - 1 : -1])
    async with contextlib.aclosing(met):
        async for addr in met:
            if client := await _knock(home, addr, None, wanted, operator_key, tell):
                return client
    if is_mdns_off(home):
        return None
    found = _on_the_lan(wanted)
    async with contextlib.aclosing(found):
        async for node, addr in found:
            if client := await _knock(home, addr, node, wanted, operator_key, tell):
                return client
    return None


async def _listening(addrs: list[Addr]) -> AsyncGenerator[Addr, None]:
    """Yields the addresses that accept a connection, fastest first. A host that is off delays nothing, and a login,
    which may need a touch of the key, is only tried where somebody listens."""

    async def listens(addr: Addr) -> Addr | None:
        try:
            async with asyncio.timeout(LOCAL_LIMIT_S):
                _, writer = await asyncio.open_connection(*addr)
        except OSError:
            return None
        writer.close()
        return addr

    looking = [asyncio.create_task(listens(addr)) for addr in addrs]
    try:
        for found in asyncio.as_completed(looking):
            if (addr := await found) is not None:
                yield addr
    finally:
        for task in looking:
            task.cancel()


async def _knock(
    home: Home, addr: Addr, node: str | None, wanted: set[str], operator_key: Path | None, tell: Tell
) -> Client | None:
    """Returns a client of the agent at `addr` if it belongs to a wanted mesh and, where `node` is known, is that
    node."""
    try:
        client = await attach_outside(home, addr, operator_key, tell, LOCAL_LIMIT_S)
    except QuarterdeckError:
        return None
    if (wanted and client.mesh not in wanted) or node not in (None, client.id):
        await client.close()
        return None
    return client


async def _on_the_lan(wanted: set[str]) -> AsyncGenerator[tuple[str, Addr], None]:
    """Yields (node id, address) of agents that announce a wanted mesh within LAN_LIMIT_S. An empty set wants any
    mesh."""
    from discovery.mdns import Mdns

    heard: asyncio.Queue[tuple[str, Addr]] = asyncio.Queue()

    def on_found(mesh: str, node: int, addrs: list[Addr]) -> None:
        if not wanted or mesh in wanted:
            for addr in addrs:
                heard.put_nowait((id_text(node), addr))

    mdns = Mdns(mesh="", node=0, addrs=[], on_found=on_found, on_problem=lambda text: None)
    until = asyncio.get_running_loop().time() + LAN_LIMIT_S
    try:
        async with asyncio.timeout_at(until):
            await mdns.start()
        while True:
            async with asyncio.timeout_at(until):
                found = await heard.get()
            yield found
    except TimeoutError:
        pass
    finally:
        await mdns.close()


def is_mdns_off(home: Home) -> bool:
    """Returns True if the settings or the environment of this home switch mDNS off."""
    return bool(resolve([o for o in AGENT_OPTIONS if o.name == "no_mdns"], {}, home.config)["no_mdns"])
