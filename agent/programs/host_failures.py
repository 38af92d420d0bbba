"""Collects host-level failures: failed services, unplanned reboots and out-of-memory (OOM) kills."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping

from agent.context.node_context import NodeContext
from agent.host.host_events import HostEvents
from agent.host.kernel_log import KernelLog
from agent.host.memory_kills import KillCounter, MemoryKill
from agent.host.past_failures import PastFailures
from agent.host.services.failed_services import FailedServices
from agent.host.services.host_services import HostServices
from agent.host.services.own_cgroup import own_unit
from agent.host.services.service import ABRUPT_KILL_REASONS, FoundService, guest_cgroup, parse_cgroup
from agent.programs.engine import Engine
from agent.protocol.lists.listing import UnreadSource
from agent.protocol.rights import OBSERVE
from agent.system.files.path_calls import call_on_path
from agent.system.runtime import activity
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import tick_unless_quiet

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 5.0
QUIET_COUNT_INTERVAL_S = 15.0
"""Interval of reading the kernel's counter on a quiet node. That node announces a kill at once, so no alert is later."""
SETTLE_S = 2.5
"""Time to wait after an OOM kill, so that the affected service shows up as failed."""
NEAR_MS = 2_000
"""Maximum time between an OOM kill and a service failure for the two to count as related."""


class HostFailures:
    """Monitors this host for failures.

    Reboots and OOM kills aren't recorded on consoles and workstations, which are switched off routinely.
    """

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
        """OOM kills before this time were recorded by the previous agent process, which may itself have been killed."""
        self._tasks = Tasks("reports")

    def begin(self, life: Shutdown, uptimes_ms: Callable[[], Iterable[int]]) -> None:
        """Starts monitoring. `uptimes_ms` returns the uptimes of the mesh's other hosts."""
        if self._is_host:
            self._events.begin()
            self._tasks.spawn(self._events.record_shutdown(life))
            self._tasks.spawn(self._events.follow_boot(uptimes_ms))
            self._tasks.keep_running(self._watch_memory)
            self._tasks.keep_running(self._kernel.follow_journal)

    async def close(self) -> None:
        await self._tasks.close()

    async def rows(self, *, brief: bool = False, recovered: bool = False) -> list[Mapping[str, object]]:
        """Returns this host's rows for `qd failures`, or no rows if another node reports for this host.

        `recovered` includes past failures of services that have since recovered, and the failures of guests. Alert rules
        see neither.
        """
        is_reporter = self._failed_services.is_reporter()
        events = self._events.rows() if is_reporter else []
        current = await self._failed_services.rows(brief=brief)
        earlier = self._past.recovered(current) if recovered and is_reporter else []
        if not recovered:
            current = [row for row in current if row["source"] != "guest"]
        return [*events, *earlier, *current]

    def unread(self) -> list[UnreadSource]:
        """Returns the service managers, such as systemd, that couldn't be queried, so their failures may be stale."""
        return [each for each in self._failed_services.unread() if not each.is_absent]

    async def _watch_memory(self) -> None:
        counter = await call_on_path("the count of killed processes", KillCounter)
        while True:
            quiet_s = POLL_INTERVAL_S if self._kernel.is_readable else QUIET_COUNT_INTERVAL_S
            await tick_unless_quiet(POLL_INTERVAL_S, quiet_s=quiet_s)
            kills = self._kernel.take_kills() if self._kernel.is_readable else counter.new_kills()
            kills = [kill for kill in kills if kill.at_ms >= self._kills_from_ms]
            if kills:
                await asyncio.sleep(SETTLE_S)
            for kill in kills:
                services = await self._services_of(kill)
                logger.debug("OOM kill attributed to %d services", len(services))
                for service in services:
                    self._events.add_kill(kill, service)
                if not services and kill.is_own:
                    self._events.add_kill(kill, None)
                activity.note()

    async def _services_of(self, kill: MemoryKill) -> list[str]:
        """Returns the names of the services that an OOM kill affected, as shown in `qd daemons`.

        The cgroup usually identifies the service. Daemons share the agent's cgroup, so they are matched by time
        instead.
        """
        cgroup = guest_cgroup(kill.cgroup)
        guest = self._host_services.guest_in(cgroup) if cgroup else None
        if guest is not None:
            return [guest]
        unit, container_id = parse_cgroup(kill.cgroup)
        unit = unit and unit.rpartition("/")[2]
        service = None
        if container_id is not None:
            name = await self._host_services.container_name(container_id)
            service = FoundService("container", name) if name else None
        elif unit is not None and unit != own_unit() and not unit.startswith("user@"):
            service = FoundService("unit", unit)
        if service is not None:
            return [self._host_services.daemon_of(service) or service.name]
        return await self._services_failed_near(kill)

    async def _services_failed_near(self, kill: MemoryKill) -> list[str]:
        """Returns the services that failed closest in time to an OOM kill, at most one per killed process."""
        failed = list(self._crashes())
        if not kill.cgroup or guest_cgroup(kill.cgroup):
            await self._failed_services.check(force=True)
            rows = await self._failed_services.rows(brief=True)
            failed += [(row["at_ms"], row["target"], row["reason"]) for row in rows]
        near = []
        for at_ms, name, reason in failed:
            delay_ms = at_ms - kill.at_ms
            is_near = -NEAR_MS - kill.within_ms <= delay_ms <= NEAR_MS
            if is_near and (kill.is_own or any(sign in reason for sign in ABRUPT_KILL_REASONS)):
                near.append((abs(delay_ms), name))
        return [name for _, name in sorted(near)[: kill.times]]

    def _crashes(self) -> Iterator[tuple[int, str, str]]:
        """Yields the Unix time, the daemon and the reason of each recent crash."""
        epoch_ms = wall_ms() - self._engine.loop.now_ms()
        for failure in self._engine.loop.state.failures:
            if failure.source == "daemon":
                yield epoch_ms + failure.at_ms, str(failure.target), failure.reason
