"""Moves the times of alerts with a step of the clock. Pure."""

from typing import Any

from msgspec.structs import asdict, replace

from agent.alerts.records.alert_record import Alert
from agent.alerts.track.timers import AlertTimers
from agent.system.clocks.host_time import ClockStep


def move_alerts(timers: AlertTimers, step: ClockStep) -> None:
    """Shifts the timestamps of all alerts after a clock jump, so that reminders, escalations and durations stay correct."""
    for alert in list(timers.known_alerts.alerts.values()):
        timers.known_alerts.put(_moved_alert(alert, step))
    for key, pending in timers.pending.items():
        timers.pending[key] = replace(pending, since_ms=step.moved(pending.since_ms))


def _moved_alert(alert: Alert, step: ClockStep) -> Alert:
    fields: dict[str, Any] = asdict(alert)
    del fields["process_ms"]  # identifies a process
    return replace(
        alert,
        **{key: step.moved(ms) for key, ms in fields.items() if key.endswith("_ms") and ms},
        began=list(map(step.moved, alert.began)),
        notified=alert.notified and {name: step.moved(at_ms) for name, at_ms in alert.notified.items()},
    )
