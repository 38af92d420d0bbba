"""Connects the console to its meshes, and runs the console's own nodes.

If this machine has stored hosts of a mesh, the console logs in to one of them, as a command does. With a single mesh,
the console also joins as a node, to show other operators that it is open. In a mesh without stored hosts, the console's
own node supplies the data. The console starts no node that the mesh wouldn't admit.
"""

import logging
from collections.abc import Sequence
from pathlib import Path

from agent.system.home import Home
from agent.system.linux import IS_LINUX
from tui.client.local.console_node import ConsoleNode, can_join, start_console_nodes, stop_console_nodes
lazy from tui.client.client import Client
lazy from tui.client.meshes.attach_meshes import attach_configured
lazy from tui.client.meshes.mesh_dialer import MeshDialer

logger = logging.getLogger(__name__)


class ConsoleSource:
    """Supplies the console with a client, and manages the node processes that the console starts.

    `own_meshes` are the meshes in which the console needs a node of its own. `known_meshes` have stored hosts to log in
    to.
    """

    def __init__(
        self, home: Home, operator_key: Path | None, own_meshes: Sequence[str], known_meshes: Sequence[str]
    ) -> None:
        self._home = home
        self._operator_key = operator_key
        self._known_meshes = known_meshes
        self._may_join = IS_LINUX
        self._own_meshes = [mesh for mesh in own_meshes if mesh not in known_meshes and can_join(home, mesh)]
        self._nodes: list[ConsoleNode] = []
        self._presence_node: ConsoleNode | None = None
        """The node that only shows other operators that this console is open, while a remote host supplies the
        data."""

    @property
    def has_meshes(self) -> bool:
        return bool(self._own_meshes or self._known_meshes)

    def start(self) -> None:
        """Starts the console's own nodes without waiting for them, so that they join while the screen loads."""
        if self._may_join or not self._known_meshes:
            self._nodes = start_console_nodes(self._home, self._own_meshes)

    async def connect(self) -> Client:
        if not self._known_meshes:
            return await self._nodes[0].connect()
        dialer = MeshDialer(self._home, self._operator_key)
        client = await attach_configured(
            dialer, dialer.read_config(), self._own_meshes if self._may_join else ()
        )
        await self._update_presence_node(client)
        return client

    async def _update_presence_node(self, client: Client) -> None:
        """Starts or stops the node that shows this console to other operators.

        That node runs only if this machine has a single mesh and reaches its agents directly.
        """
        # A node trusts all meshes whose keys are in its home. If it became its mesh's publisher, it would disclose
        # that mesh's hosts to all of them.
        is_only_mesh = self._home.meshes() == [client.mesh] and client.mesh in self._known_meshes
        should_join = (
            self._may_join and is_only_mesh and not client.through and can_join(self._home, client.mesh)
        )
        logger.debug("mesh %s: the console joins as a node: %s", client.mesh, should_join)
        if should_join and self._presence_node is None:
            self._presence_node = ConsoleNode(self._home, client.mesh)
            self._presence_node.start()
        elif not should_join and self._presence_node is not None:
            await self._presence_node.stop()
            self._presence_node = None

    async def stop(self) -> None:
        await stop_console_nodes([node for node in (*self._nodes, self._presence_node) if node is not None])
