"""Determines why a systemd service that used to run is down, so that `Expectations` can decide whether to alert."""

import itertools
import logging
from dataclasses import dataclass
from os import CLD_EXITED

from agent.host.services.expectations import (
    EXPECTED_AFTER_MS,
    RESUME_WITHIN_MS,
    Boot,
    Observation,
    Status,
    TrackedService,
)
from agent.host.services.service import signal_text, unit_reason, unit_state
from agent.host.services.systemd.journalctl import with_message
from agent.host.services.systemd.systemd_dbus import SystemdConnection
from agent.host.services.systemd.unit_dependencies import crashed_dependency
from agent.host.services.systemd.unit_details import active_triggers, has_unmet_condition, starts_with_host
from agent.host.services.systemd.unit_ends import (
    LONG_RESTART_DELAY_US,
    Cause,
    UnitSnapshot,
    cause_from_timestamps,
    inactive_dependency,
    monotonic_us,
    read_snapshot,
    stopped_dependency,
)
from agent.host.services.systemd.unit_lifetime import read_lifetime
from agent.host.services.systemd.unit_rows import UnitDescriber
from agent.text.cause_line import looks_like_error
from discovery.errors import Refused

logger = logging.getLogger(__name__)

NEVER_IDLE = ("docker.service",)
"""Socket-activated services that must run all the time. While Docker is down, its containers aren't monitored."""
REQUIRES = "it requires {}, which is not active"
STRANDED = "systemd stopped it when {} went down, and has not started it again"
UNKNOWN_INTENT = "the agent can't tell from the journal whether the stop was requested"


