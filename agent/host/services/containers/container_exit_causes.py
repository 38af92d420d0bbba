"""Finds out why a container exited, from the engine's events and the container's log.

The exit status alone doesn't distinguish a crash from a stop: `docker stop` often results in a non-zero status.
"""

import asyncio
import logging
from collections.abc import Set
from pathlib import Path
from typing import NamedTuple

from agent.host.services.containers.container_ends import ExitTracker
from agent.host.services.containers.container_inspection import Container, age_ms
from agent.host.services.containers.container_logs import parse_log_line
from agent.host.services.containers.container_state import (
    PODMAN_CLEANUP_MS,
    container_state,
    crash_reason,
    end_event,
    ended_on_request,
    error_cause,
    looks_like_requested_stop,
    mapping,
    parse_crashes,
    parse_time_ms,
)
from agent.host.services.expectations import Expectations
from agent.host.services.restart_loops import repeated_crashes, with_repeated_crashes
from agent.host.services.service import CRASH_SHOWN_MS, UNKNOWN_CRASH_REASON, Service
from agent.system.files.path_calls import call_on_path
from agent.system.processes.process_id import stat_of
from agent.system.runtime.event_log import wall_ms
from agent.text.cause_line import LINES_READ, cause_line
from agent.text.safe_text import elide
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

EVENTS_BEFORE_S = 600
"""Events are read from this many seconds before a container's exit."""
EVENTS_AFTER_S = 5
"""Events are read up to this many seconds after a container's exit."""
EVENTS_TIMEOUT_S = 0.5
END_TIMEOUT_S = 10.0
"""Timeout for the first request for the engine events that distinguish a stop from a crash."""
CAUSE_CELLS = 200
FIRST_START_MS = 10_000
"""Time after its creation within which `podman run` has tried to start a container."""
PODMAN_STOP_MS = 300
"""Time after a container's exit within which a waiting `podman stop` has noticed it, and begun its own cleanup."""
PODMAN_SAVES_ERRORS = (4, 4)
"""First Podman version that stores the error of a failed start in `State.Error`."""
PODMAN_CLEARS_ERRORS = (5, 3)
"""First Podman version whose `State.Error` is reliable.

Older versions may keep the error after a successful start, and also store the errors of harmless stops.
"""


class _Exit(NamedTuple):
    """Cached classification of one container exit."""

    finished_at: object
    was_stopped: bool


