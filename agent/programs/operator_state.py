"""Operator settings of a node, stored across restarts: its drain, its cordon, its maintenance."""

import msgspec

from agent.chain.journal.journal import OVERRIDE, STANDING, Journal
from agent.programs.reconciler.inputs import Admin, AdminOp, Event, Restored
from agent.programs.reconciler.node_lifecycle import NodeLifecycle
from agent.protocol.maintenance_state import MaintenanceState
from agent.system.runtime.event_log import wall_ms


class OperatorState(msgspec.Struct, frozen=True):
    """The saved cordon and maintenance state of this node. Times are Unix milliseconds, so they survive a restart."""

    cordoned: bool = False
    maintenance: MaintenanceState = MaintenanceState.ACTIVE
    reason: str = ""
    since_ms: int = 0
    until_ms: int | None = None
    by: str | None = None
    op_id: str | None = None
    ran: list[str] = []
    """Daemons that stay on the node while it is cordoned."""


def read_operator_state(journal: Journal) -> OperatorState:
    """Returns the cordon and maintenance state that the previous agent process saved in the journal."""
    state: OperatorState = journal.get(STANDING, OperatorState())
    return state


def restored_events(journal: Journal, node: int) -> list[Event]:
    """Returns the events that restore the saved cordon, maintenance and drain.

    Deadlines aren't extended if the clock was set back.
    """
    events: list[Event] = []
    settings = read_operator_state(journal)
    now_ms = wall_ms()
    if settings != OperatorState():
        left_ms = None
        if settings.until_ms is not None:
            left_ms = max(0, settings.until_ms - max(now_ms, settings.since_ms))
        restored = Restored(
            cordoned=settings.cordoned,
            maintenance=settings.maintenance,
            reason=settings.reason,
            age_ms=max(0, now_ms - settings.since_ms),
            left_ms=left_ms,
            ran=tuple(settings.ran),
            by=settings.by,
            op_id=settings.op_id,
        )
        events.append(restored)
    override = journal.get(OVERRIDE, {})
    if override.get("op") == "drain":
        began_ms = int(override.get("since_ms", 0))
        left_ms = max(0, int(override.get("until_ms", 0)) - max(now_ms, began_ms))
        events.append(Admin(admin=AdminOp("drain", node, left_ms, override.get("by"), override.get("op_id"))))
    return events


def save_operator_state(journal: Journal, life: NodeLifecycle, now_ms: int, ran: frozenset[str]) -> None:
    """Saves the node's drain, cordon and maintenance state in the journal.

    `now_ms` is the node loop's time. `ran` names the daemons that stay on the node while it is cordoned.
    """
    offset_ms = wall_ms() - now_ms
    drain = life.drain
    maintenance = life.maintenance
    override = None
    if drain is not None:
        override = {
            "op": "drain",
            "since_ms": offset_ms + drain.since_ms,
            "until_ms": offset_ms + drain.deadline_at_ms,
            "by": drain.by,
            "op_id": drain.op_id,
        }
    deadline_ms = maintenance.deadline_at_ms
    settings = OperatorState(
        cordoned=life.cordon,
        maintenance=maintenance.state,
        reason=maintenance.reason,
        since_ms=offset_ms + (maintenance.since_ms or now_ms),
        until_ms=None if deadline_ms is None else offset_ms + deadline_ms,
        by=maintenance.by,
        op_id=maintenance.op_id,
        ran=sorted(ran) if life.cordoned else [],
    )
    is_default = not life.cordon and maintenance.state is MaintenanceState.ACTIVE
    journal.set_urgently(
        {OVERRIDE: override, STANDING: None if is_default else msgspec.to_builtins(settings)}
    )
