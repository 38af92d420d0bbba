"""Lifecycle of this node: its state, and the reason for that state.

The state is never set directly. It follows from the known facts, in this order of precedence: leaving, updating, not
joined, drained or in maintenance, degraded. So an operator's drain wins over automatic health, and the end of an update
restores the state that the update interrupted. `lifecycle.can_transition` decides if a transition is legal.
"""

from collections.abc import Mapping

import msgspec

from agent.programs.reconciler.inputs import AdminOp, Leaving, Started, Stopping, UpdateFailed
from agent.programs.reconciler.maintenance import DRAINING, EXITED_FROM, Maintenance
from agent.programs.reconciler.tuning import EngineConfig
from agent.protocol.maintenance_state import MaintenanceState
from discovery.errors import Refused
from discovery.lifecycle import Cause, State, can_transition


class Transition(msgspec.Struct, frozen=True):
    """A change of this node's state, such as from Alive to Draining.

    `old` is None for the first state of a newly started agent, unless it replaced a running agent process.
    """

    at_ms: int
    old: State | None
    new: State
    reason: str
    by: str | None = None
    op_id: str | None = None


class Drain(msgspec.Struct, frozen=True):
    """A drain that an operator requested. After `deadline_at_ms` it continues, and the remaining work is reported."""

    since_ms: int
    deadline_at_ms: int
    by: str | None
    op_id: str | None


class Update(msgspec.Struct, frozen=True):
    """An agent update that is in progress."""

    deadline_at_ms: int
    by: str | None
    op_id: str | None


