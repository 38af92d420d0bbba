"""A connection pool with one connection per mesh, which also stores the last error of each unreachable mesh."""

import asyncio
import logging
import time

from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable
from tui.client.meshes.mesh_requests import cancel_all
from tui.exit_codes import NOT_AUTHORISED, refusal_status
lazy from tui.client.client import Client
lazy from tui.client.meshes.mesh_dialer import MeshDialer

logger = logging.getLogger(__name__)

RETRY_S = 5.0
CLOSE_TIMEOUT_S = 1.0


def is_denied(error: BaseException | None) -> bool:
    """Returns True if the operator's key is the cause of an error, and not the mesh or the network."""
    if not isinstance(error, Refused):
        return False
    return error.code == "signing" or refusal_status(error.code) == NOT_AUTHORISED


class MeshConnections:
    """A pool with one connection per mesh, opened on first use and reopened after a loss.

    Concurrent requests for a mesh share one connection attempt.
    """

    def __init__(self, dialer: MeshDialer) -> None:
        self.dialer = dialer
        self.errors: dict[str, QuarterdeckError] = {}
        """The last error of each mesh that has no connection."""
        self.is_frozen = False
        """True if no further connection may be opened."""
        self._clients: dict[str, Client] = {}
        self._attempts: dict[str, asyncio.Task[None]] = {}
        self._failed_at: dict[str, float] = {}

    def add(self, client: Client) -> None:
        self._clients[client.mesh] = client
        self.errors.pop(client.mesh, None)

    def get(self, mesh: str) -> Client | None:
        """Returns the open client of a mesh, without connecting."""
        client = self._clients.get(mesh)
        if client is None or client.closed:
            return None
        return client

    def open_clients(self) -> list[Client]:
        return [client for client in self._clients.values() if not client.closed]

    def may_respond(self, mesh: str) -> bool:
        """Returns True if a mesh is connected, or if the pending connection attempt is likely to succeed."""
        if self.get(mesh) is not None:
            return True
        if mesh in self.errors:
            return False
        # An ssh login shows no progress until it is complete, and has timeouts of its own.
        return mesh in self.dialer.greeted or any(host.through_ssh for host in self.dialer.known_hosts(mesh))

    async def connect(self, mesh: str) -> Client:
        """Returns a client of a node of `mesh`, connecting if necessary.

        If the previous attempt failed, raises that error at once and retries in the background, so that requests to
        other meshes aren't delayed.
        """
        if self.is_frozen:
            if mesh not in self._clients and mesh not in self.errors:
                raise Refused("unknown_mesh", f"mesh {mesh}: not connected; ask one of its own nodes")
        elif mesh in self.errors:
            if self._is_retry_due(mesh):
                self.start(mesh)
        elif self.get(mesh) is None:
            await asyncio.wait([self.start(mesh)])
        client = self.get(mesh)
        if client is None:
            error = self.errors.get(mesh, Unreachable(f"mesh {mesh}: the connection was closed"))
            raise error.with_traceback(None)  # the traceback would grow with each request
        return client

    def start(self, mesh: str) -> asyncio.Task[None]:
        """Starts an attempt to connect unless one is running, and returns its task."""
        attempt = self._attempts.get(mesh)
        if attempt is None or attempt.done():
            attempt = asyncio.create_task(self._attempt(mesh))
            self._attempts[mesh] = attempt
        return attempt

    def fail(self, mesh: str, error: QuarterdeckError) -> None:
        """Records a mesh's connection error, and starts the delay before the next attempt."""
        logger.debug("mesh %s: no connection: %s", mesh, error)
        self.errors[mesh] = error
        self._failed_at[mesh] = time.monotonic()

    def retry_all(self) -> None:
        """Tries every failed mesh again now, including those that refused the key."""
        for mesh in self.errors:
            self.start(mesh)

    def _is_retry_due(self, mesh: str) -> bool:
        if is_denied(self.errors[mesh]):
            return False  # each attempt would show up there as a refused login
        return time.monotonic() - self._failed_at[mesh] >= RETRY_S

    async def _attempt(self, mesh: str) -> None:
        logger.debug("mesh %s: connecting", mesh)
        try:
            client = await self.dialer.connect(mesh, self.open_clients)
        except QuarterdeckError as error:
            self.fail(mesh, error)
            return
        if self.is_frozen:
            await client.close()
            return
        logger.debug("mesh %s: connected to %s", mesh, client.name)
        self.add(client)

    async def close(self) -> None:
        await cancel_all(self._attempts.values())
        with log_and_ignore(logger, "closing the connections", TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await asyncio.gather(*(client.close() for client in self._clients.values()))
        for client in self.open_clients():
            client.link.abort()
