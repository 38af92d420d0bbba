"""Explains a node's state in one line, such as why it is dead or how long its drain may still take."""

from agent.text import formatting
from agent.views.drawing.glyphs import UNSEEN
from agent.views.events.node_causes import plain_reason
from agent.views.fleet.node_row import NodeRow
from discovery.wording import counted
lazy from agent.views.fleet.meshes import MeshRow


def node_detail(row: NodeRow, now: float, mesh: MeshRow | None = None) -> str:
    """Explains a node's state in plain language. Returns an empty string if there is nothing to explain."""
    return plain_reason(detail_for_scripts(row, now, mesh))


def detail_for_scripts(row: NodeRow, now: float, mesh: MeshRow | None = None) -> str:
    """Explains a node's state, quoting the reason exactly as the node reported it, because scripts may match it."""
    if row.state == UNSEEN:
        return _unseen_detail(row, now, mesh)

    if row.state == "dead" or row.away:
        parts = [row.reason or "gone; the reason is not known", row.orders_text]
    elif row.word == row.reason:  # the reason `drained` would only repeat the state
        parts = [row.planned_text(now)]
    elif row.state == "degraded":
        parts = [row.reason, row.maintenance.replace("_", " ") or row.cordon_text(now)]
    elif row.state in ("draining", "updating") or row.maintenance:
        parts = [_maintenance_progress(row, now), row.planned_text(now)]
        if row.fields.overdue:
            parts.reverse()
    else:
        parts = [row.reason if row.state == "alive" else "", row.cordon_text(now)]
    return "; ".join(filter(None, parts))


def _unseen_detail(row: NodeRow, now: float, mesh: MeshRow | None) -> str:
    if row.fields.access == "refused":
        return f"unknown: your key has no access to mesh {row.mesh}"

    mesh_age_ms = mesh.age_ms(now) if mesh is not None and mesh.expired else None
    since_ms = mesh_age_ms or row.since_ms(now)
    duration = "" if since_ms is None else f" for {formatting.age(since_ms)}"
    return f"unreachable{duration}: no reports from mesh {row.mesh}"


def _maintenance_progress(row: NodeRow, now: float) -> str:
    """Describes a drain, update or maintenance, such as `4:20 left, entering maintenance: 2 daemons to stop`."""
    stage = row.maintenance.replace("_", " ")
    if row.state == "draining":
        parts = [row.reason or stage]  # the reason of a draining node already begins with the stage
        running, _ = row.daemons or (0, 0)
        if running and row.reason in ("", stage):
            parts.append(f"{counted(running, 'daemon')} to stop")
    else:
        parts = [stage, row.reason]
    text = ": ".join(filter(None, parts))

    left_ms = row.left_ms(now)
    if left_ms is None:
        return text
    if left_ms > 0:
        deadline = f"{formatting.countdown(left_ms)} left"
    else:
        deadline = f"past its deadline by {formatting.age(-left_ms)}"
    # The deadline comes first, because the end of the line may be truncated.
    return f"{deadline}, {text}" if text else deadline