class ExitCauses:
    """Looks up why containers exited, and caches the results so that polling doesn't repeat the requests."""

    def __init__(self, ends: ExitTracker, expectations: Expectations) -> None:
        self._ends = ends
        self._expectations = expectations
        self._exits: dict[str, _Exit] = {}
        """Last unsuccessful exit of each container, by container id."""
        self._exits_without_events = BoundedDict[str, int]()
        """Time of the last exit whose events could not be read, by container id."""
        self._podman_stops = BoundedDict[tuple[str, object], bool]()
        """True for each exit that `podman stop` caused, by container id and exit time."""
        self._unverified_stops = BoundedDict[tuple[str, object], bool]()
        self._crashes: dict[str, str | None] = {}
        """Reason of the last readable exit of each restarted container; None for a clean exit."""
        self._log_lines = BoundedDict[str, tuple[object, str | None]]()
        """Exit time and explanatory log line of each crashed container, by container id."""
        self._failed_first_starts = BoundedDict[str, bool]()

    async def start_error(self, container: Container) -> str | None:
        """Returns why the last attempt to start a container failed; None if no failed attempt is known."""
        state = container.state
        if container_state(state)[0] not in ("stopped", "failed") or state.get("Status") == "dead":
            return None
        error = str(state.get("Error") or "")
        version = container.engine.libpod_version
        if not version or version >= PODMAN_CLEARS_ERRORS:
            return error_cause(error) if error else None

        # In older versions of Podman, the error is reliable only for a container that has never run.
        if parse_time_ms(state.get("StartedAt")) is not None or "state improper" in error:
            return None
        if error:
            return error_cause(error)
        if version < PODMAN_SAVES_ERRORS and await self._has_failed_first_start(container):
            return f"`podman start {container.name}` shows the error"
        return None

    async def _has_failed_first_start(self, container: Container) -> bool:
        """Returns True if Podman's events show that a container's first start failed: a `cleanup` without an `init`."""
        created_ms = parse_time_ms(container.details.get("Created"))
        if created_ms is None or is_just_created(container):
            return False
        if container.id not in self._failed_first_starts:
            until_s = (created_ms + FIRST_START_MS) / 1000
            events = await _past_events(container, created_ms / 1000, until_s, END_TIMEOUT_S)
            actions = {event.get("Action") for event in events or ()}
            self._failed_first_starts[container.id] = "cleanup" in actions and "init" not in actions
        return self._failed_first_starts[container.id]

    def retain(self, ids: Set[str]) -> None:
        """Drops the cached exits and crashes of containers that are not in `ids`."""
        self._exits = {id_: last for id_, last in self._exits.items() if id_ in ids}
        self._crashes = {id_: reason for id_, reason in self._crashes.items() if id_ in ids}

    async def cause_in_log(self, container: Container, *, may_read: bool = True) -> str | None:
        """Returns the log line that explains why a container exited. The log is read once per exit."""
        ended_at = container.state.get("FinishedAt")
        cached_for, line = self._log_lines.get(container.id, (None, None))
        if cached_for == ended_at or not may_read:
            return line
        with log_and_ignore(
            logger, "reading the log of an exited container", Refused, Unreachable, TimeoutError
        ):
            async with asyncio.timeout(EVENTS_TIMEOUT_S):
                raw_lines = container.engine.logs(container.id, LINES_READ, False, container.has_tty, None)
                lines = [parse_log_line(raw) async for raw in raw_lines]
            cause = cause_line((each["at_ms"], each["line"]) for each in lines)
            line = elide(cause, CAUSE_CELLS) or None
            self._log_lines[container.id] = ended_at, line
        return line

    async def recent_crash(self, container: Container, since_ms: int | None = None) -> str | None:
        """Returns the crash reason if the engine restarted a crashed container within the last minute, else None.

        Crashes before `since_ms` are ignored. After a restart, only the engine's events have the exit status.
        """
        started_ms = parse_time_ms(container.state.get("StartedAt")) or 0
        if not container.restarts:
            self._expectations.set_crashes(container.id, ())
        if not container.restarts or wall_ms() - started_ms > CRASH_SHOWN_MS:
            return None
        since_s = (since_ms or started_ms - CRASH_SHOWN_MS) / 1000
        events = await _past_events(container, since_s, wall_ms() / 1000)
        if events is not None:
            self._crashes[container.id] = crash_reason(events)
            # The earlier record of a crash wins, because later events may lack the start of its run.
            known = self._expectations.crashes(container.id)
            by_time = {crash.at_ms: crash for crash in (*parse_crashes(events), *known)}
            self._expectations.set_crashes(container.id, sorted(by_time.values())[-container.restarts :])
        return self._crashes.get(container.id, UNKNOWN_CRASH_REASON)

    def with_repeated_crashes(self, container: Container, row: Service) -> Service:
        """Returns a container's row, marked as failing if the container has crashed repeatedly within an hour."""
        count = repeated_crashes(self._expectations.crashes(container.id), wall_ms())
        return with_repeated_crashes(row, count, self._crashes.get(container.id))

    async def was_stopped(self, container: Container) -> bool:
        """Returns True if a container's unsuccessful exit was caused by a stop request rather than a crash."""
        ended_at = container.state.get("FinishedAt")
        ended_ms = parse_time_ms(ended_at)
        if container_state(container.state)[0] != "failed" or ended_ms is None:
            return False
        cached = self._exits.get(container.id)
        if cached is not None and cached.finished_at == ended_at:
            return cached.was_stopped
        if await self.has_podman_stopped(container):
            return True
        return await self._was_stopped_by_events(container, ended_ms)

    async def _was_stopped_by_events(self, container: Container, ended_ms: int) -> bool:
        """Returns True if the engine's events around a container's exit show a stop request rather than a crash.

        If the events are lost, guesses from the exit status and restart policy where that is safe. The result is cached
        once no further event can arrive.
        """
        until_ms = ended_ms + EVENTS_AFTER_S * 1000
        # Until then the stop event may still arrive, so an earlier result isn't cached.
        is_final = until_ms < wall_ms()
        events = await self._events_around_exit(container, ended_ms, min(until_ms, wall_ms()))
        # None means that the request failed, and [] that the engine has no events. `is_libpod` identifies Podman.
        if events is None and container.engine.is_libpod:
            # Podman keeps its events, so a later poll can still find the stop. Until then this exit is a crash.
            return False
        if not events and is_final and self._may_infer_cause(container):
            # The events are lost or unreadable, so guess. Podman starts no container after a boot,
            # which makes its restart policy useless as evidence.
            policy = "no" if container.engine.is_libpod else container.policy
            stopped = looks_like_requested_stop(container.state, policy)
        elif not events:
            return False
        else:
            parsed = (end_event(event, ended_ms) for event in events)
            stopped = ended_on_request(container.details, [event for event in parsed if event is not None])

        if is_final and events is not None:
            logger.debug(
                "container %s: stopped on request: %s (%d events)", container.name, stopped, len(events)
            )
            self._exits[container.id] = _Exit(container.state.get("FinishedAt"), stopped)
        return stopped

    def _may_infer_cause(self, container: Container) -> bool:
        """Returns True if it is safe to guess "stopped or crashed" for an exit whose engine events are missing."""
        if self._ends.has_alerted(container):
            return False  # expired events must not resolve an alert
        # Docker can drop an event within seconds. If Podman has none for a recent exit, its log is off or broken.
        return not (container.engine.is_libpod and self._ends.was_observed(container))

    async def _events_around_exit(
        self, container: Container, ended_ms: int, until_ms: int
    ) -> list[dict[str, object]] | None:
        # Only the first attempt per exit gets the long timeout; otherwise every poll would be slow.
        has_waited = self._exits_without_events.get(container.id) == ended_ms
        timeout_s = EVENTS_TIMEOUT_S if has_waited else END_TIMEOUT_S
        events = await _past_events(container, ended_ms / 1000 - EVENTS_BEFORE_S, until_ms / 1000, timeout_s)
        if events is None:
            self._exits_without_events[container.id] = ended_ms
        return events

    async def has_podman_stopped(self, container: Container) -> bool:
        """Returns True if `podman stop` caused a container's exit. Podman 5 sets a flag instead of sending an event."""
        if not container.engine.is_libpod or container.state.get("OOMKilled"):
            return False
        key = (container.id, container.state.get("FinishedAt"))
        if key not in self._podman_stops:
            # Only the first attempt per exit gets the long timeout; otherwise every poll would be slow.
            timeout_s = EVENTS_TIMEOUT_S if key in self._unverified_stops else END_TIMEOUT_S
            has_flag = await self._has_stop_flag(container, timeout_s)
            if has_flag is None:
                logger.debug("container %s: can't verify Podman's stop flag", container.name)
                self._unverified_stops[key] = True
                # The flag may stem from a reload signal, so trust it only with the exit status of a forced stop.
                return self._may_infer_cause(container) and looks_like_requested_stop(container.state, "no")
            self._podman_stops[key] = has_flag
        return self._podman_stops[key]

    async def _has_stop_flag(self, container: Container, timeout_s: float) -> bool | None:
        """Returns True if Podman's `StoppedByUser` flag shows that `podman stop` ended a container.

        `podman kill` sets the flag too, even for a mere reload signal. So the flag counts only if Podman's event log
        has no kill since the container started. Returns None if the flag is set, but that log is unreadable.
        """
        try:
            details = mapping(await container.engine.get(f"/libpod/containers/{container.id}/json"))
        except Refused as error:
            logger.debug("container %s: can't read Podman's stop flag: %s", container.name, error.code)
            return False
        if not mapping(details.get("State")).get("StoppedByUser"):
            return False

        started_s = (parse_time_ms(container.state.get("StartedAt")) or 0) / 1000
        # Every run has a start and a cleanup, so an empty response means that the events are lost.
        actions = ["start", "kill", "cleanup"]
        events = await _past_events(container, started_s, wall_ms() / 1000, timeout_s, event=actions)
        if events is None or not (events or self._may_infer_cause(container)):
            return None
        return not any(event.get("Action") == "kill" for event in events)


