"""Finds the dependency whose crash made systemd stop a service.

In the journal, such a stop looks the same as a manual `systemctl stop`. This module tells them apart by inspecting the
state of the service's dependencies.
"""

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
    """State of a unit in a dependency chain. `left_active_us` is the monotonic time at which it last ceased to be
    active.
    """

    name: str
    path: str
    left_active_us: int
    has_job: bool


async def crashed_dependency(manager: SystemdConnection, name: str, path: str) -> str | None:
    """Returns the direct or indirect dependency whose crash made systemd stop a service; None if there is none."""
    (ready_us,) = await manager.get_all(path, "Unit.ActiveEnterTimestampMonotonic")
    to_visit = [await _read_unit(manager, name)]
    visited = {name}
    while to_visit:
        dependent = to_visit.pop()
        binding = await _binding_dependencies(manager, dependent.path)
        # These dependencies propagate a requested stop, but not a crash.
        non_binding = await dependency_names(
            manager, dependent.path, "Unit.Requires", "Unit.Requisite", "Unit.PartOf"
        )
        for dependency_name in (*binding, *non_binding):
            dependency = await _read_unit(manager, dependency_name)
            went_down = dependency.left_active_us > ready_us
            if (
                went_down
                and dependency_name in binding
                and await _has_crashed(manager, dependency, dependent)
            ):
                logger.debug("%s was stopped because %s went down", name, dependency_name)
                return dependency_name
            # A unit in the middle of the chain may still wait for its own stop job.
            if (went_down or dependency.has_job) and dependency_name not in visited:
                visited.add(dependency_name)
                to_visit.append(dependency)
    return None


async def _binding_dependencies(manager: SystemdConnection, path: str) -> list[str]:
    """Returns a unit's `BindsTo=` and `StopPropagatedFrom=` dependencies. systemd stops the unit if one goes down."""
    names = await dependency_names(manager, path, "Unit.BindsTo")
    with contextlib.suppress(Refused):  # systemd before 249 lacks this property
        names += await dependency_names(manager, path, "Unit.StopPropagatedFrom")
    return names


async def _read_unit(manager: SystemdConnection, name: str) -> _Unit:
    path = await manager.load_unit(name)
    left_active_us, (job_id, _) = await manager.get_all(path, "Unit.ActiveExitTimestampMonotonic", "Unit.Job")
    return _Unit(name, path, left_active_us, bool(job_id))


async def _has_crashed(manager: SystemdConnection, dependency: _Unit, dependent: _Unit) -> bool:
    """Returns True if `dependency` crashed instead of being stopped by systemd, even if it has since restarted."""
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
