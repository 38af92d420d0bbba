"""Names the causes of alerts. A receiver gets one message for a cause, whichever rules match it. Pure.

A cause is a key that is only ever compared.
"""

from __future__ import annotations

from agent.alerts.alert_record import CUT_OFF, DAEMON, DEAD, Alert, Match

KEY_CHARS = 256


def death(node_id: str) -> str:
    """Returns the cause that a host is or was down. It also explains its next boot, and jobs that wait for it."""
    return f"{DEAD} {node_id}"


def ailment(node_id: str | None, what: str) -> str:
    """Returns the cause that something is wrong on a node. `what` is as in `Alert.daemons`."""
    return f"{DAEMON} {node_id} {what}"[:KEY_CHARS]


def same_row(view: str, row_id: str, condition: str = "") -> str:
    """Returns the cause of rules that match the same row: for the same condition, or whichever they have."""
    return f"{view} {row_id} {condition}"[:KEY_CHARS]


def causes_of(about: Alert | Match) -> frozenset[str]:
    """Returns the causes of an alert or a match; none if no other alert can have the same."""
    if about.cause == DEAD and about.node_id is not None:
        return frozenset({death(about.node_id)})
    if about.cause == CUT_OFF:
        return frozenset({f"{CUT_OFF} {about.node_id}"})
    if about.cause == DAEMON and not about.causes:
        return frozenset(ailment(about.node_id, what) for what in about.daemons)
    return frozenset(about.causes)
