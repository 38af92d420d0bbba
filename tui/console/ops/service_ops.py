"""Starts, stops and restarts the selected daemons, units and containers."""

from __future__ import annotations

from agent.views.daemons import DaemonRow
from tui.console.ops.flow import OpFlow
from tui.model.services.compose_projects import operation_stages
from tui.ops.prepare import Prepared, ServiceOperation, ServiceTarget


def confirm_service_op(flow: OpFlow) -> None:
    services = flow.view.daemon_targets()
    if not services:
        flow.ctx.show_status("no service selected: put the cursor on a service of a live node")
        return

    stages = operation_stages(flow.verb, services, lambda row: row.fields.start_order)

    def newest_report(row: DaemonRow) -> DaemonRow:
        listed = flow.ctx.daemons.rows.get(row.id, row)
        return listed if listed.received >= row.received else row

    def make_operation() -> ServiceOperation:
        latest = [newest_report(row) for stage in stages for row in stage]
        targets = [ServiceTarget(row.node_id, row.node, row.op_name, row.data) for row in latest]
        return ServiceOperation(flow.verb, targets, [row.received for row in latest])

    def send(_prepared: Prepared, _deadline_ms: float | None, _reason: str) -> None:
        flow.dispatcher.send_stages(flow.verb, stages)

    flow.confirm_operation(flow.nodes(row.node_id for row in services), make_operation, send)
