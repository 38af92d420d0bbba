"""Waits for a unit or container to start or stop, so that a failure shows at once and an idle agent needn't look for one.

systemd and Podman create and delete files at each start and exit. Docker has a stream of events. Podman's stream isn't
used, because it would keep Podman's socket-activated service running.
"""

import asyncio
import logging
import re
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Literal

from agent.host.services.containers.container_units import running_engines
from agent.system.files.inotify import CREATED, DELETED, MOVED_TO, FileWatcher
from agent.system.runtime import activity
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import tick_unless_quiet
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

type Kind = Literal["unit", "container"]

SETTLE_S = 0.4
"""Delay after an event. A restart has several steps, and a failed service's last lines have to reach the journal."""
WAKES_BURST = 30
WAKES_PER_S = 0.25
"""Rate limit of the polls that events cause. Beyond it, as in a crash loop, changes wait for the regular poll.

Ordinary work must stay below the limit: a login and one run of a Podman container cause about twelve polls.
"""
DOCKER_ACTIONS = (
    "create",
    "start",
    "die",
    "stop",
    "pause",
    "unpause",
    "health_status",
    "rename",
    "update",
    "destroy",
)
"""The events that change a container's row. Each run of a health check sends three others."""
_ROUTINE_UNITS = re.compile(r"invocation:(?:.*\.scope|(?:run|var-lib-(?:docker|containers))-.*\.mount)")
"""The units that come and go with each login, container and health check."""


class ServiceEvents:
    """Collects the kinds of service that have changed."""

    def __init__(self) -> None:
        self._files = FileWatcher(CREATED | DELETED | MOVED_TO)
        self._streams: dict[Path, asyncio.Task[None]] = {}
        self._tasks = Tasks("services")
        self._changed: set[Kind] = set()
        self._wake = asyncio.Event()
        self._wakes = TokenBucket(WAKES_BURST, time.monotonic())

    def watch_folders(self, kind: Kind, folders: Iterable[Path]) -> bool:
        """Watches the folders that exist. Returns True if it watches all of them. Does blocking I/O."""
        results = [self._files.watch([str(folder)], kind) for folder in folders]
        return all(results)

    def follow_docker(self, sockets: Collection[Path]) -> None:
        """Subscribes to the events of these Docker engines, and renews the subscriptions that have ended."""
        for socket in sockets:
            if socket not in self._streams or self._streams[socket].done():
                self._streams[socket] = self._tasks.spawn(self._receive(socket))

    def add(self, kind: Kind) -> None:
        activity.note()
        if kind not in self._changed:
            self._changed.add(kind)
            if self._wakes.take(WAKES_PER_S, time.monotonic()):
                self._wake.set()

    def take(self) -> set[Kind]:
        """Returns the kinds of service that have changed since the last call."""
        changed = self._changed
        self._changed = set()
        return changed

    async def wait(self, every_s: float) -> None:
        """Sleeps until a service has changed, the node stops being quiet, or the next tick of `every_s` is due."""
        with self._files.calling(self._read_files):
            if await tick_unless_quiet(every_s, self._wake, quiet_s=every_s):
                await asyncio.sleep(SETTLE_S)
        self._wake.clear()

    async def close(self) -> None:
        await self._tasks.close()

    def _read_files(self) -> None:
        for kind, _, name in self._files.events():
            if kind != "unit":
                self.add("container")
            elif name.startswith("invocation:") and not _ROUTINE_UNITS.fullmatch(name):
                self.add("unit")

    async def _receive(self, socket: Path) -> None:
        with log_and_ignore(logger, "following Docker's events", QuarterdeckError, OSError):
            # A request would start a Docker that has been stopped meanwhile.
            for engine in (await running_engines()).engines:
                if engine.socket == socket:
                    async for _ in engine.events(type=["container"], event=list(DOCKER_ACTIONS)):
                        self.add("container")
