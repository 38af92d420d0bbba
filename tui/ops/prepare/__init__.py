"""Prepares an operation: its targets and their order, the hosts left out, its warnings, and the confirmation that it needs.

The command line, `qd --plain` and the console only display the result. `read_details` asks the hosts for what the fleet's
rows don't show. `prepare` is pure, so that an open dialog can repeat it whenever the fleet changes.
"""

from __future__ import annotations

from tui.ops.prepare.details import read_details
from tui.ops.prepare.forecasts import prepare_command, prepare_node_operation, prepare_service_operation
from tui.ops.prepare.jobs import prepare_job
from tui.ops.prepare.operations import (
    CommandOperation,
    Details,
    FleetView,
    JobOperation,
    NodeOperation,
    Operation,
    Prepared,
    ServiceOperation,
    ServiceTarget,
)

__all__ = [
    "CommandOperation",
    "Details",
    "FleetView",
    "JobOperation",
    "NodeOperation",
    "Operation",
    "Prepared",
    "ServiceOperation",
    "ServiceTarget",
    "prepare",
    "read_details",
]


def prepare(operation: Operation, view: FleetView, details: Details) -> Prepared:
    """Returns what an operation would do. Raises a QuarterdeckError for a job that can't start."""
    match operation:
        case NodeOperation():
            return prepare_node_operation(operation, view, details)
        case JobOperation():
            return prepare_job(operation, view, details)
        case CommandOperation():
            return prepare_command(operation, view)
        case ServiceOperation():
            return prepare_service_operation(operation, details)
