"""Failures of this node's host, beside those of the node: services that have failed, unplanned reboots, and processes that
the kernel killed for want of memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping

from agent.context.node_context import NodeContext
from agent.core.lists.listing import UnreadSource
from agent.core.rights import OBSERVE
from agent.host.host_events import HostEvents
from agent.host.kernel_log import KernelLog
from agent.host.memory_kills import KillCounter, MemoryKill
from agent.host.past_failures import PastFailures
from agent.host.services.failed_services import FailedServices
from agent.host.services.host_services import HostServices
from agent.host.services.own_cgroup import own_unit
from agent.host.services.service import ABRUPT_KILL_REASONS, FoundService, parse_cgroup
from agent.process.event_log import wall_ms
from agent.process.shutdown import Shutdown
from agent.process.system.path_calls import call_on_path
from agent.process.tasks import Tasks
from agent.process.ticker import tick
from agent.programs.engine import Engine

LOOK_EVERY_S = 5.0
SETTLE_S = 2.5
"""Time after a kill by which the end of its service is listed."""
NEAR_MS = 2_000
"""Longest time between a kill and the end of its service."""


class HostFailures:
    """Watches one host. Consoles and workstations have no events: they are switched off as people like."""

    def __init__(
        self,
        context: NodeContext,
        engine: Engine,
        host_services: HostServices,
        failed_services: FailedServices,
        kernel: KernelLog,
    ) -> None:
        self._engine = engine
        self._host_services = host_services
        self._failed_services = failed_services
        self._kernel = kernel
        self._is_host = context.settings.kind != "console" and not context.settings.workstation
        self._events = HostEvents(context.journal, names_processes=context.settings.max_role != OBSERVE)
        self._past = PastFailures(context.journal)
        failed_services.polled.subscribe(self._past.record)
        self._kills_from_ms = self._events.last_record_ms or context.start_ms
        """Kills before this time were noted by an earlier process. It may have been killed itself."""
        self._tasks = Tasks("reports")

    def begin(self, life: Shutdown, uptimes_ms: Callable[[], Iterable[int]]) -> None:
        """Starts to watch. `uptimes_ms()`: of the other hosts of the mesh."""
        if self._is_host:
            self._events.begin()
            self._tasks.spawn(self._events.note_end(life))
            self._tasks.spawn(self._events.follow_boot(uptimes_ms))
            self._tasks.keep_running(self._watch_memory)

    async def close(self) -> None:
        await self._tasks.close()

    async def rows(self, *, brief: bool = False, recovered: bool = False) -> list[Mapping[str, object]]:
        """Returns the rows of `qd failures` about this host; none if another node of the mesh reports it. `recovered` adds
        the earlier failures of services."""
        is_reporter = self._failed_services.is_reporter()
        events = self._events.rows() if is_reporter else []
        current = await self._failed_services.rows(brief=brief)
        earlier = self._past.recovered(current) if recovered and is_reporter else []
        return [*events, *earlier, *current]

    def unread(self) -> list[UnreadSource]:
        """Returns the sources whose rows are the last known ones."""
        return [each for each in self._failed_services.unread() if not each.is_absent]

    async def _watch_memory(self) -> None:
        counter = await call_on_path("the count of killed processes", KillCounter)
        while True:
            await tick(LOOK_EVERY_S)
            kills = self._kernel.take_kills() if self._kernel.is_readable else counter.new_kills()
            if kills := [kill for kill in kills if kill.at_ms >= self._kills_from_ms]:
                await asyncio.sleep(SETTLE_S)
            for kill in kills:
                services = await self._services_of(kill)
                for service in services:
                    self._events.add_kill(kill, service)
                if not services and kill.is_own:
                    self._events.add_kill(kill, None)

    async def _services_of(self, kill: MemoryKill) -> list[str]:
        """Returns the service of each killed process that had one, named as in `qd daemons`.

        Its control group tells, except for daemons, which share that of the agent. Else it is the service that failed at
        that moment.
        """
        unit, container_id = parse_cgroup(kill.cgroup)
        unit, found = unit and unit.rpartition("/")[2], None
        if container_id is not None:
            name = await self._host_services.container_name(container_id)
            found = FoundService("container", name) if name else None
        elif unit is not None and unit != own_unit() and not unit.startswith("user@"):
            found = FoundService("unit", unit)
        if found is not None:
            return [self._host_services.daemon_of(found) or found.name]
        failed = list(self._crashes())
        if not kill.cgroup:
            await self._failed_services.check(force=True)
            rows = await self._failed_services.rows(brief=True)
            failed += [(row["at_ms"], row["target"], row["reason"]) for row in rows]
        near = [
            (abs(at_ms - kill.at_ms), name)
            for at_ms, name, reason in failed
            if -NEAR_MS - kill.within_ms <= at_ms - kill.at_ms <= NEAR_MS
            and (kill.is_own or any(sign in reason for sign in ABRUPT_KILL_REASONS))
        ]
        return [name for _, name in sorted(near)[: kill.times]]

    def _crashes(self) -> Iterator[tuple[int, str, str]]:
        """Yields the Unix time, the daemon and the reason of each recent crash."""
        epoch_ms = wall_ms() - self._engine.loop.now_ms()
        for failure in self._engine.loop.state.failures:
            if failure.source == "daemon":
                yield epoch_ms + failure.at_ms, str(failure.target), failure.reason
