"""Interfaces of the units and containers that a spec adopts, as the supervisor uses them.

`agent.host.services` implements them with systemd and the container engines.
"""

from collections.abc import Sequence
from typing import Protocol

from agent.protocol.daemon_health import Condition
from agent.spec.spec_file import DaemonSpec
lazy from agent.text.formatting import age

TAKEN_OVER_MS = 1_000
"""Uptime above which a newly reported daemon is considered adopted rather than started by this agent."""


def adoption_reason(running_ms: int) -> str:
    """Returns "taken over after running for …", the text for the start event of an already running daemon.

    Returns "" if the daemon has only just started.
    """
    if running_ms < TAKEN_OVER_MS:
        return ""

    return f"taken over after running for {age(running_ms)}"


class AdoptedUnit(Protocol):
    """A systemd unit or container that the spec manages as a daemon."""

    spec: DaemonSpec
    up: bool
    unknown_reason: str
    """Error message while systemd or the container engine is unresponsive, and otherwise empty."""

    @property
    def stop_requested(self) -> bool:
        """True while the unit is stopping at this agent's request."""

    @property
    def condition(self) -> Condition: ...

    @property
    def health_known(self) -> bool:
        """True if the spec defines a health check for the unit, or its service manager reports a health status.

        The spec's health check needn't have run yet.
        """

    @property
    def timer_problem(self) -> str:
        """Error message if the systemd timer that should start the unit is stopped, and otherwise empty."""

    @property
    def status(self) -> str:
        """A short description of the unit and its current state."""

    @property
    def pid(self) -> int | None: ...

    @property
    def version(self) -> str: ...

    async def start(self) -> None: ...

    def stop(self, timeout_s: float) -> None: ...


class AdoptedUnits(Protocol):
    """All adopted units and containers of this node."""

    def of(self, name: str) -> AdoptedUnit | None: ...

    def all(self) -> Sequence[AdoptedUnit]: ...

    def release(self) -> None:
        """Stops managing the units and leaves them running. Called when the agent exits."""
