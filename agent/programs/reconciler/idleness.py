"""Detects an idle engine, which can tick less often and so wake the process less."""

from agent.programs.reconciler.state import EngineState
from agent.protocol.maintenance_state import MaintenanceState
from discovery.lifecycle import State


def is_idle(state: EngineState, every_ms: float) -> bool:
    """Returns True if the engine has no work due within two ticks of `every_ms` each, unless an event arrives."""
    if state.life.state not in (State.ALIVE, State.DEGRADED):
        return False
    if state.life.maintenance.state is not MaintenanceState.ACTIVE:
        return False
    if state.work.daemons or state.work.all_daemons or state.work.chains:
        return False
    health = state.own_health
    if health.late or health.loop.on or health.loop.streak:
        return False  # ticks were late recently

    soon_ms = state.last_tick_ms + 2 * every_ms
    if state.timers and state.timers[0][0] <= soon_ms:
        return False
    return all(entry.until_ms > soon_ms for entry in state.avoid.values())
