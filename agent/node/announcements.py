"""Announces that something has changed which the built-in alerts look at, so that their sender needn't ask all day.

The announcement is a new version of the node's record, which gossip brings to every member. The sender of alerts then
fetches the lists often for a while (`agent.alerts.poll_schedule`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from agent.core.lists.disks import OK

if TYPE_CHECKING:
    from agent.node.workload import Workload


def _daemons(workload: Workload) -> object:
    daemons = workload.engine.loop.snapshot.daemons
    return (
        [(name, each.intent, each.state, each.health, each.restarts) for name, each in daemons.items()],
        workload.engine.loop.snapshot.recent_failures[-1:],
        workload.failed_services.states(),
    )


def _events(workload: Workload) -> object:
    return workload.host_failures.last_event_ms()


def _disks(workload: Workload) -> object:
    return [(each.row.mount, each.row.state) for each in workload.disks.disks if each.row.state != OK]


def _hardware(workload: Workload) -> object:
    return workload.hardware.states()


def _checks(workload: Workload) -> object:
    return workload.checks.verdicts()


ANNOUNCED: Mapping[str, Callable[[Workload], object]] = {
    "failures source:boot": _events,
    "failures source:oom": _events,
    "daemons failing:yes": _daemons,
    "disks state:full,read_only,hanging": _disks,
    "hardware state:failing": _hardware,
    "checks state:down": _checks,
    "checks expiring:yes": _checks,
}
"""For each condition, a value that changes whenever an alert about this node's rows may begin or end. A view with any other
condition is fetched often all day."""
