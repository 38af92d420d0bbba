"""Finds the selected hosts that would refuse an operation because they are read-only."""

from agent.protocol.restrictions import READ_ONLY, VERB_EFFECTS, Effect, allows, refusal_reason
from agent.views.fleet.node_row import NodeRow
from tui.console.context import ConsoleContext
from tui.console.screens.base_view import ConsoleView

HOST_EFFECTS = {**VERB_EFFECTS, "job": Effect.RUN_PROGRAMS}
"""The effect of each operation on the selected hosts. Any node accepts a job, but the job's hosts run it."""


def refuses(verb: str, host: NodeRow | None) -> bool:
    """Returns True if the host is read-only, and the operation would change it."""
    return host is not None and host.fields.read_only and not allows(READ_ONLY, HOST_EFFECTS.get(verb))


def refusal_of_all(ctx: ConsoleContext, view: ConsoleView, verb: str) -> str:
    """Returns an error message if all selected hosts are read-only and would refuse the operation; otherwise empty."""
    effect = HOST_EFFECTS.get(verb)
    if effect is None:
        return ""
    if effect is Effect.CONTROL_SERVICES:
        rows = ctx.fleet.rows
        hosts = [rows[service.node_id] for service in view.daemon_targets() if service.node_id in rows]
    else:
        hosts = view.chosen_nodes()
    if hosts and all(refuses(verb, host) for host in hosts):
        return refusal_reason(hosts[0].name, READ_ONLY, effect)
    return ""
