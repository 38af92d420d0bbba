"""Moves the times of alerts and silences with a step of the clock. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from msgspec import Struct
from msgspec.structs import asdict, replace

from agent.alerts.records.alert_record import Alert
from agent.alerts.track.timers import AlertTimers
from agent.chain.admin.admin_state import AdminState, Silence
from agent.process.host_time import ClockStep

Record = TypeVar("Record", bound=Struct)


def move_alerts(timers: AlertTimers, step: ClockStep) -> None:
    """Moves the times from which reminders, escalations and durations count."""
    for alert in list(timers.known_alerts.alerts.values()):
        timers.known_alerts.put(_moved_alert(alert, step))
    for key, pending in timers.pending.items():
        timers.pending[key] = replace(pending, since_ms=step.moved(pending.since_ms))


def _moved_alert(alert: Alert, step: ClockStep) -> Alert:
    return replace(
        _with_times(alert, step.moved),
        process_ms=alert.process_ms,  # identifies a process
        began=list(map(step.moved, alert.began)),
        notified=alert.notified and {name: step.moved(at_ms) for name, at_ms in alert.notified.items()},
    )


class SilenceTimes:
    """Keeps the remaining time of each silence, although its stored times are those of a host's system clock.

    `from_system` converts a recent time of this host's system clock to the steady time.
    """

    def __init__(self, from_system: Callable[[int], int]) -> None:
        self._from_system = from_system
        self._shifts_ms: dict[Silence, int] = {}

    def adjusted(self, state: AdminState) -> AdminState:
        """Returns the state with its silences in steady time."""
        self._shifts_ms = {
            each: self._shifts_ms.get(each, self._from_system(each.at_ms) - each.at_ms)
            for each in state.silences.values()
        }
        if not any(self._shifts_ms.values()):
            return state
        return replace(state, silences={key: self._shifted(each) for key, each in state.silences.items()})

    def move(self, step: ClockStep) -> None:
        for silence, shift_ms in self._shifts_ms.items():
            self._shifts_ms[silence] = step.moved(silence.at_ms + shift_ms) - silence.at_ms

    def _shifted(self, silence: Silence) -> Silence:
        return _with_times(silence, lambda at_ms: at_ms + self._shifts_ms[silence])


def _with_times(record: Record, convert: Callable[[int], int]) -> Record:
    """Applies `convert` to each Unix time of a record."""
    fields: dict[str, Any] = asdict(record)
    return replace(record, **{key: convert(ms) for key, ms in fields.items() if key.endswith("_ms") and ms})
