"""Lets any component request that the node shut down, or restart for an update."""

import asyncio
from typing import NamedTuple


class ShutdownRequest(NamedTuple):
    """A request to stop the node. `by` and `op_id` identify the operator and the op that caused it, if any."""

    reason: str
    """One of `control_op`, `signal`, `console_exit`, `update` and `error`."""
    by: str | None
    op_id: str | None


class Shutdown:
    """Records that a component has requested a shutdown. The node waits for the request and carries it out."""

    def __init__(self) -> None:
        self._requested = asyncio.Event()
        self._request: ShutdownRequest | None = None
        self.goodbye_sent = asyncio.Event()
        """Set once the node has announced to its peers that it is leaving."""

    def request_stop(self, reason: str, by: str | None = None, op_id: str | None = None) -> None:
        """Requests a shutdown. Requests after the first are ignored."""
        if self._request is None:
            self._request = ShutdownRequest(reason, by, op_id)
            self._requested.set()

    @property
    def stopping(self) -> bool:
        return self._request is not None

    @property
    def replacing(self) -> bool:
        """True if the node is restarting for an update, in which case it doesn't leave the mesh."""
        return self._request is not None and self._request.reason == "update"

    async def wait(self) -> ShutdownRequest:
        """Waits until a shutdown is requested, and returns the request."""
        await self._requested.wait()
        assert self._request is not None
        return self._request
