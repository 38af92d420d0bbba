"""Chooses each action's label in the footer and menu, depending on the selected row.

An empty label hides the action from both. The help still lists all actions.
"""

from collections.abc import Sequence

from agent.protocol.lists.daemons import WAITING_STATES
from agent.protocol.ops.message import UNIT_VERBS
from agent.views.drawing.glyphs import UNSEEN
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.daemons import DaemonRow
from tui.console.keymap import COMMON_ROW_ACTIONS, Action

UP = frozenset({"starting", "running"})


def of_service(action: Action, daemon: DaemonRow) -> str:
    """Returns an action's menu label for a service, or an empty string if the action doesn't apply.

    For example, "start" is hidden for a running service, and reads "try now" for a service that is waiting to be retried. A
    daemon that isn't assigned to any node accepts no operation.
    """
    if action.id == "ignore" and daemon.kind == "daemon":
        return ""
    if not action.verb or action.verb in ("run", "stop_process"):
        return action.label
    if action.verb in UNIT_VERBS:
        is_useful = {
            "reload": daemon.state in UP,
            "enable": daemon.fields.enabled is not True,
            "disable": daemon.fields.enabled is not False,
        }
        return action.label if daemon.kind == "unit" and daemon.state and is_useful[action.verb] else ""
    if not daemon.state or (action.verb == "start" and daemon.state in UP):
        return ""
    if action.verb == "start" and daemon.state in WAITING_STATES:
        return "try now"
    return "" if action.verb == "stop" and daemon.state in ("stopped", "failed") else action.label


def of_services(action: Action, services: Sequence[DaemonRow]) -> str:
    """Returns an action's menu label for several services, or an empty string if it applies to none.

    The first service that the action applies to determines the label.
    """
    labels = (of_service(action, service) for service in services)
    return next(filter(None, labels), "")


def _redundant_verbs(row: NodeRow) -> tuple[str, str]:
    return (
        "maintenance_enter" if row.maintenance else "maintenance_exit",
        "cordon" if row.fields.cordoned else "uncordon",
    )


def of_node(action: Action, row: NodeRow | None) -> str:
    """Returns an action's menu label for a node, or an empty string if the action doesn't apply.

    A dead node can be started or silenced, and accepts no other operation.
    """
    if row is not None and action.verb in _redundant_verbs(row):
        return ""
    is_gone = row is not None and not row.present and row.state != UNSEEN
    if is_gone:
        return action.label if action.verb in (None, "silence") else ""
    return "" if action.id == "revive" else action.label


def menu_sections(actions: Sequence[Action], nodes: Sequence[NodeRow]) -> tuple[list[Action], list[Action]]:
    """Splits a menu into the actions that are relevant to the selected nodes, and the advanced ones."""
    suggested_ids = {action_id for node in nodes for action_id in _suggested_actions(node)}
    suggested: list[Action] = []
    common: list[Action] = []
    advanced: list[Action] = []
    for action in actions:
        if action.id in suggested_ids:
            suggested.append(action)
        elif action.id in COMMON_ROW_ACTIONS or action.id.startswith("own_"):
            common.append(action)
        else:
            advanced.append(action)
    return suggested + common, advanced


def _suggested_actions(node: NodeRow) -> list[str]:
    """Returns the ids of the actions that bring a node back to normal operation."""
    action_ids = []
    if node.maintenance:
        action_ids.append("op_maintenance_exit")
    elif node.state == "draining":
        action_ids.append("op_resume")
    elif node.fields.cordoned:
        action_ids.append("op_uncordon")
    if node.runs_old_code:
        action_ids.append("op_update")
    return action_ids
