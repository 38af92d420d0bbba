"""Sends the notification of `qd alerts --test` to the receivers that a real alert would reach now."""

import logging
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from agent.alerts.deliver.dispatch import dispatch_to_all
from agent.alerts.deliver.messages import make_test_notification
from agent.alerts.evaluate.match_hosts import selectable
from agent.alerts.route.receivers import Receivers
from agent.context.node_context import NodeContext
from agent.protocol.api.alerts import AlertTestResponse
from agent.spec.alert_rules import AlertRule, severity_of
from agent.spec.route_plan import contacts_not_due
from agent.spec.selector import Selector
from agent.system.clocks.steady_clock import steady_ms
from agent.views.fleet.node_row import NodeRow

logger = logging.getLogger(__name__)


async def send_rule_test(
    context: NodeContext,
    contacts: Receivers,
    rule: AlertRule,
    nodes: Iterable[NodeRow],
    checks: Sequence[str],
) -> AlertTestResponse:
    """Sends a test notification to the contacts that an alert of `rule` would reach now.

    `nodes` and `checks` are the possible subjects of such an alert, which decide the routes that apply.
    """
    hosts = list(filter(Selector().matches, map(selectable, nodes)))
    skipped = contacts_not_due(rule, hosts, checks, steady_ms())
    logger.debug("test of %s: routes leave out %d of %d contacts", rule.name, len(skipped), len(rule.to))
    due = [to for to in rule.to if to not in skipped]
    notification = make_test_notification(rule.name, context.name, context.mesh)
    notification = replace(notification, severity=severity_of(rule))
    failed = await dispatch_to_all(contacts, replace(rule, to=due), notification)
    response = AlertTestResponse(
        node=context.name, failed=failed, sent=[*due, *rule.run[:1]], skipped=skipped
    )
    if rule.run and context.settings.restriction:
        response["code"] = context.settings.restriction
    return response
