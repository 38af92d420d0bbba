"""Starts jobs on the selected hosts, and pauses, resumes or cancels the selected jobs."""

from collections.abc import Mapping, Sequence

from agent.views.fleet.node_row import NodeRow
from agent.views.lists.images import ImageRow
from agent.views.lists.jobs import JobRow
from discovery.wording import some_names
from tui.console.messages import OpenView
from tui.console.ops.flow import OpFlow
from tui.console.screens.tables import selected_rows
from tui.model.ops.job_plan import JobOptions, job_fields
from tui.ops.job_client import change_fields
from tui.ops.prepare import JobControlOperation, JobOperation, Prepared
from tui.ops.prepare.images import image_fields

JOB_DEFAULTS: dict[str, tuple[Mapping[str, object], JobOptions]] = {
    "patch": ({"patch": {"security": False}}, JobOptions(drain=True, reboot="needed")),
    "reboot": ({}, JobOptions(drain=True, reboot="always")),
    "run": ({}, JobOptions()),
    "images_update": ({}, JobOptions()),
    "images_rollback": ({}, JobOptions()),
}
"""The fields and options of each action, which match the defaults of its `qd` command."""


def confirm_new_job(
    flow: OpFlow, action: str, hosts: Sequence[NodeRow], fields: Mapping[str, object] | None = None
) -> None:
    """Opens the dialog that confirms a rolling job: patching, rebooting or running a command in batches of hosts.

    `fields` replaces the default arguments of `action`.
    """
    ctx = flow.ctx
    label = action.replace("_", " ")
    hosts = flow.without_read_only(hosts)
    if not hosts:
        ctx.show_status(f"{label}: put the cursor on a host", "error")
        return
    # As on the command line, only a typed name selects the operator's own machine.
    other_node = next((row for row in hosts if not row.is_host), None)
    if other_node is not None:
        ctx.show_status(f"{label}: {other_node.name} is not a host", "error")
        return
    default_fields, options = JOB_DEFAULTS[action]
    job = JobOperation(fields or default_fields, options, [row.id for row in hosts])
    mesh = hosts[0].mesh
    names = {row.id: row.name for row in hosts}

    def send(prepared: Prepared, _deadline_ms: float | None, _reason: str) -> None:
        members = [row.fields for row in ctx.fleet.rows.values() if row.mesh == mesh]
        args = job_fields(prepared.fields, options, prepared.batches, members, ctx.wall_ms())
        planned = [names[host] for batch in prepared.batches for host in batch]
        name = f"{label} {some_names(planned, 2)}"
        flow.dispatcher.send_to_mesh("job", mesh, name, args)
        ctx.post(OpenView("jobs"))

    flow.confirm_operation(flow.receivers([mesh]), lambda: job, send)


def confirm_image_job(flow: OpFlow, action: str) -> None:
    """Opens the dialog that confirms updating or rolling back the services of the selected containers."""
    hosts = flow.view.chosen_nodes()
    accepting = {host.id for host in flow.without_read_only(hosts)}
    services: dict[str, list[str]] = {}
    for row in selected_rows(flow.view, ImageRow):
        if row.node_id in accepting:
            services.setdefault(row.node_id, []).append(row.update_name)
    confirm_new_job(flow, action, hosts, image_fields(services, rollback=action == "images_rollback"))


def confirm_job_control(flow: OpFlow, *, retry: bool) -> None:
    """Opens the dialog that confirms pausing, resuming or cancelling the selected unfinished rolling jobs."""
    jobs = [job for job in selected_rows(flow.view, JobRow) if job.state not in ("done", "cancelled")]
    if not jobs:
        flow.ctx.show_status("no unfinished job is selected", "error")
        return

    def send(_prepared: Prepared, _deadline_ms: float | None, _reason: str) -> None:
        for job in jobs:
            fields = change_fields(flow.verb, job.fields, retry=retry)
            flow.dispatcher.send_to_mesh(flow.verb, job.mesh, job.command, fields)

    operation = JobControlOperation(flow.verb, jobs, retry)
    flow.confirm_operation(flow.receivers(job.mesh for job in jobs), lambda: operation, send)
