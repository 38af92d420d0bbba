"""State machine for a node's maintenance mode.

An operator's op moves the node to ENTERING or EXITING immediately. Every other transition is first committed
(`CommitMaintenanceTransition`) and applied only when `MaintenanceObserved` arrives, so that all nodes see the same
sequence. Duplicate and outdated observations are ignored.
"""

import msgspec

from agent.protocol.maintenance_state import MaintenanceState
from discovery.identity import id_text

ACTIVE = MaintenanceState.ACTIVE
ENTERING = MaintenanceState.ENTERING
MAINTENANCE = MaintenanceState.MAINTENANCE
EXITING = MaintenanceState.EXITING
RECOVERY = MaintenanceState.RECOVERY
DRAIN_FAILED = MaintenanceState.DRAIN_FAILED

ENTERED_FROM = frozenset({ACTIVE, RECOVERY, EXITING, DRAIN_FAILED})
EXITED_FROM = frozenset({ENTERING, MAINTENANCE, DRAIN_FAILED})
LEGAL_TRANSITIONS: frozenset[tuple[MaintenanceState, MaintenanceState]] = frozenset(
    {(state, ENTERING) for state in ENTERED_FROM}
    | {(state, EXITING) for state in EXITED_FROM}
    | {(ENTERING, MAINTENANCE), (ENTERING, DRAIN_FAILED), (EXITING, RECOVERY), (RECOVERY, ACTIVE)}
)
"""The legal transitions."""

DRAINING = frozenset({ENTERING, MAINTENANCE, DRAIN_FAILED})
"""States in which the node runs no daemons, doesn't count as a holder, and is shown as Draining."""


class Maintenance(msgspec.Struct):
    """This node's maintenance state. Its times are on the engine's clock, as read at a tick."""

    state: MaintenanceState = ACTIVE
    since_ms: int | None = None
    """Time of the last transition; None if the node was always active."""
    deadline_at_ms: int | None = None
    """Deadline for entering maintenance; None in every other state."""
    reason: str = ""
    """Reason why the drain failed."""
    by: str | None = None
    op_id: str | None = None

    @property
    def draining(self) -> bool:
        return self.state in DRAINING

    def enter(self, now_ms: int, deadline_ms: int, by: str | None, op_id: str | None) -> bool:
        """Starts entering maintenance, with `deadline_ms` allowed for draining the node.

        If the node is already entering maintenance, its deadline is replaced. Returns False if maintenance can't be
        entered from the current state.
        """
        if self.state is not ENTERING and self.state not in ENTERED_FROM:
            return False
        if self.state is not ENTERING:
            self._set_state(ENTERING, now_ms)
        self.deadline_at_ms = now_ms + max(0, deadline_ms)
        self.by = by
        self.op_id = op_id
        return True

    def exit(self, now_ms: int, by: str | None, op_id: str | None) -> bool:
        """Starts to leave maintenance, or cancels entering it. Returns False if it has no effect."""
        if self.state not in EXITED_FROM:
            return False
        self._set_state(EXITING, now_ms)
        self.by = by
        self.op_id = op_id
        return True

    def observe(
        self, state: MaintenanceState, reason: str | None, now_ms: int, deadline_ms: int
    ) -> bool | None:
        """Changes the maintenance state after the change was recorded durably.

        Returns True if the state changed, False if the node was already in `state`, and None if the transition is illegal.
        `deadline_ms` is the time allowed for draining if the new state is ENTERING.
        """
        if state is self.state:
            return False
        if (self.state, state) not in LEGAL_TRANSITIONS:
            return None
        self._set_state(state, now_ms)
        if state is ENTERING:
            self.deadline_at_ms = now_ms + deadline_ms
        if state is DRAIN_FAILED:
            self.reason = reason or "its deadline passed"
        return True

    def _set_state(self, state: MaintenanceState, now_ms: int) -> None:
        self.state = state
        self.since_ms = now_ms
        self.deadline_at_ms = None
        self.reason = ""


def next_transition(
    maintenance: Maintenance, now_ms: int, left: list[str], unhealthy: bool, recovery_ramp_ms: int
) -> tuple[MaintenanceState, str | None] | None:
    """Returns (next state, reason) if a maintenance transition is due, and otherwise None.

    `left` describes the daemons, replicas and artifacts that are still on this node. `unhealthy` is True if a daemon that
    should run isn't healthy yet. A node that becomes empty in the same tick in which its deadline expires has met the
    deadline.
    """
    state = maintenance.state
    since_ms = maintenance.since_ms or 0
    if state is ENTERING:
        if not left:
            return MAINTENANCE, None
        deadline_ms = maintenance.deadline_at_ms
        if deadline_ms is not None and now_ms >= deadline_ms:
            took_s = (deadline_ms - since_ms) / 1000
            return DRAIN_FAILED, f"not empty after {took_s:g} s: {', '.join(left)}"
    elif state is EXITING and not unhealthy:
        return RECOVERY, None
    elif state is RECOVERY and not unhealthy and now_ms >= since_ms + recovery_ramp_ms:
        return ACTIVE, None
    return None


def exempt_chains(node: int) -> tuple[str, ...]:
    """Returns the replicated logs that a node keeps even in maintenance: the admin chain and its own journal."""
    return ("admin", f"node/{id_text(node)}")
