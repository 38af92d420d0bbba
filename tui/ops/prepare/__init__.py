"""Prepares an operation: its targets and their order, the hosts left out, its warnings, and the confirmation that it needs.

The command line, `qd --plain` and the console only display the result. `read_details` fetches the data that the node list
lacks. `prepare` is pure, so that an open dialog can repeat it whenever the fleet changes.

A spec and a lock-out have no target hosts to forecast. `tui.ops.spec_preview` and the module `lock_out` prepare them.
"""

from dataclasses import replace

from tui.ops.prepare.alerts import prepare_alert_operation, prepare_silence
from tui.ops.prepare.details import read_details
from tui.ops.prepare.forecasts import (
    prepare_command,
    prepare_node_operation,
    prepare_process_operation,
    prepare_service_operation,
)
from tui.ops.prepare.job_control import prepare_job_control
from tui.ops.prepare.jobs import prepare_job
from tui.ops.prepare.left_out import describe_left_out
from tui.ops.prepare.operations import (
    AlertOperation,
    CommandOperation,
    Details,
    FleetView,
    HostChoice,
    JobControlOperation,
    JobOperation,
    MeshOperation,
    NodeOperation,
    Operation,
    Prepared,
    ProcessOperation,
    ProcessTarget,
    ServiceOperation,
    ServiceTarget,
    SilenceOperation,
)

__all__ = [
    "AlertOperation",
    "CommandOperation",
    "Details",
    "FleetView",
    "HostChoice",
    "JobControlOperation",
    "JobOperation",
    "MeshOperation",
    "NodeOperation",
    "Operation",
    "Prepared",
    "ProcessOperation",
    "ProcessTarget",
    "ServiceOperation",
    "ServiceTarget",
    "SilenceOperation",
    "prepare",
    "read_details",
]


def prepare(operation: Operation, view: FleetView, details: Details, choice: HostChoice) -> Prepared:
    """Returns what an operation would do. Raises a QuarterdeckError for a job that can't start."""
    match operation:
        case NodeOperation():
            prepared = prepare_node_operation(operation, view, details)
        case JobOperation():
            prepared = prepare_job(operation, view, details)
        case CommandOperation():
            prepared = prepare_command(operation, view)
        case ServiceOperation():
            prepared = prepare_service_operation(operation, view, details)
        case ProcessOperation():
            prepared = prepare_process_operation(operation, view)
        case JobControlOperation():
            prepared = prepare_job_control(operation, view)
        case AlertOperation():
            prepared = prepare_alert_operation(operation, view)
        case SilenceOperation():
            prepared = prepare_silence(operation)
    left_out = describe_left_out(choice, operation.node_ids, view)
    return replace(prepared, forecast=replace(prepared.forecast, left_out=left_out))
