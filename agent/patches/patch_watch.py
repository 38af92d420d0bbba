"""Keeps the count of this host's pending upgrades current, and refreshes old package lists.

The agent only polls file timestamps. When they change, a short-lived process reads the packages. The result stays
on disk, and only the counts stay in memory.
"""

import asyncio
import logging
import math
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import msgspec

from agent.context.node_context import NodeContext
from agent.host.services.own_cgroup import own_unit
from agent.host.services.systemd.own_scope import scope_argv
from agent.patches.package_state import (
    STATE_FILE,
    ForecastRequest,
    PackageState,
    StaleUnits,
    join_messages,
    load,
    mask_errors,
    stamp_files,
)
from agent.protocol.lists.listing import Query, Report, UnreadSource
from agent.protocol.lists.patches import PATCHES, ListedPatches, PlannedRestart
from agent.protocol.reading import Reading
from agent.system.clocks.steady_clock import CLOCK
from agent.system.files.disk_threads import write_in_order
from agent.system.files.path_calls import call_on_path
from agent.system.processes.machine import machine
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import longer_when_idle, tick
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.member import PatchCounts
from discovery.time_units import DAY_MS, HOUR_S
lazy from agent.exec.remote_command import CommandRecord, RemoteCommand
lazy from agent.system.processes.reader import Reader, ReaderFailed

logger = logging.getLogger(__name__)

FIRST_POLL_S = 60.0
POLL_INTERVAL_S = 15.0
QUIET_S = 2.0
"""Time without changes to the package database after which a package manager has probably finished."""
RESPONSE_TIMEOUT_S = 4.0
"""Longest time that a request waits for the packages to be read."""
READ_TIMEOUT_S = 300.0
REFRESH_TIMEOUT_S = PATCHES.refresh_s - 10
UNITS_TIMEOUT_S = 60.0
READ_AGAIN_S = 600.0
"""Retry interval after a failure to read the packages or units."""
REFRESH_AGE_MS = DAY_MS
SOURCE_LOST_MS = 3 * DAY_MS
FIRST_REFRESH_S = HOUR_S
REFRESH_AGAIN_S = 3 * HOUR_S
UNITS_MAX_AGE_S = 10.0
"""Time for which requests reuse the last scan for units that need a restart."""
COUNT_MAX = 65535
DAILY_REFRESH = {
    "apt": 'to fetch them daily, set `APT::Periodic::Update-Package-Lists "1";` in /etc/apt/apt.conf.d',
    "dnf": "to fetch them, run `dnf makecache` daily as root",
}
"""Advice on keeping the package lists current without the agent, by package manager."""
SUGGESTED_COMMAND = r"[;,] [^;,`]*`qd [^;]*"
"""Matches a clause such as "; `qd patches --refresh` fetches them" in the reason of a stored `PackageState`."""


def state_folder(context: NodeContext) -> Path:
    """Returns the folder of the cached package state. Nodes share it if they have the same mesh and data directory."""
    return context.folder.path.parent


def patch_command(context: NodeContext, step: str, *options: str) -> list[str]:
    """Returns the command line of a step of `agent.patches.patch_main`."""
    own = (f"--node={context.name}", f"--state={state_folder(context)}")
    return [sys.executable, "-P", "-m", "agent.patches.patch_main", step, *own, *options]


async def find_stale_units(context: NodeContext, adopted: Iterable[str]) -> StaleUnits:
    """Scans for systemd units that run code which an upgrade replaced. A failed scan sets `error` in the result.

    The `adopted` units, which the agent manages as daemons, never count as restartable.
    """
    if os.geteuid() != 0:
        return StaleUnits()
    reader = Reader("agent.patches.replaced_code:read_stale_units", list[str], StaleUnits, is_heavy=False)
    try:
        return await reader.run(_never_restarted(context, adopted), UNITS_TIMEOUT_S)
    except ReaderFailed as error:
        logger.debug("the scan for stale units failed")
        return StaleUnits(error=f"its processes can't be read: {error}")


