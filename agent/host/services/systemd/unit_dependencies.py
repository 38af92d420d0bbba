"""Finds the dependency whose crash made systemd stop a service.

The journal shows the same stop job as after `systemctl stop`, so the state of the dependencies has to decide.
"""

from __future__ import annotations

import contextlib
import logging
from typing import NamedTuple

from agent.host.services.service import unit_state
from agent.host.services.systemd.systemd_dbus import SystemdConnection
from agent.host.services.systemd.unit_ends import cause_from_timestamps, dependency_names, read_snapshot
from agent.spec.unit_names import SUFFIX
from discovery.errors import Refused

logger = logging.getLogger(__name__)


class _Unit(NamedTuple):
    """Unit of any type. `left_active_us` is the monotonic time at which its last run ended or began to stop."""

    name: str
    path: str
    left_active_us: int
    has_job: bool


async def crashed_dependency(manager: SystemdConnection, name: str, path: str) -> str | None:
    """Returns the unit that went down without a request and took a stopped service with it, also indirectly; or None."""
    (ready_us,) = await manager.get_all(path, "Unit.ActiveEnterTimestampMonotonic")
    stopped = [await _read_unit(manager, name)]
    visited = {name}
    while stopped:
        dependent = stopped.pop()
        binding = await _binding_dependencies(manager, dependent.path)
        # These pass on a stop job, but not a crash.
        others = await dependency_names(
            manager, dependent.path, "Unit.Requires", "Unit.Requisite", "Unit.PartOf"
        )
        for other in (*binding, *others):
            dependency = await _read_unit(manager, other)
            went_down = dependency.left_active_us > ready_us
            if went_down and other in binding and await _has_crashed(manager, dependency, dependent):
                logger.debug("%s was stopped because %s went down", name, other)
                return other
            # A unit between the two may still wait for its own stop job.
            if (went_down or dependency.has_job) and other not in visited:
                visited.add(other)
                stopped.append(dependency)
    return None


async def _binding_dependencies(manager: SystemdConnection, path: str) -> list[str]:
    """Returns the units whose end, for whatever reason, stops this unit."""
    names = await dependency_names(manager, path, "Unit.BindsTo")
    with contextlib.suppress(Refused):  # systemd before 249 lacks this property
        names += await dependency_names(manager, path, "Unit.StopPropagatedFrom")
    return names


async def _read_unit(manager: SystemdConnection, name: str) -> _Unit:
    path = await manager.load_unit(name)
    left_active_us, (job_id, _) = await manager.get_all(path, "Unit.ActiveExitTimestampMonotonic", "Unit.Job")
    return _Unit(name, path, left_active_us, bool(job_id))


async def _has_crashed(manager: SystemdConnection, dependency: _Unit, dependent: _Unit) -> bool:
    """Returns True if a dependency went down without a stop job, even if it runs again."""
    (ordered_after,) = await manager.get_all(dependent.path, "Unit.After")
    went_down_first = dependent.has_job or dependency.left_active_us < dependent.left_active_us
    if dependency.name in ordered_after and went_down_first:
        return True  # a stop job would have waited for the dependent to stop
    if not dependency.name.endswith(SUFFIX):
        return dependency.name.endswith(".device")  # no job can stop a device
    service = await read_snapshot(manager, dependency.path)
    state = unit_state(service.active, service.sub)
    if state == "restarting" or cause_from_timestamps(service) == "itself":
        return True
    if state in ("stopping", "stopped", "failed"):
        has_failed_to_start = service.started_us > service.ready_us
        return state == "failed" and has_failed_to_start
    (restarts,) = await manager.get_all(dependency.path, "Service.NRestarts")  # a manual start resets this
    return bool(restarts)
