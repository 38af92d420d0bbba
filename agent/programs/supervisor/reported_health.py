"""The health of one daemon: the worse of its own report and the result of its health check."""

import asyncio
from collections.abc import Callable

from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.protocol.daemon_health import HEALTHY_CONDITION, Condition, DaemonHealth

PUBLISH_INTERVAL_S = 0.2
SATURATION_STEP = 0.01
"""The smallest change of the saturation that is published."""
_SEVERITY = {DaemonHealth.HEALTHY: 0, DaemonHealth.DEGRADED: 1, DaemonHealth.UNHEALTHY: 2}


def worse(one: Condition, other: Condition) -> Condition:
    """Returns the worse of two (health, reason) pairs. If they are equally severe, their reasons are joined."""
    health, reason = one
    other_health, other_reason = other
    if _SEVERITY[health] != _SEVERITY[other_health]:
        return one if _SEVERITY[health] > _SEVERITY[other_health] else other
    reasons = dict.fromkeys(filter(None, (reason, other_reason)))
    return health, "; ".join(reasons)


class HealthState:
    """Publishes changes of a daemon's health and saturation, at most every 0.2 s and only after `start`."""

    def __init__(
        self,
        daemon: str,
        on_event: Callable[[DaemonLifecycle], None],
        reported: Condition = HEALTHY_CONDITION,
    ) -> None:
        self.reported = reported
        self.check_result = HEALTHY_CONDITION
        self.saturation: float | None = None
        self._daemon = daemon
        self._on_event = on_event
        self._published = HEALTHY_CONDITION
        self._published_saturation: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._started = False

    @property
    def condition(self) -> Condition:
        return worse(self.reported, self.check_result)

    def start(self) -> None:
        """Starts publishing changes, beginning with the current state if it differs from the healthy default."""
        self._started = True
        self.publish()

    def publish(self) -> None:
        """Publishes any change of the daemon's health or saturation, but no sooner than 0.2 s after the previous change."""
        if not self._started or self._timer is not None:
            return
        condition = self.condition
        if condition == self._published and not self._saturation_has_changed():
            return
        if condition != self._published:
            self._published = condition
            self._on_event(DaemonLifecycle(self._daemon, "health", *condition))
        if self._saturation_has_changed():
            self._published_saturation = self.saturation
            self._on_event(DaemonLifecycle(self._daemon, "saturation", saturation=self.saturation))
        self._timer = asyncio.get_running_loop().call_later(PUBLISH_INTERVAL_S, self._on_timer)

    def close(self) -> None:
        """Stops publishing the daemon's health changes, and cancels any delayed update."""
        self._started = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        self._timer = None
        self.publish()

    def _saturation_has_changed(self) -> bool:
        if self.saturation is None or self._published_saturation is None:
            return self.saturation is not self._published_saturation
        change = abs(self.saturation - self._published_saturation)
        return change >= SATURATION_STEP or (change > 0 and self.saturation in (0.0, 1.0))
