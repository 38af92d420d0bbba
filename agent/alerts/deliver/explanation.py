"""Explains one alert for `qd alerts show`: what has happened, and the decision for each contact. Pure.

Nothing is decided here. The reasons come from the last routing pass, and from the alert's record once it is closed.
"""

from collections.abc import Iterator, Mapping

from agent.alerts.records import holds
from agent.alerts.records.alert_record import Alert
from agent.alerts.records.holds import Hold, is_hold
from agent.alerts.route.decisions import Decision
from agent.alerts.route.notices import name_of
from agent.alerts.route.router import Router
from agent.chain.admin.admin_state import AdminState
from agent.protocol.lists.alerts import HELD, LEFT_OUT, SENT, ContactDecision, TimelineEntry

NOT_RECORDED = "the sender at that time didn't record the reason"


def timeline(alert: Alert, state: AdminState) -> list[TimelineEntry]:
    """Returns the recorded events of an alert, oldest first. The alert's text is omitted: it may need a higher role."""
    entries = [TimelineEntry(at_ms, text) for at_ms, text in _steps(alert, state) if at_ms]
    return sorted(entries, key=lambda entry: entry.at_ms)


def _steps(alert: Alert, state: AdminState) -> Iterator[tuple[int | None, str]]:
    fired_ms = alert.began[-1] if alert.began else None
    yield alert.began_ms, "the event occurred" if alert.is_event else "the problem began"
    yield fired_ms, "fired" if alert.owed_ms == fired_ms else "fired while muted"
    yield alert.unmuted_ms, "no longer muted"
    yield alert.worse_ms, "got worse"
    for name, at_ms in sorted((alert.notified or {}).items()):
        yield at_ms, f"last notified {name}"
    ack = state.acks.get(alert.id)
    if ack is not None:
        yield ack.at_ms, f"acknowledged by {ack.by}"
    if not alert.is_event:
        yield alert.over_ms, "resolved, because it is no longer monitored" if alert.removed else "resolved"
    if alert.ended:
        yield alert.told_over_ms, f"the resolution has reached {', '.join(alert.ended)}"


def contact_decisions(
    router: Router, alert: Alert, decisions: Mapping[str, Decision], state: AdminState
) -> list[ContactDecision]:
    """Returns the outcome for each contact of the mesh, and for the alert's other receivers.

    `decisions` has the current decision by receiver name, and is empty for a closed alert.
    """
    # Contacts with `ping_ms` receive heartbeats instead of alerts.
    contacts = [name for name, contact in state.contacts.items() if not contact.ping_ms]
    receivers = {name_of(each) for each in router.for_alert(alert)}
    names = {*receivers, *alert.reasons, *(alert.notified or ())}
    # Add the contacts that aren't listed yet. A contact `dba` with several URLs may be listed as `dba 2`.
    names.update(set(contacts) - {name.partition(" ")[0] for name in names})
    found = []
    for name in sorted(names):
        if name in (alert.notified or ()):
            found.append(_sent(alert, name, decisions.get(name)))
        elif name in decisions:
            found.append(_undelivered(alert, name, decisions[name]))
        elif name in receivers or (name in alert.reasons and not alert.is_firing):
            # The alert is or was routed to this receiver, but was never sent to it.
            found.append(ContactDecision(name, LEFT_OUT, _why_never_sent(alert, name, state)))
        else:
            found.append(ContactDecision(name, LEFT_OUT, _why_no_receiver(router, alert, name, state)))
    return found


def _sent(alert: Alert, name: str, decision: Decision | None) -> ContactDecision:
    reason = alert.reasons.get(name, NOT_RECORDED)
    at_ms = (alert.notified or {})[name]
    if not isinstance(decision, Hold):
        return ContactDecision(name, SENT, reason, at_ms)
    later = "further notifications are" if alert.is_firing else "the resolution is"
    reason = f"{reason}; {later} held: {decision.explanation}"
    return ContactDecision(name, SENT, reason, at_ms, decision.until, decision.until_ms)


def _undelivered(alert: Alert, name: str, decision: Decision) -> ContactDecision:
    hold = holds.IN_FLIGHT if isinstance(decision, str) else decision
    if not isinstance(hold, Hold):
        return ContactDecision(name, LEFT_OUT, alert.reasons.get(name, hold.why))
    if is_hold(hold, holds.COVERED):
        return ContactDecision(name, LEFT_OUT, alert.reasons.get(name, hold.explanation))
    return ContactDecision(name, HELD, hold.explanation, held_until=hold.until, until_ms=hold.until_ms)


def _why_never_sent(alert: Alert, name: str, state: AdminState) -> str:
    contact = state.contacts.get(name)
    if name in alert.reasons:
        return alert.reasons[name]
    if contact is not None and alert.over_ms is not None and contact.at_ms > alert.over_ms:
        return "the contact was added later"
    return NOT_RECORDED if alert.addressed is None else "it wasn't among the receivers at that time"


def _why_no_receiver(router: Router, alert: Alert, name: str, state: AdminState) -> str:
    if name in alert.reasons and name not in state.contacts:
        return "it has been removed"
    reason = router.why_left_out(alert, name)
    is_spec_newer = bool(state.specs) and alert.over_ms is not None and state.specs[-1].at_ms > alert.over_ms
    return f"{reason} (in the current spec, which is newer)" if is_spec_newer else reason
