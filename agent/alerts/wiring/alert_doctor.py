"""Builds the result that `qd doctor` shows for alerting."""

import shlex
from collections import Counter
from collections.abc import Container, Iterable, Mapping

from agent.alerts.route.receivers import Receivers
from agent.protocol.api.doctor import DoctorCheck
from agent.spec.alert_rules import AlertRule, ReceiverNeeds
from agent.spec.spec_file import FleetSpec
from discovery.wording import counted
lazy from agent.alerts.evaluate.matchers import can_never_fire
lazy from agent.spec.route_rules import broken_routes


def check_alerting(
    rules: Iterable[AlertRule],
    senders: Mapping[str, int],
    contacts: Receivers,
    needs: Iterable[ReceiverNeeds],
    failures: Mapping[str, str],
) -> list[DoctorCheck]:
    """Returns one `qd doctor` row about alerting, or no row if there is nothing to report.

    `senders` counts the nodes that can send each user-defined rule. `failures` has delivery errors by alert id.
    """
    errors = _rule_errors(rules)
    warnings = _sender_warnings(senders, contacts, needs)
    for path in contacts.readable_by_others():
        warnings.append(f"{path}: other users can read it; run `chmod 600 {shlex.quote(str(path))}`")
    for reason, count in Counter(failures.values()).items():
        warnings.append(f"{counted(count, 'notification')} not sent to {reason}")
    if errors or warnings:
        is_broken = bool(errors) or 0 in senders.values()
        return [{"what": "alerts", "ok": False if is_broken else None, "text": "; ".join(errors + warnings)}]
    if not senders:
        return []
    text = f"{counted(len(senders), 'alert')}, each can be sent by two or more nodes"
    return [{"what": "alerts", "ok": True, "text": text}]


def _rule_errors(rules: Iterable[AlertRule]) -> list[str]:
    reasons = {rule.name: can_never_fire(rule) for rule in rules}
    return [f"{name}: never fires: {reason}" for name, reason in reasons.items() if reason]


def _sender_warnings(
    senders: Mapping[str, int], contacts: Receivers, needs: Iterable[ReceiverNeeds]
) -> list[str]:
    """Lists the rules that fewer than two nodes can send, followed by what this node is missing to send them."""
    warnings = [
        f"{name}: {'one node' if count else 'no node'} can send it"
        for name, count in senders.items()
        if count < 2
    ]
    if not warnings:
        return []
    missing = {contacts.missing(each) for each in needs} - {""}
    return warnings + [f"on this node {reason}" for reason in sorted(missing)]


def check_routes(spec: FleetSpec, contacts: Container[str]) -> list[DoctorCheck]:
    """Returns a `qd doctor` failure for each removed contact in a route."""
    if not spec.route:
        return []

    return [{"what": "routes", "ok": False, "text": text} for text in broken_routes(spec.route, contacts)]