def is_just_created(container: Container) -> bool:
    """Returns True for a container that has never run, and whose first start may be in progress."""
    created_ago_ms = age_ms(container.details.get("Created"))
    has_run = parse_time_ms(container.state.get("StartedAt")) is not None
    return not has_run and created_ago_ms is not None and created_ago_ms < FIRST_START_MS


async def is_unsettled(container: Container) -> bool:
    """Returns True if Podman may still report a container's stop or start error, or restart the container."""
    if not container.engine.is_libpod:
        return False
    if is_just_created(container):
        return True
    ended_ago_ms = wall_ms() - (parse_time_ms(container.state.get("FinishedAt")) or 0)
    if container_state(container.state)[0] != "failed" or ended_ago_ms >= PODMAN_CLEANUP_MS:
        return False
    return ended_ago_ms < PODMAN_STOP_MS or not await _has_conmon_exited(container)


async def _has_conmon_exited(container: Container) -> bool:
    """Returns True if a container's monitor process is known to have exited. It waits for Podman's cleanup or restart."""
    with log_and_ignore(logger, "finding a container's conmon", Refused, OSError, ValueError):
        details = mapping(await container.engine.get(f"/libpod/containers/{container.id}/json"))
        pid_file = Path(str(details.get("ConmonPidFile")))
        return stat_of(int(await call_on_path(pid_file, pid_file.read_text))) is None
    return False


async def ended_by_itself(container: Container) -> bool:
    """Returns True if Docker's events prove that a container exited without a stop request. Always False for Podman."""
    ended_ms = parse_time_ms(container.state.get("FinishedAt"))
    if container.engine.is_libpod or ended_ms is None:
        return False
    events = await _past_events(container, ended_ms / 1000 - EVENTS_BEFORE_S, wall_ms() / 1000, END_TIMEOUT_S)
    if not events or not any(event.get("Action") == "die" for event in events):
        return False
    end_events = (end_event(event, ended_ms) for event in events)
    return not ended_on_request(container.details, filter(None, end_events))


async def _past_events(
    container: Container,
    since_s: float,
    until_s: float,
    timeout_s: float = EVENTS_TIMEOUT_S,
    **filters: list[str],
) -> list[dict[str, object]] | None:
    """Returns a container's events between two Unix times; None if the request fails or times out."""
    try:
        async with asyncio.timeout(timeout_s):
            return await container.engine.past_events(container.id, since_s, until_s, **filters)
    except (Refused, Unreachable, TimeoutError, ValueError) as error:
        logger.debug("container %s: can't read events: %s", container.name, type(error).__name__)
        return None
