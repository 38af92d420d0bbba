"""The decisions of a routing pass, and their wording for `qd alerts show` and the debug log. Pure."""

from collections.abc import Mapping
from typing import NamedTuple

from agent.alerts.records import holds
from agent.alerts.records.alert_record import LISTED_MAX, Alert
from agent.alerts.records.holds import Hold
from agent.alerts.route.notices import name_of
from agent.alerts.route.receivers import Receiver
from agent.alerts.route.router import Router
from agent.text.safe_text import shorten

REASON_CHARS = 160


class Skip(NamedTuple):
    """A decision that a receiver needs no notification, with the reason."""

    why: str


type Decision = str | Hold | Skip
"""The kind of notification to send (FIRING, WORSE or RESOLVED), a reason to wait, or a reason to send nothing."""


def decision_text(decision: Decision) -> str:
    if isinstance(decision, Hold):
        return f"held: {decision.why}"
    if isinstance(decision, Skip):
        return f"nothing to send: {decision.why}"
    return f"due: {decision}"


def updated_reasons(
    router: Router, alert: Alert, decisions: Mapping[Receiver, Decision], now_ms: int
) -> dict[str, str]:
    """Returns `alert.reasons`, which explains by receiver why the alert is or isn't sent, updated with `decisions`.

    The entries of receivers that have already been notified don't change.
    """
    reasons = dict(alert.reasons)
    for receiver, decision in decisions.items():
        name = name_of(receiver)
        if name in (alert.notified or ()) or (name not in reasons and len(reasons) >= LISTED_MAX):
            continue
        if isinstance(decision, str):
            reason = router.why_included(alert, receiver, now_ms)
        elif name in reasons and _adds_nothing(alert, name, decision):
            continue
        else:
            reason = _final_reason(decision)
        reasons[name] = shorten(reason, REASON_CHARS)
    return reasons


def _final_reason(decision: Hold | Skip) -> str:
    """Words a decision not to notify a receiver, for storing in the alert's record.

    `qd alerts show` displays the last stored text after the alert has ended, so a temporary delay is worded as having
    lasted until the end.
    """
    if isinstance(decision, Skip):
        return decision.why
    if holds.is_hold(decision, holds.COVERED):
        return decision.explanation
    return f"held for as long as it lasted: {decision.explanation}"


def _adds_nothing(alert: Alert, name: str, decision: Hold | Skip) -> bool:
    """Returns True if `decision` shouldn't overwrite the stored reason why receiver `name` wasn't notified.

    The stored reason may be more specific. For example, it may name the alert that was sent instead.
    """
    if isinstance(decision, Hold):
        return decision == holds.COVERED  # This hold lacks the other alert's id.
    was_held_until_the_end = not alert.is_firing and name not in (alert.addressed or ())
    return was_held_until_the_end or name in alert.covered