class NodeLifecycle(msgspec.Struct):
    """The inputs that determine this node's state, such as a drain or an update, and the resulting `state`."""

    state: State = State.JOINING
    since_ms: int = 0
    reason: str = "starting"
    by: str | None = None
    op_id: str | None = None
    begun: bool = False
    """True once the initial transition to Joining has been reported."""
    joined: bool = False
    cordon: bool = False
    """Set by a cordon op. A drain cordons the node, too."""
    drain: Drain | None = None
    maintenance: Maintenance = msgspec.field(default_factory=Maintenance)
    update: Update | None = None
    stopping: Stopping | None = None
    leaving: Leaving | None = None
    after_failed_update: bool = False
    """True if a failed update led to the current state, in which case `reason` keeps describing that failure."""

    @property
    def cordoned(self) -> bool:
        return self.cordon or self.drain is not None

    @property
    def empty_by_ms(self) -> int | None:
        """The time by which a drain or maintenance must have stopped all daemons; None if there is no deadline."""
        drained_by_ms = None if self.drain is None else self.drain.deadline_at_ms
        deadlines = (drained_by_ms, self.maintenance.deadline_at_ms)
        return min((at_ms for at_ms in deadlines if at_ms is not None), default=None)

    def target_state(self, degraded: bool) -> State:
        """Returns the state that the node should be in, given any shutdown, update, join, drain or maintenance."""
        if self.leaving is not None:
            return State.LEAVING
        if self.update is not None:
            return State.UPDATING
        if not self.joined:
            return State.JOINING
        if self.stopping is not None or self.drain is not None or self.maintenance.draining:
            return State.DRAINING
        return State.DEGRADED if degraded else State.ALIVE

    def start(self, event: Started, now_ms: int) -> Transition | None:
        """Records the agent's start, and returns the transition to Joining. Returns None for a repeated start."""
        if self.begun or self.state is not State.JOINING:
            return None
        self.begun = True
        self.since_ms = now_ms
        self.by = event.by
        self.op_id = event.op_id
        self.reason = "updated" if event.updated else "started"
        old = State.UPDATING if event.updated else None
        return Transition(now_ms, old, State.JOINING, self.reason, event.by, event.op_id)

    def update_state(
        self,
        causes: Mapping[Cause, str],
        now_ms: int,
        reason: str = "",
        by: str | None = None,
        op_id: str | None = None,
    ) -> Transition | None:
        """Moves the node to `target_state`. Returns the transition, or None if the state doesn't change.

        `causes` are the current reasons for being Degraded. `reason` describes the triggering event. For the states
        Draining and Degraded, the state's own reason is reported instead, except after a failed update.
        """
        new = self.target_state(bool(causes))
        if new is self.state:
            if new is State.DEGRADED:
                self.reason = ", ".join(causes.values())
            return None
        if not can_transition(self.state, new):
            return None
        if new is State.DRAINING and self.state is not State.UPDATING:
            request = self.stopping or self.drain or self.maintenance
            reason = self.draining_reason()
            by = request.by
            op_id = request.op_id
        elif new is State.DEGRADED and self.state is not State.UPDATING:
            reason = ", ".join(causes.values())
        transition = Transition(now_ms, self.state, new, reason, by, op_id)
        self.state = new
        self.since_ms = now_ms
        self.reason = reason
        self.by = by
        self.op_id = op_id
        self.after_failed_update = False
        return transition

    def draining_reason(self) -> str:
        """Returns a short text that explains why the node is Draining."""
        if self.stopping is not None:
            return "stopping"
        if self.drain is not None:
            return "drain"
        if self.maintenance.state is MaintenanceState.DRAIN_FAILED:
            return f"drain failed: {self.maintenance.reason}"
        return self.maintenance.state.value.replace("_", " ")

    def update_reason(self) -> None:
        """Refreshes the text that explains why the node is Draining, unless that text reports a failed update."""
        if self.state is State.DRAINING and not self.after_failed_update:
            self.reason = self.draining_reason()

    def apply_admin_op(self, op: AdminOp, now_ms: int, config: EngineConfig) -> str:
        """Applies a drain, resume, cordon or uncordon. Returns a word for the change, such as "resumed".

        The caller must first check with `refusal` that the node's state allows the command.
        """
        if op.op == "drain":
            deadline_ms = config.drain_deadline_ms if op.deadline_ms is None else op.deadline_ms
            since_ms = self.drain.since_ms if self.drain else now_ms
            self.drain = Drain(since_ms, now_ms + deadline_ms, op.by, op.op_id)
            return "drain"
        if op.op == "resume":
            self.drain = None
            return "resumed"
        self.cordon = op.op == "cordon"
        return "cordoned" if self.cordon else "uncordoned"

    def update_failed(
        self, event: UpdateFailed, causes: Mapping[Cause, str], now_ms: int
    ) -> Transition | None:
        """Returns the node to its state before the update, with the failure as the reason."""
        update = self.update
        self.update = None
        if update is None:
            return None
        transition = self.update_state(
            causes, now_ms, f"update failed: {event.reason}", update.by, update.op_id
        )
        self.after_failed_update = transition is not None
        return transition


def refusal(state: State, op: str, maintenance: MaintenanceState = MaintenanceState.ACTIVE) -> Refused | None:
    """Returns the error with which a node in the given state refuses a command, or None if it is allowed.

    `op` is the name of an admin command, or `update`. The engine uses this same check when it applies the command, so
    an accepted command always takes effect.
    """
    if state is State.LEAVING:
        return Refused("bad_state", "the node is leaving; it accepts no more commands")
    if state is State.UPDATING:
        return Refused("in_update", "the node is updating; try again when it is back")
    if op == "update" and not can_transition(state, State.UPDATING):
        return Refused("bad_state", f"the node is {state.word}; it can update once it has joined")
    if op == "resume" and maintenance in DRAINING:
        return Refused("in_maintenance", "the node is in maintenance; `qd maintenance exit` ends it")
    if op == "exit_maintenance" and maintenance not in EXITED_FROM:
        status = maintenance.value.replace("_", " ")
        return Refused("not_in_maintenance", f"the node is not in maintenance: its status is {status}")
    return None
