"""Records this host's changes in the node's journal, which three other members replicate.

If several nodes of a mesh share a host, only one records changes. Polls are aligned with the agent's other periodic
work.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from agent.context.node_context import NodeContext
from agent.host.changes.change import CHANGES_KIND, record_bodies
from agent.host.changes.damper import Damper
from agent.protocol.lists.listing import UnreadSource
from agent.protocol.reading import NEVER, unread_if_stuck
from agent.system.files.disk_threads import run_on_disk
from agent.system.files.path_calls import PathHangs, call_on_path
from agent.system.processes.machine import machine
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.ticker import fallback_tick, is_node_idle, is_node_quiet, next_tick_at
from discovery.wording import some_names
lazy from agent.host.changes.host_watch import FULL_SCAN, HostWatch, version_text

logger = logging.getLogger(__name__)


HOST_STATE_FILE = "host.state"

SCAN_TIMEOUT_S = 120.0
"""Timeout of one scan, which may list all folders and run rpm."""
STUCK_S = 40.0
FIRST_CHECK_S = 3.0
"""Delay before the first check, so that the node has discovered the other nodes on its host."""
CHECK_EVERY_S = 5.0
IDLE_CHECK_EVERY_S = 7.5
MIN_GAP_FRACTION = 0.1
"""Minimum gap between two checks, as a fraction of the interval.

The gap is small so that a late or slow check doesn't delay the next: a change must reach the journal within 10 s.
"""


class Containers(Protocol):
    """The host's containers, as of their last listing."""

    images: dict[str, str]
    compose_files: frozenset[str]


class ChangeTracker:
    """Polls this host for changes, such as package upgrades and edited files, and appends them to the journal.

    If several nodes share a host, only the one whose `is_reporter()` returns True records changes.
    """

    def __init__(
        self,
        context: NodeContext,
        *,
        is_reporter: Callable[[], bool],
        containers: Containers,
    ) -> None:
        self._context = context
        self._is_reporter = is_reporter
        self._containers = containers
        self._seen_containers: tuple[Mapping[str, str], frozenset[str]] = {}, frozenset()
        self._damper = Damper()
        self._lock = asyncio.Lock()
        self._watch: HostWatch | None = None
        self._checked_at = time.monotonic()

    async def run(self) -> None:
        """Tracks changes as long as the node runs."""
        await asyncio.sleep(FIRST_CHECK_S)
        clock = asyncio.get_running_loop().time
        while True:
            next_at = next_tick_at(
                clock(), IDLE_CHECK_EVERY_S if is_node_idle() else CHECK_EVERY_S, MIN_GAP_FRACTION
            )
            if not is_node_idle() or self._may_have_changed():
                await self.check()
            self._checked_at = time.monotonic()
            if is_node_quiet() and not self._may_have_changed():
                self._checked_at = NEVER  # A long sleep isn't a stuck scan.
                await fallback_tick(CHECK_EVERY_S)
                self._checked_at = time.monotonic()
            else:
                await asyncio.sleep(next_at - clock())

    def _may_have_changed(self) -> bool:
        if self._watch is None or self._lock.locked() or self._damper.is_due(wall_ms()):
            return True
        return self._listed_containers() != self._seen_containers or self._watch.may_have_changed()

    def _listed_containers(self) -> tuple[Mapping[str, str], frozenset[str]]:
        return self._containers.images, self._containers.compose_files

    async def check(self) -> None:
        """Writes the changes since the last check to the journal."""
        async with self._lock:
            if machine().is_isolated or not self._is_reporter():
                self.close()
                return

            if self._watch is None:
                logger.debug("starting to track changes, with a full scan")
                context = self._context
                file = context.folder.path.parent / HOST_STATE_FILE
                version = version_text(context.build)
                self._watch = await self._run_in_thread(
                    partial(HostWatch, file, agent=version, started_ms=context.start_ms)
                )
                scope = FULL_SCAN
            else:
                scope = await self._run_in_thread(self._watch.poll)

            now_ms = wall_ms()
            containers = self._listed_containers()
            clock_step = self._watch.clock_step()
            changes = [clock_step] if clock_step is not None else []
            needs_scan = bool(scope) or containers != self._seen_containers
            if needs_scan:
                changes += await self._run_in_thread(partial(self._watch.changes, scope, *containers))
                self._seen_containers = containers

            if changes or self._damper.is_due(now_ms):
                logger.debug("detected %s changes", len(changes))
                for body in record_bodies(self._damper.admit(changes, now_ms)):
                    self._context.journal.append(CHANGES_KIND, body)
            if needs_scan:
                await run_on_disk(self._watch.save)

    def unread(self) -> list[UnreadSource]:
        """Returns the monitoring gaps: folders that the agent may not list, and a scan that is stuck."""
        gaps = unread_if_stuck("changes", self._checked_at, STUCK_S)
        folders = [] if self._watch is None else self._watch.private_folders()
        if folders:
            # No advice: opening such a folder, /etc/ssl/private for example, would expose keys.
            reason = f"changes in {some_names(folders)} aren't tracked, because only root may read there"
            gaps.append(UnreadSource.denied("private folders", reason))
        return gaps

    def limit_warnings(self) -> list[str]:
        """Returns a warning for each exceeded limit that leaves files untracked."""
        return [] if self._watch is None else self._watch.limit_warnings()

    async def _run_in_thread[T](self, work: Callable[[], T]) -> T:
        """Runs blocking file access in a thread. Raises PathHangs on a timeout; the next check then does a full scan."""
        try:
            return await call_on_path("a watched folder", work, timeout_s=SCAN_TIMEOUT_S)
        except PathHangs:
            logger.debug("a watched folder hangs, discarding the watches")
            self.close()
            raise

    def close(self) -> None:
        """Stops watching the host, and releases the kernel's watches."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None
