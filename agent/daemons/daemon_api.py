"""The interface of a daemon in Python: the class `MeshDaemon`, and the values that its methods return."""

from __future__ import annotations

from typing import Any, TypeAlias

from agent.core.daemon_health import DaemonHealth
from agent.daemons.daemon_controls import DaemonControl

Health: TypeAlias = DaemonHealth | tuple[DaemonHealth, str]
HEALTHY = DaemonHealth.HEALTHY
SNAPSHOT_MAX_BYTES = 16 << 20


def degraded(reason: str) -> Health:
    """Returns the health of a daemon that works, but not as it should."""
    return DaemonHealth.DEGRADED, reason


def unhealthy(reason: str = "") -> Health:
    """Returns the health of a daemon that does not work."""
    return DaemonHealth.UNHEALTHY, reason


class MeshDaemon:
    """A daemon in Python. `process` does its work; the other methods tell its state and keep its data between runs.

    A daemon can't start or stop other daemons, read admin events or command the mesh."""

    name: str = ""

    def requirements(self) -> dict[str, Any]:
        """Returns the resources that it needs, each optional: `{"cpu": 0.5, "memory": "512M"}`.

        The keys are those of `resources` in a spec. The agent asks a class (`entry_point`) before the start, where
        the spec has no `resources`. For a program (`command`) only the spec counts."""
        return {}

    async def process(self) -> None:
        """Runs until the work is done or the daemon is told to end.

        To return is a clean exit, to raise is a crash."""
        raise NotImplementedError

    def snapshot(self) -> bytes:
        """Returns the state for the next run, 16 MiB at most. Nothing keeps the one before.

        If the daemon runs on one host at a time, the next run may be on another one. Called every 10 s and at a clean
        end, but not after a crash: the state may have caused it."""
        return b""

    def restore(self, state: bytes) -> None:
        """Takes the data that `snapshot` returned last in an earlier run. Called before `process`."""

    def health(self) -> Health:
        """Returns the present health. Called about twice a second, so it has to return at once."""
        return HEALTHY

    def saturation(self) -> float | None:
        """Returns the used part of the daemon's capacity, 0 to 1; None when that is unknown."""
        return None

    def on_control(self, control: DaemonControl) -> None:
        """Takes a control of the agent, such as a drain.

        A daemon that overrides this method has to let `process` return after a Shutdown. In a daemon that doesn't,
        `process` is cancelled at once."""


def condition_of(health: Any) -> tuple[DaemonHealth, str]:
    """Returns health and reason of a value that `health()` returned. ValueError when it is no health."""
    if isinstance(health, tuple):
        return DaemonHealth(health[0]), str(health[1]) if len(health) > 1 else ""
    return DaemonHealth(health), ""


def overrides(daemon: object, method: str) -> bool:
    """Returns True when a daemon, or its class, has its own version of a method of `MeshDaemon`."""
    daemon_class = daemon if isinstance(daemon, type) else type(daemon)
    own = getattr(daemon_class, method, None)
    return own is not None and own is not getattr(MeshDaemon, method)
