"""Builds the previews of operations on nodes and services, and of commands that run in parallel. Pure.

Unlike rolling jobs, these operations are sent directly to each target.
"""

from collections.abc import Sequence
from dataclasses import replace

import msgspec

from agent.text.formatting import age
from agent.views.fleet.node_row import NodeRow
from discovery.text import clean
from discovery.wording import some_names
from tui.model.host_page.replica_sections import chain_text
from tui.model.ops.blast_radius import Forecast, data_age_ms, forecast
from tui.model.ops.rolling_state import rolling_text
from tui.model.ops.service_ref import forecast_services, process_effect, service_effect
from tui.ops.prepare.operations import (
    CommandOperation,
    Details,
    FleetView,
    NodeOperation,
    Prepared,
    ProcessOperation,
    ServiceOperation,
)

COMMAND_TEXTS = {
    "run": ("Run a command on", "runs it"),
    "copy": ("Copy files to", "writes them"),
}
"""The preview texts of each command verb, as (title prefix, effect on a host)."""
READ_ONLY_EFFECT = "will refuse: the host is read-only"


def prepare_node_operation(operation: NodeOperation, view: FleetView, details: Details) -> Prepared:
    effects = forecast(
        view.rows.values(),
        operation.node_ids,
        operation.verb,
        attached=view.console_id,
        now=view.now,
        meshes=view.meshes,
        daemons=details.daemons,
        chains=[chain_text(chain, details.held_copies) for chain in operation.fields.get("chains", ())],
        holdings=details.chains,
    )
    names = {row.id: row.name for row in view.find_rows(operation.node_ids)}
    order_text = rolling_text(operation.verb, list(names.values()), names.get(view.receiver_id, ""))
    fields = operation.fields
    planned = f"planned for {age(fields['for_ms'])}" if "for_ms" in fields else ""
    terms = ": ".join(filter(None, (planned, fields.get("reason", ""))))
    return Prepared(
        replace(
            effects,
            warnings=(*effects.warnings, *details.warnings),
            order_text="" if operation.at_once else order_text,
            shown_text=f"Shown with your name: {terms}" if terms else "",
            mute_text=mute_text(operation.verb, fields.get("for_ms")),
        )
    )


def mute_text(verb: str, for_ms: int | None) -> str:
    """Returns a sentence on how long an operation mutes alerts; empty if it doesn't take a node out of service."""
    if verb not in ("drain", "maintenance_enter"):
        return ""
    duration = "an hour" if for_ms is None else age(for_ms)
    return f"Alerts are muted for {duration}, except for disks and hardware."


def prepare_command(operation: CommandOperation, view: FleetView) -> Prepared:
    title, effect = COMMAND_TEXTS[operation.verb]
    lines = [_command_line(view.rows.get(node_id), node_id, effect) for node_id in operation.node_ids]
    order_text = "One host at a time, until one fails." if operation.in_turn else "On all hosts in parallel."
    return Prepared(
        Forecast(
            title=hosts_title(title, [name for name, _ in lines]),
            lines=tuple(lines),
            warnings=(),
            danger=False,
            data_age_ms=data_age_ms(view.find_rows(operation.node_ids), view.now),
            count=len(lines),
            summary=clean(operation.summary),
            order_text=order_text if len(lines) > 1 else "",
        )
    )


def _command_line(row: NodeRow | None, node_id: str, effect: str) -> tuple[str, str]:
    if row is None:
        return node_id, "not in this view: its state is not known"
    if row.fields.read_only:
        return row.name, READ_ONLY_EFFECT
    return row.name, as_agent_user(effect, row) if row.present else f"can't be reached ({row.word})"


def as_agent_user(effect: str, host: NodeRow) -> str:
    """Appends the agent's user to the text `effect`, as in `runs it as root`, if the host has reported that user."""
    return f"{effect} as {host.fields.user}" if host.fields.user else effect


def hosts_title(beginning: str, names: Sequence[str]) -> str:
    return f"{beginning} {some_names(names, 2)}"


def prepare_service_operation(operation: ServiceOperation, view: FleetView, details: Details) -> Prepared:
    effects = []
    for service in operation.services:
        row = service.row
        adopted = details.adopted.get((service.node_id, service.name))
        if row is not None and adopted is not None:
            row = msgspec.structs.replace(
                row, dependents=adopted.dependents, reload_failed=adopted.reload_failed
            )
        effect = f"not known: {service.error}" if service.error else service_effect(operation.verb, row)
        effects.append((f"{service.node}/{service.name}", _obstacle(view, service.node_id) or effect))
    return Prepared(forecast_services(operation.verb, effects, view.age_ms(operation.received)))


def prepare_process_operation(operation: ProcessOperation, view: FleetView) -> Prepared:
    effects = []
    for process in operation.processes:
        effect = _obstacle(view, process.node_id) or process_effect(operation.signal, process.row)
        effects.append((f"{process.node}/pid:{process.pid}", effect))
    count = len(effects)
    title = f"Stop {count} process{'' if count == 1 else 'es'} with SIG{operation.signal}"
    return Prepared(Forecast(title, tuple(effects), (), False, 0.0, count))


def _obstacle(view: FleetView, node_id: str) -> str:
    """Returns why a host won't act on its services and processes; empty if it will."""
    host = view.rows.get(node_id)
    if host is None:
        return ""
    if not host.present:
        return f"its host can't be reached ({host.word})"
    return READ_ONLY_EFFECT if host.fields.read_only else ""
