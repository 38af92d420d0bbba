"""Connects the console to its meshes, and runs the console's own nodes.

Where this machine knows hosts, the console logs in at them exactly as a command does. Its own node then only shows other
operators that a console is open. In a mesh without known hosts, that node also supplies the data.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from agent.process.home import Home
from agent.process.linux import IS_LINUX
from tui.client.console_node import ConsoleNode, start_console_nodes, stop_console_nodes

if TYPE_CHECKING:
    from tui.client.client import Client

log = logging.getLogger(__name__)


class ConsoleSource:
    """`own` are the meshes in which the console needs a node. `known` are those with known hosts; it joins one of them."""

    def __init__(
        self, home: Home, operator_key: Path | None, own: Sequence[str], known: Sequence[str]
    ) -> None:
        self._home = home
        self._operator_key = operator_key
        self._known = known
        self._may_join = IS_LINUX
        self._own = [mesh for mesh in own if mesh not in known]
        self._nodes: list[ConsoleNode] = []
        self._member: ConsoleNode | None = None
        """The node in a mesh with known hosts."""

    def start(self) -> None:
        """Starts the nodes that supply data, while the screen loads."""
        if self._may_join or not self._known:
            self._nodes = start_console_nodes(self._home, self._own)

    async def connect(self) -> Client:
        if not self._known:
            return await self._nodes[0].connect()
        from tui.client.attach_meshes import attach_configured
        from tui.client.mesh_dialer import MeshDialer

        dialer = MeshDialer(self._home, self._operator_key)
        client = await attach_configured(dialer, dialer.read_config(), self._own if self._may_join else ())
        await self._join(client.mesh_clients())
        return client

    async def _join(self, connected: Sequence[Client]) -> None:
        """Keeps one node in a deployed mesh whose agents' port is in reach."""
        indirect = {client.mesh for client in connected if client.through}
        if self._member is not None and self._member.mesh in indirect:
            log.debug("mesh %s: its port is out of reach now; stopping the console's node", self._member.mesh)
            await self._member.stop()
            self._member = None
        direct = {client.mesh for client in connected} - indirect
        joinable = [mesh for mesh in self._known if mesh in direct and mesh in self._home.meshes()]
        if self._may_join and self._member is None and joinable:
            log.debug("mesh %s: starting the console's node", joinable[0])
            self._member = ConsoleNode(self._home, joinable[0])
            self._member.start()

    async def stop(self) -> None:
        await stop_console_nodes([node for node in (*self._nodes, self._member) if node is not None])
