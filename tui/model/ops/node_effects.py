"""Describes the effect that an op would have on a single node, for the forecast. Pure."""

from collections.abc import Sequence

from agent.protocol.ops.message import VERBS, role_suffices
from agent.protocol.rights import max_role_for
from agent.views.drawing.glyphs import UNSEEN
from agent.views.fleet.node_row import NodeRow
from discovery.text import clean
from discovery.wording import counted

NAMES_MAX = 4
"""Maximum number of daemons, chains or meshes that a forecast lists by name."""
MAINTENANCE_STATES = frozenset({"entering_maintenance", "maintenance", "drain_failed"})
"""Maintenance states in which a node is out of use, or soon will be."""
UNREACHABLE_EFFECTS = {
    "dead": "is dead: can't receive the command",
    UNSEEN: "is in an unreachable mesh: may not receive the command",
    "leaving": "is already leaving",
}
"""The forecast for each node state in which an op can't be delivered."""
_FIXED_EFFECTS = {
    "tag": "gets new tags; daemons whose placement depends on them may start, stop or move",
    "drop_replicas": "deletes the copies that you choose",
    "clear_avoid": "clears its list of hosts to avoid",
    "invalidate_placement": "chooses new hosts for the copies of the chains that it leads",
}


def name_list(names: Sequence[str]) -> str:
    """Lists the first few names and counts the rest, as in `web, cache, db, queue, +3 more`."""
    more = [f"+{len(names) - NAMES_MAX} more"] if len(names) > NAMES_MAX else []
    return ", ".join([*map(clean, names[:NAMES_MAX]), *more])


def daemon_phrase(count: int, verb: str, names: str = "") -> str:
    """Returns a phrase such as `1 daemon stops` or `2 daemons stop`. `names` is inserted before the verb."""
    ending = "s" if count == 1 else ""
    return f"{counted(count, 'daemon')}{names} {verb}{ending}"


def running_daemon_count(row: NodeRow, daemon_names: Sequence[str] | None) -> int:
    """Returns the number of daemons that run on a node; 0 if it is unknown."""
    if daemon_names is not None:
        return len(daemon_names)
    running, _ = row.daemons or (0, 0)
    return running


def node_effect(row: NodeRow, verb: str, daemon_names: Sequence[str] | None, chains: Sequence[str]) -> str:
    """Describes the effect of the operation `verb` on one node.

    `daemon_names` are the node's running daemons, or None if only their number is known. `chains` names the replicated
    logs whose copies `drop_replicas` deletes.
    """
    if row.state in UNREACHABLE_EFFECTS:
        return UNREACHABLE_EFFECTS[row.state]
    max_role = row.fields.max_role
    if max_role and not role_suffices(max_role, max_role_for(verb)):
        return f'will refuse: has max_role = "{max_role}"'

    running = running_daemon_count(row, daemon_names)
    names = f" ({name_list(daemon_names)})" if daemon_names else ""
    match verb:
        case "kill" | "drain" | "maintenance_enter":
            return _stop_effect(row, verb, running, names)
        case "resume" | "uncordon" | "maintenance_exit":
            return _return_to_service_effect(row, verb)
        case "update":
            return _update_effect(row, running, names)
        case "cordon" if row.fields.cordoned:
            return "is already cordoned"
        case "cordon" if running:
            return f"takes no new work; its {daemon_phrase(running, 'stay', names)}"
        case "cordon":
            return "takes no new work"
        case "restart_daemons" if running:
            return daemon_phrase(running, "restart") + names
        case "restart_daemons":
            return "no daemon runs there" if row.daemons else "restarts all its daemons"
        case "drop_replicas" if chains:
            return f"deletes its copies of {name_list(chains)}"
    return _FIXED_EFFECTS.get(verb, "")


def _stop_effect(row: NodeRow, verb: str, running: int, names: str) -> str:
    """Describes the effect of `kill`, `drain` or `maintenance_enter`, which all stop the node's daemons."""
    stopping = daemon_phrase(running, "stop") + names if running else ""
    if verb == "kill":
        return stopping or ("its agent exits; no daemons" if row.daemons else "its agent exits")
    if verb == "drain":
        if row.state == "draining":
            return "is already draining: gets the new deadline"
        return f"takes no new work; {stopping}" if stopping else "takes no new work"

    if row.fields.maintenance == "maintenance":
        return "is already in maintenance"
    if row.fields.maintenance == "entering_maintenance":
        return "is already entering maintenance: gets the new deadline"
    moving = "its copies move to other hosts"
    return f"takes no new work; {stopping}, {moving}" if stopping else f"takes no new work; {moving}"


def _return_to_service_effect(row: NodeRow, verb: str) -> str:
    """Describes the effect of `resume`, `uncordon` or `maintenance_exit`."""
    maintenance = row.fields.maintenance or ""
    if verb == "resume":
        if maintenance in MAINTENANCE_STATES:
            return "is in maintenance: exit maintenance instead"
        return "nothing to do: is alive" if row.state == "alive" else "takes work again"
    if verb == "uncordon":
        if row.state == "draining":
            return "is draining: use resume, or exit maintenance"
        return "takes new work again" if row.fields.cordoned else "nothing to do: is not cordoned"

    if maintenance in ("", "active"):
        return "nothing to do: is not in maintenance"
    if maintenance in ("exiting_maintenance", "recovery"):
        return "is already leaving maintenance"
    return "starts its daemons; active again after a recovery time"


def _update_effect(row: NodeRow, running: int, names: str) -> str:
    if row.state == "updating":
        return "is already updating"
    if row.fields.fresh is True:
        effect = "restarts; already runs the installed version"
    elif row.runs_old_code:
        effect = "restarts with the newer version installed"
    else:
        effect = "restarts with the installed version"
    if running:
        effect += f"; {daemon_phrase(running, 'restart', names)}, except with restart_on_update = false"
    return effect


def planned_work_note(row: NodeRow, verb: str, now: float) -> str:
    """Describes any maintenance, drain or cordon on the node that the operation would end or replace; empty if none."""
    planned = row.planned_text(now) if VERBS[verb].planned else ""
    if not planned:
        return ""
    if row.maintenance:
        return f"in maintenance {planned}"
    return f"drained {planned}" if row.state == "draining" else f"cordoned {planned}"
