"""Idleness of the engine: an idle node needs fewer ticks, and each tick wakes the process."""

from __future__ import annotations

from agent.core.maintenance_state import MaintenanceState
from agent.programs.reconciler.state import EngineState
from discovery.lifecycle import State


def is_idle(state: EngineState, every_ms: float) -> bool:
    """Returns True if the next two ticks with this interval have nothing to do unless an event arrives."""
    life, loop, work = state.life, state.own_health.loop, state.work
    if (
        life.state not in (State.ALIVE, State.DEGRADED)
        or life.maintenance.state is not MaintenanceState.ACTIVE
    ):
        return False
    if work.daemons or work.all_daemons or work.chains or state.own_health.late or loop.on or loop.streak:
        return False
    soon_ms = state.last_tick_ms + 2 * every_ms
    if state.timers and state.timers[0][0] <= soon_ms:
        return False
    return all(entry.until_ms > soon_ms for entry in state.avoid.values())