def _never_restarted(context: NodeContext, adopted: Iterable[str]) -> list[str]:
    return [*context.host_settings.current.never_restart, *adopted, *filter(None, [own_unit()])]


class PatchWatch:
    """Monitors this host's pending upgrades and the units that need a restart.

    `is_reporter()` is False while another agent on the same host does the monitoring. `adopted()` returns the
    systemd units that the agent manages as daemons.
    """

    def __init__(
        self,
        context: NodeContext,
        is_reporter: Callable[[], bool],
        adopted: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self._adopted = adopted
        self._units = Reading("packages", StaleUnits())
        self._context = context
        self._is_reporter = is_reporter
        self._folder = state_folder(context)
        self._reading = Reading("packages", PackageState(stamp=""))
        """The latest package state. To save memory, the package list is omitted when a copy is on disk."""
        self._tried_stamp = ""
        self._units_stamp = ""
        self._counts: tuple[int, int | None] | None = None
        self._refresh_at = time.monotonic() + FIRST_REFRESH_S
        self._refresh_error: str | None = None
        self._work: asyncio.Task[None] | None = None
        self._wants_refresh = False
        self._wants_forecast = False
        self._forecast: list[PlannedRestart] | None = None
        """Cached prediction of the restarts that patching would cause. Each scan of the units clears the cache."""
        self._forecast_error: str | None = None
        self._tasks = Tasks("patches")

    async def close(self) -> None:
        await self._tasks.close()

    def rescan_units(self) -> None:
        """Marks the cached list of systemd units that need a restart as outdated, so that it is rebuilt.

        Call this when the setting `never_restart`, which excludes units from restarts, may have changed.
        """
        self._units_stamp = ""
        self._forecast = None

    def counts(self) -> PatchCounts | None:
        """Returns the upgrade counts that this node gossips; None until the packages have been read."""
        last = self._reading.value
        if last.reboot_needed is None:
            return None
        counts = self._counts if last.as_of(wall_ms()).packages is not None else None
        pending, security = counts or (None, None)
        return PatchCounts(pending, security, last.reboot_needed)

    async def run(self) -> None:
        """Polls for package changes until the agent stops. Starts from the cached state if that is still current."""
        if self._context.settings.kind == "console":
            return
        if machine().is_simulated:  # the read is free, so there is no reason to delay it
            await self._update()
        elif (self._folder / STATE_FILE).exists():
            self._load_stored(await self._stamp())
        first_at = time.monotonic() + FIRST_POLL_S
        while True:
            await tick(longer_when_idle(POLL_INTERVAL_S))
            is_responsible = (
                time.monotonic() >= first_at
                and not self._context.settings.workstation
                and self._is_reporter()
            )
            if is_responsible and self._is_refresh_due():
                logger.debug("the package lists are old, refreshing them")
                self._refresh_at = time.monotonic() + REFRESH_AGAIN_S
                await self._update(refresh=True)
            elif is_responsible or self._tried_stamp:
                # Once read, the counts are gossiped and must stay current.
                await self._update_if_changed(check_units=is_responsible)

    async def _update_if_changed(self, *, check_units: bool) -> None:
        """Reads the pending upgrades again if the package manager's files have changed.

        With `check_units`, also updates the list of systemd units that need a restart, if that list is outdated.
        """
        stamp = await self._stamp()
        if not self._is_current(stamp):
            # Files that keep changing mean that a package manager is running. A later poll reads its result.
            await asyncio.sleep(QUIET_S)
            if stamp == await self._stamp():
                await self._update()
        elif check_units:
            max_age_s = READ_AGAIN_S if self._units.reason else math.inf  # only a failed scan expires
            if self._are_units_outdated(max_age_s):
                await self._update()

    async def patches(self, query: Query) -> Report[ListedPatches]:
        """Returns this host's row of `qd patches`. During a slow read the row is `busy`; a later request gets the result.

        `query.all` adds the forecast of restarts, which is too costly for every request.
        """
        if not query.brief:
            self._wants_forecast |= query.all
            await asyncio.wait(
                [self._update(refresh=query.refresh)],
                timeout=REFRESH_TIMEOUT_S if query.refresh else RESPONSE_TIMEOUT_S,
            )
        elif not self._tried_stamp:
            self._load_stored(await self._stamp())
        row = self._row(with_forecast=query.all)
        notes = [self._refresh_error] if self._refresh_error and query.refresh else []
        return Report([row], notes, unread=self._reading.unread())

    def _row(self, *, with_forecast: bool) -> ListedPatches:
        now_ms = wall_ms()
        counts = self.counts()
        units = self._units.value
        state = self._full_state().as_of(now_ms)
        state_reason = self._reason_of(state) if state.stamp else "its packages have not been read yet"
        return ListedPatches(
            manager=state.manager,
            pending=counts.pending if counts else None,
            security=counts.security if counts else None,
            reboot_needed=state.reboot_needed,
            reboot_reason=state.reboot_reason,
            lists_age_ms=None if state.fetched_ms is None else max(0, now_ms - state.fetched_ms),
            reason=join_messages(
                self._reading.reason or state_reason,
                self._units.reason,
                units.warning,
                self._forecast_error if with_forecast else None,
            ),
            packages=state.packages or [],
            kept_back=state.kept_back,
            kept_fixes=tuple(state.kept_fixes),
            marks_security=state.marks_security,
            would_remove=tuple(state.removed),
            old_kernels=tuple(state.old_kernels),
            restart_needed=None if units.pids is None else list(units.pids),
            would_restart=tuple(units.restartable),
            restart_forecast=self._forecast if with_forecast else None,
            busy=self._work is not None and not self._work.done(),
        )

    def _reason_of(self, state: PackageState) -> str | None:
        """Returns why the pending upgrades are unknown. A read-only host omits advice to run commands that it refuses."""
        if state.reason is None or not self._context.settings.read_only:
            return state.reason
        return re.sub(SUGGESTED_COMMAND, "", state.reason)

    def unread(self) -> list[UnreadSource]:
        """Returns an entry for each reason why this host's pending upgrades can't be fully monitored.

        The reasons are a failed read of the packages or units, no supported package manager, and unreachable
        repositories.
        """
        last = self._reading.value
        gaps = self._reading.unread() or self._units.unread()
        if last.stamp and last.manager is None:
            gaps.append(
                UnreadSource("packages", self._reason_of(last) or "no known package manager", is_absent=True)
            )
        if self._context.settings.read_only:
            # This agent fetches nothing, so the failures that a root agent has recorded would never end.
            return gaps or self._unknown_upgrades()
        if not self._context.settings.refresh_patches:
            return gaps
        for source in last.failed_sources:
            failing_ms = max(0, wall_ms() - max(0, CLOCK.error_ms()) - source.since_ms)
            # Short outages of a mirror are normal. A source is lost only if it once worked and has failed for days.
            is_lost = source.was_fetched and failing_ms >= SOURCE_LOST_MS
            since_ms = failing_ms - SOURCE_LOST_MS if is_lost else failing_ms
            gaps.append(UnreadSource(source.name, source.error, since_ms, is_absent=not is_lost))
        return gaps

    def _unknown_upgrades(self) -> list[UnreadSource]:
        """Returns a monitoring gap if a read-only agent can't count the upgrades, as with old or missing lists."""
        last = self._reading.value
        state = last.as_of(wall_ms())
        if not state.stamp or state.packages is not None:
            return []
        needs_lists = last.packages is not None or last.fetched_ms is None or last.is_partial
        advice = DAILY_REFRESH.get(state.manager or "") if needs_lists else None
        reason = join_messages(self._reason_of(state), advice) or "its pending upgrades are unknown"
        return [UnreadSource("packages", reason, is_absent=True)]

    def names(self) -> list[str]:
        """Returns the names of the package sources whose last fetch didn't fail."""
        last = self._reading.value
        return [name for name in last.sources if name not in {each.name for each in last.failed_sources}]

    def _full_state(self) -> PackageState:
        """Returns the latest package state with its list of pending upgrades, which is kept only on disk.

        If the file is missing or belongs to a different reading, returns the state in memory, which may lack that list.
        """
        last = self._reading.value
        stored = load(self._folder / STATE_FILE, PackageState)
        return mask_errors(stored) if stored is not None and stored.stamp == last.stamp else last

    def _is_refresh_due(self) -> bool:
        last = self._reading.value
        # The oldest list decides, because an update of one source says nothing about the others.
        oldest_ms = min(last.sources.values(), default=last.fetched_ms)
        is_old = oldest_ms is None or wall_ms() - oldest_ms > REFRESH_AGE_MS
        settings = self._context.settings
        is_allowed = settings.refresh_patches and last.can_refresh and not settings.read_only
        return is_allowed and is_old and time.monotonic() >= self._refresh_at

    def _is_current(self, stamp: str) -> bool:
        is_retry_due = self._reading.reason and time.monotonic() - self._reading.tried_at > READ_AGAIN_S
        return stamp == self._tried_stamp and not is_retry_due

    def _are_units_outdated(self, max_age_s: float) -> bool:
        """Returns True if the scan for systemd units that need a restart must be repeated.

        That is the case if the last scan is older than `max_age_s`, packages have changed since, or a process that it
        found has exited.
        """
        has_ended = not all(Path(f"/proc/{pid}").exists() for pid in (self._units.value.pids or {}).values())
        is_old = time.monotonic() - self._units.tried_at > max_age_s
        return is_old or self._units_stamp != self._tried_stamp or (has_ended and not self._units.reason)

    async def _read_units(self) -> None:
        stamp = self._tried_stamp
        units = await find_stale_units(self._context, self._adopted())
        self._forecast = None
        self._units_stamp = stamp
        if units.pids is None and units.error:
            self._units.fail(units.error)
        else:
            self._units.succeed(units)

    async def _read_forecast(self) -> None:
        """Predicts which systemd units the pending upgrades would restart, and stores the result.

        Makes no prediction if the pending upgrades or the running units are unknown.
        """
        self._forecast_error = None
        state = self._full_state().as_of(wall_ms())
        if state.manager is None or state.packages is None or self._units.value.pids is None:
            return
        request = ForecastRequest(
            state.manager, state.packages, _never_restarted(self._context, self._adopted())
        )
        function = "agent.patches.restart_forecast:forecast_restarts"
        reader = Reader(function, ForecastRequest, list[PlannedRestart], is_heavy=False)
        try:
            self._forecast = await reader.run(request, UNITS_TIMEOUT_S)
        except ReaderFailed as error:
            logger.debug("the forecast of restarts failed")
            self._forecast_error = f"restarts can't be predicted: {error}"

    async def _stamp(self) -> str:
        stamp = machine().package_stamp()
        if stamp is not None:
            return stamp
        return await call_on_path("the package database", partial(stamp_files, self._folder))

    def _update(self, *, refresh: bool = False) -> asyncio.Task[None]:
        """Starts the task that updates the package state, unless the task is already running, and returns the task."""
        self._wants_refresh |= refresh
        if self._work is None or self._work.done():
            self._work = self._tasks.spawn(self._refresh_and_read())
        return self._work

    async def _refresh_and_read(self) -> None:
        """Rereads the packages and the units that need a restart. Fetches the lists and predicts restarts if requested.

        Repeats if another refresh is requested meanwhile.
        """
        while True:
            forced = self._wants_refresh
            if forced:
                try:
                    self._refresh_error = await self._refresh()
                finally:
                    self._wants_refresh = False
            await self._read(forced=forced)
            # A request that arrived during the first read must see the changes made before it.
            await self._read()

            # A new forecast must not contradict an older list of units in the same row.
            needs_forecast = self._wants_forecast and self._forecast is None
            if forced or needs_forecast or self._are_units_outdated(UNITS_MAX_AGE_S):
                await self._read_units()
            if self._wants_forecast and self._forecast is None:
                await self._read_forecast()
            self._wants_forecast = False
            if not self._wants_refresh:
                return

    async def _refresh(self) -> str | None:
        """Fetches the package lists in a separate systemd scope, so that the memory doesn't count as the agent's.

        Returns an error message if the fetch couldn't start or timed out.
        """
        if self._context.settings.read_only:
            logger.debug("not refreshing the package lists: the agent is read-only")
            return "package lists were not fetched, because the host is read-only"
        if os.geteuid() != 0:
            logger.debug("not refreshing the package lists: the agent isn't root")
            return "package lists were not fetched, because the agent does not run as root"
        folder = self._context.folder.path / "refresh"
        now_ms = wall_ms()
        previous = RemoteCommand.find(folder)  # started before an agent restart
        if previous is not None:
            logger.debug("waiting for an earlier refresh of the package lists")
            await previous.wait()
        await write_in_order(shutil.rmtree, folder, ignore_errors=True)
        record = CommandRecord(f"refresh-{os.getpid()}-{now_ms}", "", "", "", now_ms)
        try:
            command = await RemoteCommand.start(
                folder, record, patch_command(self._context, "refresh"), {}, REFRESH_TIMEOUT_S
            )
        except Refused as error:
            logger.debug("the refresh of the package lists was refused: %s", error.code)
            return f"package lists were not fetched: {error.sentence}"
        ending = await command.wait()
        logger.debug("the refresh of the package lists exited with status %s", ending.status)
        command.delete()
        return f"package lists were not fetched within {REFRESH_TIMEOUT_S:g} s" if ending.timed_out else None

    async def _read(self, *, forced: bool = False) -> None:
        """Reads the packages if their files have changed, and in any case if `forced`."""
        stamp = await self._stamp()
        if forced:
            with log_and_ignore(logger, "deleting the cached package state", OSError):
                await write_in_order((self._folder / STATE_FILE).unlink)
        elif self._is_current(stamp) or self._load_stored(stamp):
            return
        logger.debug("reading the pending upgrades (forced: %s)", forced)
        reader = Reader("agent.patches.reading:read_state", str, PackageState)
        scope = await scope_argv(f"packages-{os.getpid()}-{wall_ms()}")  # apt reads over 100 MB of files
        try:
            state = await reader.run(str(self._folder), READ_TIMEOUT_S, scope)
        except ReaderFailed as error:
            logger.debug("reading the pending upgrades failed")
            self._reading.fail(f"its packages can't be read: {error}")
            self._tried_stamp = stamp
        else:
            if not self._load_stored(state.stamp):  # the disk is full
                logger.debug("the package state isn't on disk, keeping it in memory")
                self._set_state(state)

    def _load_stored(self, stamp: str) -> bool:
        """Loads the cached package state. Returns False if the cache is missing or its fingerprint isn't `stamp`."""
        stored = load(self._folder / STATE_FILE, PackageState)
        if stored is None or stored.stamp != stamp:
            return False
        self._set_state(stored)
        if stored.packages:
            self._reading.value = msgspec.structs.replace(self._reading.value, packages=[], kept_back=[])
        return True

    def _set_state(self, state: PackageState) -> None:
        packages = state.packages
        self._reading.succeed(mask_errors(state))
        self._tried_stamp = state.stamp
        security = None if state.security is None else min(state.security, COUNT_MAX)
        self._counts = None if packages is None else (min(len(packages), COUNT_MAX), security)
