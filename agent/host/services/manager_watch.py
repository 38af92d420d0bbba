"""Common interface of systemd and the container engines, and the reconnecting subscription to their state changes."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Protocol

from agent.host.services.adoption_rules import ObservedState
from agent.system.runtime.tasks import run_with_restarts
from discovery.backoff import Backoff
from discovery.errors import QuarterdeckError

logger = logging.getLogger(__name__)

RETRY_BACKOFF_S = Backoff(2.0, 60.0)
"""Initial and maximum delay before reconnecting to systemd or a container engine."""


class ServiceManager(Protocol):
    """Interface for watching and controlling services, implemented for systemd and for container engines."""

    def watch(self, name: str, callback: Callable[[], None]) -> None:
        """Calls `callback` after every possible change of a service, and after the manager was unreachable."""

    def unwatch(self, name: str) -> None: ...
    async def observe(self, name: str) -> ObservedState:
        """Returns the state of a service. Raises Unreachable if systemd or the container engine doesn't respond."""

    async def start(self, name: str, triggers: Sequence[str] = ()) -> None:
        """Starts a service. Its `triggers`, the socket, timer and path units that `stop` returned, are started first."""

    async def stop(self, name: str) -> Sequence[str]:
        """Stops a service and the socket, timer and path units that would reactivate it. Returns those units."""

    async def kill(self, name: str) -> None: ...
    def close(self) -> None: ...


class ManagerWatch:
    """Base class that stays connected to a service manager while any service is watched, reconnecting with backoff."""

    def __init__(self) -> None:
        self._callbacks: dict[str, Callable[[], None]] = {}
        self._task: asyncio.Task[None] | None = None

    def watch(self, name: str, callback: Callable[[], None]) -> None:
        self._callbacks[name] = callback
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(
                run_with_restarts("services", self._keep_connected), name=type(self).__name__
            )

    def unwatch(self, name: str) -> None:
        self._callbacks.pop(name, None)
        if not self._callbacks:
            self.close()

    def close(self) -> None:
        self._callbacks.clear()
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _notify_all(self) -> None:
        for callback in tuple(self._callbacks.values()):
            callback()

    async def _keep_connected(self) -> None:
        wait_s = RETRY_BACKOFF_S.initial
        while True:
            started_at = time.monotonic()
            try:
                await self._receive_changes()
            except (QuarterdeckError, OSError) as error:
                logger.debug("%s: connection failed: %s", type(self).__name__, error)
            if time.monotonic() - started_at > RETRY_BACKOFF_S.maximum:
                wait_s = RETRY_BACKOFF_S.initial
            self._notify_all()
            await asyncio.sleep(wait_s)
            wait_s = RETRY_BACKOFF_S.next_delay(wait_s)

    async def _receive_changes(self) -> None:
        """Subclass hook that receives the service manager's state changes until the connection is lost."""
        raise NotImplementedError
