"""Defines `FailureRecord`, which describes a node's failure in memory, in state snapshots and in the journal."""

import msgspec

AGENT_SOURCE = "agent"
"""The `source` of failures in the agent's own components, and the `target` if the component is unknown."""


class FailureRecord(msgspec.Struct, frozen=True):
    """A non-fatal failure on a node, such as an action that failed.

    `retry_after_ms` is a duration. `until_ms` is a point in time on the clock of the node's reconciliation loop.
    """

    at_ms: int
    source: str
    action: str | None
    target: int | str | None
    reason: str
    retry_after_ms: int | None = None
    until_ms: int | None = None

    @property
    def cause(self) -> tuple[str, str | None, int | str | None, str]:
        """The fields that identify repeats of a failure: source, action, target and reason."""
        return self.source, self.action, self.target, self.reason
