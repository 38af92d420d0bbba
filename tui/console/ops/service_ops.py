"""Confirms and sends operations on the selected daemons, units, containers and processes."""

from collections.abc import Sequence
from functools import partial

from agent.protocol.lists.processes import ListedProcess
from agent.protocol.lists.services import ListedService
from agent.views.lists.daemons import DaemonRow
from tui.console.dialogs.base import Command
from tui.console.ops.flow import OpFlow
from tui.model.services.compose_projects import operation_stages
from tui.ops.prepare import Prepared, ProcessOperation, ProcessTarget, ServiceOperation, ServiceTarget


def confirm_service_op(flow: OpFlow) -> None:
    services = flow.view.daemon_targets()
    if not services:
        flow.ctx.show_status("no service selected: put the cursor on a service of a live host")
        return

    stages = operation_stages(
        flow.verb, services, lambda row: row.fields.start_order, lambda row: row.node_id
    )

    def newest_report(row: DaemonRow) -> DaemonRow:
        listed = flow.ctx.daemons.rows.get(row.id, row)
        return listed if listed.received >= row.received else row

    def make_operation() -> ServiceOperation:
        latest = [newest_report(row) for stage in stages for row in stage]
        targets = [
            ServiceTarget(row.node_id, row.node, row.op_name, ListedService.decode(row.fields))
            for row in latest
        ]
        return ServiceOperation(flow.verb, targets, [row.received for row in latest])

    def send(_prepared: Prepared, _deadline_ms: float | None, _reason: str) -> None:
        flow.dispatcher.send_stages(flow.verb, stages)

    flow.confirm_operation(flow.nodes(row.node_id for row in services), make_operation, send)


def confirm_process_stop(flow: OpFlow, rows: Sequence[ListedProcess], signal: str) -> None:
    if not rows:
        flow.ctx.show_status("no process selected")
        return
    processes = [ProcessTarget(row.node_id or "", row.node or "", row.pid or 0, row) for row in rows]
    operation = ProcessOperation(processes, signal)

    def send(_prepared: Prepared, _deadline_ms: float | None, _reason: str) -> None:
        for each in processes:
            flow.dispatcher.send(flow.verb, each.node_id, f"{each.node}/pid:{each.pid}", each.op_args(signal))

    kill = Command("X", "use SIGKILL", partial(confirm_process_stop, flow, rows, "KILL"))
    flow.confirm_operation(
        flow.nodes(operation.node_ids),
        lambda: operation,
        send,
        alternatives=[] if signal == "KILL" else [kill],
    )
