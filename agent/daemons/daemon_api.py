"""The interface of a daemon in Python: the class `MeshDaemon`, and the values that its methods return."""

from typing import Any

from agent.daemons.daemon_controls import DaemonControl
from agent.protocol.daemon_health import DaemonHealth

Health = DaemonHealth | tuple[DaemonHealth, str]
HEALTHY = DaemonHealth.HEALTHY
SNAPSHOT_MAX_BYTES = 16 << 20


def degraded(reason: str) -> Health:
    """Returns a result for `MeshDaemon.health` which says that the daemon works only partly."""
    return DaemonHealth.DEGRADED, reason


def unhealthy(reason: str = "") -> Health:
    """Returns a result for `MeshDaemon.health` which says that the daemon doesn't work."""
    return DaemonHealth.UNHEALTHY, reason


class MeshDaemon:
    """Base class for a daemon written in Python.

    Implement `process` to do the work. The other methods report the daemon's state and preserve its data between runs.
    A daemon can't start or stop other daemons, read admin events or command the mesh.
    """

    name: str = ""

    def requirements(self) -> dict[str, Any]:
        """Returns the resources that the daemon needs, such as `{"cpu": 0.5, "memory": "512M"}`.

        The keys are those of `resources` in a spec, and all are optional. The agent calls this before it starts an
        `entry_point` daemon whose spec has no `resources`. For a `command` daemon, only the spec applies.
        """
        return {}

    async def process(self) -> None:
        """Does the daemon's work, until that is complete or the daemon is shut down.

        Returning is a clean exit. Raising an exception is a crash.
        """
        raise NotImplementedError

    def snapshot(self) -> bytes:
        """Returns the state to pass to the next run, at most 16 MiB. An empty result keeps the previous snapshot.

        If the daemon runs on one host at a time, the next run may be on another host. Called every 10 s and after a
        clean exit, but not after a crash, which the state may have caused.
        """
        return b""

    def restore(self, state: bytes) -> None:
        """Restores the last state that `snapshot` returned in an earlier run. Called before `process`."""

    def health(self) -> Health:
        """Returns the current health. Called about twice a second, so it must not block."""
        return HEALTHY

    def saturation(self) -> float | None:
        """Returns the fraction of the daemon's capacity that is in use, from 0 to 1, or None if unknown."""
        return None

    def on_control(self, control: DaemonControl) -> None:
        """Handles a control message from the agent, such as DrainStart.

        A daemon that overrides this method must return from `process` after a Shutdown. Without an override, a Shutdown
        cancels `process` immediately.
        """


def condition_of(health: Any) -> tuple[DaemonHealth, str]:
    """Converts a result of `MeshDaemon.health` to (health, reason). Raises ValueError if the result is invalid."""
    if isinstance(health, tuple):
        return DaemonHealth(health[0]), str(health[1]) if len(health) > 1 else ""
    return DaemonHealth(health), ""


def overrides(daemon: object, method: str) -> bool:
    """Returns True if a daemon instance or class overrides the named method of `MeshDaemon`."""
    daemon_class = daemon if isinstance(daemon, type) else type(daemon)
    implementation = getattr(daemon_class, method, None)
    return implementation is not None and implementation is not getattr(MeshDaemon, method)
