"""Chooses the agent that a console shows: its own node where that can join the mesh, else a host.

The node can't join where the agents' port is out of reach, or where this machine lacks the current key of the mesh.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from agent.process.home import Home
from agent.process.linux import IS_LINUX
from agent.views.node_kinds import is_host
from discovery.errors import QuarterdeckError, Refused
from tui.client.console_node import ConsoleNode, start_console_nodes, stop_console_nodes
from tui.keys.known_hosts import KnownHosts, is_up

if TYPE_CHECKING:
    from tui.client.client import Client

JOIN_S = 5.0
"""Time for a node that answers to find a host."""
JOINED_POLL_S = 0.05
CUT_OFF_POLL_S = 2.0
UNHEARD_MS = 3_000


class ConsoleSource:
    """`connect` returns the client for the screen. `own` are the meshes in which the console needs a node, and `known` those
    of which this machine knows hosts."""

    def __init__(
        self, home: Home, operator_key: Path | None, own: Sequence[str], known: Sequence[str]
    ) -> None:
        self._home = home
        self._operator_key = operator_key
        self._own = list(dict.fromkeys([*own, *known]))
        self._known = known
        self._nodes: list[ConsoleNode] = []
        self._ids: set[str] = set()
        """Ids of the nodes that this console has stopped."""
        self._may_join = IS_LINUX and set(known) <= set(home.meshes())
        self._watching: asyncio.Task[None] | None = None
        self._found: Client | None = None
        """The host that has answered while the own node was cut off, for the next `connect`."""

    def start(self) -> None:
        """Starts the nodes while the screen loads, unless an ssh login was needed the last time."""
        hosts = KnownHosts(self._home)
        if not self._known or (self._may_join and not any(hosts.of(m)[0].through_ssh for m in self._known)):
            self._nodes = start_console_nodes(self._home, self._own)

    async def connect(self) -> Client:
        if not self._known:
            return await self._nodes[0].connect()
        if self._watching is not None:
            self._watching.cancel()
        try:
            found, self._found = self._found, None
            hosts = found if found is not None and not found.closed else await self._attach_hosts()
        except QuarterdeckError as why:
            # A node needs no operator key, and shows more than nothing if another node runs here.
            if self._may_join and (isinstance(why, Refused) or self._local_meshes()):
                return self._watched(await self._own_node())
            await self._stop_nodes()
            raise
        async with contextlib.AsyncExitStack() as unless_returned:
            unless_returned.push_async_callback(hosts.close)
            if (own := await self._joined(hosts)) is not None:
                return self._watched(own)
            await self._stop_nodes()
            unless_returned.pop_all()
            hosts.former_ids = self._ids
            return hosts

    async def stop(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
        if self._found is not None:
            await self._found.close()
        await self._stop_nodes()

    def _watched(self, own: Client) -> Client:
        self._watching = asyncio.create_task(self._close_when_cut_off(own))
        return own

    def _local_meshes(self) -> list[str]:
        """Returns the meshes of the nodes that run in this home, other than consoles."""
        return [entry.mesh for entry in self._home.running() if entry.kind != "console"]

    async def _stop_nodes(self) -> None:
        pids = {node.process.pid for node in self._nodes if node.process is not None}
        self._ids |= {entry.id for entry in self._home.running() if entry.pid in pids}
        await stop_console_nodes(self._nodes)
        self._nodes = []

    async def _attach_hosts(self) -> Client:
        from tui.client.any_host import attach_any
        from tui.client.attach import attach, or_newer
        from tui.client.home_meshes import attach_meshes

        async def one(mesh: str) -> Client:
            if hosts := KnownHosts(self._home).of(mesh):
                first = await attach_any(self._home, hosts, self._operator_key, {mesh})
                return await or_newer(self._home, first, self._operator_key)
            return await attach(self._home, None, mesh, self._operator_key)

        meshes = list(dict.fromkeys([*self._known, *self._local_meshes()]))
        if len(meshes) == 1:
            return await one(meshes[0])
        client = await attach_meshes(meshes, one, lambda line: None)
        client.no_changes = ""  # the console names the mesh of each op
        return client

    async def _own_node(self) -> Client:
        self._nodes = self._nodes or start_console_nodes(self._home, self._own)
        return await self._nodes[0].connect()

    async def _joined(self, hosts: Client) -> Client | None:
        """Returns a client of the console's node once it has joined every mesh that has answered; None if it can't."""
        from tui.client.attach import reaches_a_host

        answered = [mesh for mesh in self._known if hosts.for_mesh(mesh).mesh == mesh]
        if not self._may_join or any(hosts.for_mesh(mesh).through for mesh in answered):
            return None
        self._nodes = self._nodes or start_console_nodes(self._home, self._own)
        try:
            for node in self._nodes:
                if node.mesh in answered:
                    async with await node.connect() as client, asyncio.timeout(JOIN_S):
                        while not await reaches_a_host(client):  # noqa: ASYNC110 (another process knows it)
                            await asyncio.sleep(JOINED_POLL_S)
            return await self._own_node()
        except (QuarterdeckError, TimeoutError):
            self._may_join = False
            return None

    async def _close_when_cut_off(self, own: Client) -> None:
        """Closes the client when the node reaches no host although one answers: the machine has moved to another network,
        or the only host with an open port is off. The screen then connects again."""
        while not own.closed:
            await asyncio.sleep(CUT_OFF_POLL_S)
            with contextlib.suppress(QuarterdeckError):
                if own.mesh in self._known and await _is_cut_off(own):
                    async with contextlib.AsyncExitStack() as unless_kept:
                        hosts = await unless_kept.enter_async_context(await self._attach_hosts())
                        if hosts.for_mesh(own.mesh).mesh == own.mesh and await _is_cut_off(own):
                            self._found = hosts
                            unless_kept.pop_all()
                            await own.close()


async def _is_cut_off(own: Client) -> bool:
    """Returns True if no host has answered a node lately, or does now. Its verdicts would take half a minute."""
    from tui.client.attach import reaches_a_host

    ages_ms = (row["last_seen_ms"] or 0 for row in await own.nodes(own.mesh) if is_host(row) and is_up(row))
    return all(age_ms > UNHEARD_MS for age_ms in ages_ms) and not await reaches_a_host(own)