@dataclass
class UnitObserver:
    """Observes the services of one systemd instance during one poll."""

    manager: SystemdConnection
    describer: UnitDescriber
    boot: Boot

    async def observe(self, name: str, tracked: TrackedService) -> Observation:
        """Classifies the current state of a service. `tracked` is the state that earlier polls have stored."""
        try:
            path = await self.manager.load_unit(name)
            unit = await read_snapshot(self.manager, path)
            observation = await self._classify(name, path, unit, tracked)
            (changed_us,) = await self.manager.get_all(path, "Unit.StateChangeTimestampMonotonic")
        except Refused as error:
            logger.debug("can't observe %s: %s", name, error)
            return Observation("unknown")
        # If the unit changed meanwhile, the readings may mix two states, such as both halves of a restart.
        return observation if changed_us == unit.changed_us else Observation("unknown")

    async def _classify(
        self, name: str, path: str, unit: UnitSnapshot, tracked: TrackedService
    ) -> Observation:
        state = unit_state(unit.active, unit.sub)
        if state == "running" and unit.sub != "exited":
            return Observation("running")
        if not await self._is_meant_to_run(name, path):
            return Observation("released")

        if state == "restarting":
            (delay_us,) = await self.manager.get_all(path, "Service.RestartUSec")
            if delay_us >= LONG_RESTART_DELAY_US:
                return await self._exit_observation(name, unit, tracked)
        if state in ("starting", "stopping", "restarting"):
            return Observation("pending", reason=f"still {state}")
        if unit.has_job and not self._is_stop_classified(unit, tracked):
            return Observation("pending", reason="waiting for other units; see `systemctl list-jobs`")
        if unit.sub == "exited":
            # The command of a `RemainAfterExit=yes` service may finish, but a forking service should leave a daemon.
            if unit.code == CLD_EXITED and unit.service_type != "forking":
                return Observation("released")
            # systemd keeps an init script active after its daemon has died.
            return await self._exit_observation(name, unit, tracked)
        return await self._classify_inactive(name, path, unit, tracked)

    async def _classify_inactive(
        self, name: str, path: str, unit: UnitSnapshot, tracked: TrackedService
    ) -> Observation:
        """Classifies an inactive or failed service that is configured to run all the time."""
        if unit.result == "exec-condition" or await has_unmet_condition(self.manager, path):
            return Observation("released")
        if self._is_stop_classified(unit, tracked):
            if tracked.note and not tracked.is_expected and await self._is_left_down(path, unit):
                reason = f"down for over an hour: {tracked.note}"
                run_ms = (unit.stopping_us - unit.ready_us) // 1000
                return Observation("ended", run_ms, reason, stopped_us=tracked.stopped_us)
            # An earlier poll classified this stop. Only a service that lost a dependency is still expected then.
            status: Status = "stranded" if tracked.is_expected else "stopped"
            return _down_observation(tracked.stopped_us, status, tracked.missing or tracked.note)

        cause = await self.describer.ends.cause(self.manager.bus, name, unit)
        if cause == "requested":
            return await self._classify_stop(name, path, unit)
        if not unit.started_us and tracked.boot != self.boot.id:
            return await self._classify_not_started(path)
        return await self._classify_exit(name, path, unit, tracked, cause)

    async def _classify_exit(
        self, name: str, path: str, unit: UnitSnapshot, tracked: TrackedService, cause: Cause | None
    ) -> Observation:
        """Classifies a service that went down without any evidence of a stop request."""
        if cause == "itself" and cause_from_timestamps(unit) != "itself":
            # A restart may have stopped the service, and then been unable to start it.
            dependency = await inactive_dependency(self.manager, path)
            if dependency is not None:
                return Observation("ended", reason=REQUIRES.format(dependency))
        if cause == "itself" or unit.active == "failed":
            return await self._exit_observation(name, unit, tracked)
        if cause is None:
            # The journal may still show the cause at a later poll.
            return Observation("unknown")
        if not tracked.is_established:
            return Observation("released")
        return _down_observation(unit.changed_us, "noted", UNKNOWN_INTENT)

    async def _is_left_down(self, path: str, unit: UnitSnapshot) -> bool:
        """Returns True if a service has been down for an hour, although its dependencies are no longer stopped."""
        if (monotonic_us() - unit.changed_us) // 1000 < RESUME_WITHIN_MS:
            return False
        dependency = await stopped_dependency(self.manager, path, unit)
        if dependency is None:
            return await inactive_dependency(self.manager, path) is None
        (active,) = await self.manager.get_all(await self.manager.load_unit(dependency), "Unit.ActiveState")
        return bool(active == "active")

    def _is_stop_classified(self, unit: UnitSnapshot, tracked: TrackedService) -> bool:
        """Returns True if an earlier poll has classified a service's last stop, and the service hasn't started since."""
        return tracked.boot == self.boot.id and unit.started_us < tracked.stopped_us

    async def _classify_stop(self, name: str, path: str, unit: UnitSnapshot) -> Observation:
        """Classifies a service that systemd has stopped, as opposed to one that exited by itself.

        The status is `stranded` if a dependency crashed, `noted` if the service was stopped along with a dependency,
        and otherwise `stopped` (on request).
        """
        dependency = await crashed_dependency(self.manager, name, path)
        if dependency is not None:
            return _down_observation(unit.changed_us, "stranded", STRANDED.format(dependency))
        dependency = await stopped_dependency(self.manager, path, unit)
        if dependency is not None:
            return _down_observation(unit.changed_us, "noted", f"systemd stopped it along with {dependency}")
        return _down_observation(unit.changed_us, "stopped")

    async def _is_meant_to_run(self, name: str, path: str) -> bool:
        """Returns True if a service is configured to start at boot, and is neither a task nor activated on demand."""
        manager = self.manager
        canonical_name, load, bus_name = await manager.get_all(
            path, "Unit.Id", "Unit.LoadState", "Service.BusName"
        )
        # An upgrade can rename a unit, and keep the old name as an alias.
        if canonical_name != name or load in ("not-found", "masked"):
            return False
        if not await starts_with_host(manager, path):
            return False
        if await read_lifetime(manager, name, path) != "long_running":
            return False
        # CUPS and libvirtd start at boot, but exit when idle.
        if name not in NEVER_IDLE and await active_triggers(manager, name):
            return False
        # A direct connection can't list the activatable names of the user's bus.
        if manager.bus.uid is not None:
            return not bus_name
        return not (bus_name and bus_name in await manager.activatable_names())

    async def _classify_not_started(self, path: str) -> Observation:
        """Classifies a service that systemd hasn't started since the boot, and isn't about to start."""
        if not await self._is_wanted_in_this_boot(path):
            return Observation("released")
        (load,) = await self.manager.get_all(path, "Unit.LoadState")
        if load != "loaded":
            return Observation("pending", reason="its unit file is invalid")
        dependency = await inactive_dependency(self.manager, path)
        if dependency is not None:
            return Observation("pending", reason=REQUIRES.format(dependency))
        return Observation("pending", reason="systemd did not start it")

    async def _is_wanted_in_this_boot(self, path: str) -> bool:
        """Returns False for a service that is enabled only for an unused target, such as a graphical session."""
        dependents = await self.manager.get_all(path, "Unit.WantedBy", "Unit.RequiredBy", "Unit.BoundBy")
        for name in itertools.chain(*dependents):
            other = await self.manager.load_unit(name)
            active, (job_id, _) = await self.manager.get_all(other, "Unit.ActiveState", "Unit.Job")
            if active != "inactive" or job_id or await starts_with_host(self.manager, other):
                return True
        return False

    async def _exit_observation(self, name: str, unit: UnitSnapshot, tracked: TrackedService) -> Observation:
        """Returns the observation of an unrequested exit, with the length of the run and the reason from the journal."""
        run_end_us = unit.changed_us if unit.sub == "exited" else unit.stopping_us
        run_ms = max(0, run_end_us - unit.ready_us) // 1000
        message = ""
        if tracked.is_established or run_ms >= EXPECTED_AFTER_MS:
            messages = self.describer.failure_messages
            message = await messages.message_of(name, unit.changed_us, own=self.manager.bus.own)
        # The last line that a killed or vanished process logged is rarely the cause.
        has_exited = unit.code == CLD_EXITED
        is_relevant = has_exited or looks_like_error(message)
        return Observation("ended", run_ms, with_message(_end_text(unit), message if is_relevant else ""))


def _end_text(unit: UnitSnapshot) -> str:
    failure = unit_reason(unit.result, unit.status, unit.code)
    if failure is not None:
        return failure
    if unit.code == CLD_EXITED:
        return f"exited unexpectedly with status {unit.status}"
    if unit.code:
        return f"killed by {signal_text(unit.status)}"
    return "its processes have ended unexpectedly"


def _down_observation(stopped_us: int, status: Status, reason: str = "") -> Observation:
    down_ms = (monotonic_us() - stopped_us) // 1000
    return Observation(status, reason=reason, down_ms=down_ms, stopped_us=stopped_us)
