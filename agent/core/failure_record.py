"""Record of a failure, as the state, the snapshot and the journal have it."""

from __future__ import annotations

import msgspec

AGENT_SOURCE = "agent"
"""Source of the failures of the agent's own parts. It is also the target if an error belongs to no part."""


class FailureRecord(msgspec.Struct, frozen=True):
    """A failure that the node survived. `retry_after_ms` is a duration, `until_ms` a loop time."""

    at_ms: int
    source: str
    action: str | None
    target: int | str | None
    reason: str
    retry_after_ms: int | None = None
    until_ms: int | None = None

    @property
    def cause(self) -> tuple[str, str | None, int | str | None, str]:
        """Failure without its times."""
        return self.source, self.action, self.target, self.reason
