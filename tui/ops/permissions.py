"""Caches the roles of the operator's key, so that the console offers only permitted operations.

Each mesh is queried once, when one of its nodes is first selected. A host's own operators file can grant more than the
mesh does, so the host is queried before the console refuses an operation. If the role is unknown, every operation is
offered and the target authorizes it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from agent.protocol.ops.message import ROLES, VERBS, role_suffices
from discovery.error_log import log_error
lazy from agent.views.fleet.node_row import NodeRow
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

type FetchRoles = Callable[["Client", str], Awaitable[tuple[str, str] | None]]
"""Takes (client, node id), and returns (host role, mesh role), or None if unknown. An empty string means no role."""
TIMEOUT_S = 3.0


class Permissions:
    """The cached roles of the operator's key, per mesh and per host. Calls `on_update` after each query."""

    def __init__(self, fetch_roles: FetchRoles | None, on_update: Callable[[], None]) -> None:
        self._fetch_roles = fetch_roles
        self._on_update = on_update
        self._mesh_roles: dict[str, str | None] = {}
        self._host_roles: dict[str, str | None] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._clients: dict[str, Client] = {}
        """The connection on which each mesh's role was queried."""

    def prefetch(self, client: Client | None, row: NodeRow | None) -> None:
        """Starts a background query for the role in this node's mesh. Repeats it after a reconnect, as roles may change."""
        if self._fetch_roles is None or client is None or row is None:
            return
        connection = client.for_mesh(row.mesh)
        if self._clients.setdefault(row.mesh, connection) is not connection:
            self._clients[row.mesh] = connection
            self._mesh_roles.pop(row.mesh, None)
            self._host_roles.clear()
        if not row.present or row.mesh in self._mesh_roles:
            return
        self._mesh_roles[row.mesh] = None
        task = asyncio.create_task(self.refresh(client, [row]))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def refresh(self, client: Client, rows: Iterable[NodeRow]) -> None:
        """Queries the key's role on each of these hosts, and caches the results."""
        await asyncio.gather(*(self._query_host(client, row) for row in rows))
        self._on_update()

    async def _query_host(self, client: Client, row: NodeRow) -> None:
        if self._fetch_roles is None:
            return
        try:
            async with asyncio.timeout(TIMEOUT_S):
                roles = await self._fetch_roles(client, row.id)
        except Exception as error:  # With an unknown role, operations are offered and the target decides.
            log_error(logger, "reading permissions", error)
            roles = None
        if roles is None:
            self._host_roles[row.id] = None
            return
        host_role, mesh_role = roles
        self._host_roles[row.id] = host_role
        self._mesh_roles[row.mesh] = mesh_role

    def role(self, row: NodeRow | None) -> str | None:
        """Returns the key's highest role on a node: an empty string if it has no role, and None if the role is unknown."""
        if row is None:
            return None
        host_role = self._host_roles.get(row.id)
        mesh_role = self._mesh_roles.get(row.mesh)
        roles = [role for role in (host_role, mesh_role) if role is not None]
        return max(roles, key=lambda role: ROLES.index(role) if role in ROLES else -1, default=None)

    def may(self, verb: str, row: NodeRow | None) -> bool:
        """Returns True unless the key is known to lack the role that `verb` requires on the node."""
        role = self.role(row)
        return role is None or role_suffices(role, VERBS[verb].role)
