"""Notes the changes of this node's host in the node's journal, of which three members have a copy.

Of several nodes of a mesh on one host only one does. It looks when the other periodic work is done, too.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from agent.context.node_context import NodeContext
from agent.core.lists.listing import UnreadSource
from agent.core.reading import unread_if_stuck
from agent.host.changes.change import CHANGES_KIND, record_bodies
from agent.host.changes.damper import Damper
from agent.process.event_log import wall_ms
from agent.process.machine import machine
from agent.process.system.disk_threads import run_on_disk
from agent.process.system.path_calls import PathHangs, call_on_path
from agent.process.ticker import due, is_node_idle

if TYPE_CHECKING:
    from agent.host.changes.host_watch import HostWatch

T = TypeVar("T")

LOOK_LIMIT_S = 120.0
"""Time for one look, which may list all folders and ask rpm."""
STUCK_S = 40.0
FIRST_CHECK_S = 3.0
"""Delay after the start. By then the node knows the others on its host."""
CHECK_EVERY_S, CALM_EVERY_S = 5.0, 7.5
SOONEST = 0.1
"""Minimum distance between two checks, as a share of the period. It is small, so that a late or long check doesn't delay the
next one: a change has to be in the journal within 10 s."""


class ChangeTracker:
    """Tracks one host. `is_reporter()` is False while another node of the mesh does. `images()`: the image of each
    container."""

    def __init__(
        self,
        context: NodeContext,
        *,
        is_reporter: Callable[[], bool],
        images: Callable[[], Mapping[str, str]],
    ) -> None:
        self._context = context
        self._is_reporter = is_reporter
        self._images = images
        self._seen_images: dict[str, str] = {}
        self._damper = Damper()
        self._lock = asyncio.Lock()
        self._watch: HostWatch | None = None
        self._checked_at = time.monotonic()

    async def run(self) -> None:
        """Tracks changes as long as the node runs."""
        await asyncio.sleep(FIRST_CHECK_S)
        clock = asyncio.get_running_loop().time
        while True:
            next_at = due(clock(), CALM_EVERY_S if is_node_idle() else CHECK_EVERY_S, SOONEST)
            if not is_node_idle() or self._may_have_news():
                await self.check()
            self._checked_at = time.monotonic()
            await asyncio.sleep(next_at - clock())

    def _may_have_news(self) -> bool:
        if self._watch is None or self._lock.locked() or self._damper.is_due(wall_ms()):
            return True
        return self._images() != self._seen_images or self._watch.may_have_news()

    async def check(self) -> None:
        """Writes the changes since the last check to the journal."""
        async with self._lock:
            if machine().is_isolated or not self._is_reporter():
                self.close()
                return
            from agent.host.changes.host_watch import (  # late: not needed at the start
                ALL,
                HostWatch,
                version_text,
            )

            if self._watch is None:
                me = self._context
                file, version = me.place.path.parent / "host.state", version_text(me.build)
                self._watch = await self._look(
                    partial(HostWatch, file, agent=version, started_ms=me.start_ms)
                )
                news = ALL
            else:
                news = await self._look(self._watch.news)
            now_ms, images = wall_ms(), dict(self._images())
            step = self._watch.clock_step()
            found = [step] if step is not None else []
            looks = bool(news) or images != self._seen_images
            if looks:
                found += await self._look(partial(self._watch.changes, news, images))
                self._seen_images = images
            if found or self._damper.is_due(now_ms):
                for body in record_bodies(self._damper.take(found, now_ms)):
                    self._context.journal.append(CHANGES_KIND, body)
            if looks:
                await run_on_disk(self._watch.save)

    def unread(self) -> list[UnreadSource]:
        """Returns an entry while no change is noted."""
        return unread_if_stuck("changes", self._checked_at, STUCK_S)

    def left_out(self) -> list[str]:
        """Returns a sentence for each limit beyond which changes of files aren't noted."""
        return [] if self._watch is None else self._watch.left_out()

    async def _look(self, work: Callable[[], T]) -> T:
        """Returns the result of a look at the host's files. PathHangs; the next check then starts over."""
        try:
            return await call_on_path("a watched folder", work, limit_s=LOOK_LIMIT_S)
        except PathHangs:
            self.close()
            raise

    def close(self) -> None:
        """Gives the watches back to the kernel."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None
