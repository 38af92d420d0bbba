"""Announces that something has changed which the built-in alerts look at, so that their sender needn't ask all day.

The announcement is a new version of the node's record, which gossip brings to every member. The sender of alerts then
fetches the lists often for a while (`agent.alerts.poll_schedule`).
"""

from __future__ import annotations

import time
from math import inf

from agent.core.lists.disks import OK
from agent.node.parts import Parts
from agent.node.workload import Workload

APART_S = 60.0
"""Least time between two announcements. The sender still fetches often then, and finds what changes in between."""


class Announcements:
    """Compares the state of one node with the one that it has announced last."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._announced: object = None
        self._announced_s = -inf

    def check(self) -> None:
        """Announces a change, if there is one and an alert is in force."""
        parts, now = self._parts, time.monotonic()
        alerts = parts.api.methods.alerts
        if not alerts.spec or parts.base.life.stopping or now < self._announced_s + APART_S:
            return
        if (state := _watched_state(parts.workload)) != self._announced:
            self._announced, self._announced_s = state, now
            parts.gossip.swim.update_self(now)
            parts.gossip.pool.flush()
            alerts.members_changed()


def _watched_state(workload: Workload) -> object:
    """Returns a value that changes whenever a built-in alert about this node's rows may begin or end."""
    snapshot = workload.engine.loop.snapshot
    daemons = snapshot.daemons
    return (
        [(name, each.intent, each.state, each.health, each.restarts) for name, each in daemons.items()],
        snapshot.recent_failures[-1:],
        workload.failed_services.states(),
        workload.host_failures.last_event_ms(),
        [(each.row.mount, each.row.state) for each in workload.disks.disks if each.row.state != OK],
        workload.hardware.states(),
        workload.checks.verdicts(),
    )
