"""Interfaces of the units and containers that a spec adopts, as the supervisor uses them.

`agent.host.services` implements them with systemd and the container engines.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from agent.core.daemon_health import Condition
from agent.spec.spec_file import DaemonSpec

TAKEN_OVER_MS = 1_000
"""Age from which on a program that is reported as started was not started by this agent."""


def taken_over_text(running_ms: int) -> str:
    """Returns the reason of a start that was none: the program had run before; empty for a real start."""
    if running_ms < TAKEN_OVER_MS:
        return ""
    from agent.core.formatting import age  # imported here because an idle agent needs no views

    return f"taken over after running for {age(running_ms)}"


class AdoptedUnit(Protocol):
    """One unit or container."""

    spec: DaemonSpec
    up: bool
    unknown_reason: str
    """Says that its manager doesn't answer; empty while it does."""

    @property
    def stop_requested(self) -> bool:
        """True while the unit stops on request of this agent."""

    @property
    def condition(self) -> Condition: ...

    @property
    def health_known(self) -> bool:
        """True if some health check of it has a result."""

    @property
    def timer_trouble(self) -> str:
        """Says that the timer which has to start the unit is stopped; empty if it isn't."""

    @property
    def status(self) -> str:
        """Says in a few words what the unit is, and what it does now."""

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
        """Leaves all of them running, because the agent ends."""
