"""Keeps the preview of an operation current while its confirmation is open."""

import logging
from collections.abc import Callable
from dataclasses import replace

from discovery.error_log import log_error
from discovery.errors import QuarterdeckError
from tui.console.context import ConsoleContext
from tui.console.ops.dispatcher import node_of_mesh
from tui.model.ops.blast_radius import Forecast
from tui.ops.prepare import Details, FleetView, HostChoice, Operation, prepare, read_details

logger = logging.getLogger(__name__)


class LivePreview:
    """Recomputes an operation's predicted effects from the newest data while its confirmation dialog is open.

    The constructor raises a QuarterdeckError if the operation is impossible from the start.
    """

    def __init__(
        self, ctx: ConsoleContext, make_operation: Callable[[], Operation], choice: HostChoice
    ) -> None:
        self._choice = choice
        self._ctx = ctx
        self._make_operation = make_operation
        self._details = Details()
        operation = make_operation()
        self.is_complete = not operation.has_remote_warnings
        """False while a response from the hosts may still add a warning."""
        self.prepared = prepare(operation, self._view(operation), self._details, choice)
        """The last result that was shown."""

    async def read_details(self) -> None:
        operation = self._make_operation()
        try:
            self._details = await read_details(
                operation, self._view(operation), lambda node_id: self._ctx.session.connected
            )
        except Exception as error:
            log_error(logger, "reading the details of an operation", error)
            self._details = Details(warnings=["can't query the hosts, so warnings may be missing"])
        self.is_complete = True
        self._ctx.request_repaint()

    def forecast(self) -> Forecast:
        operation = self._make_operation()
        try:
            self.prepared = prepare(operation, self._view(operation), self._details, self._choice)
        except QuarterdeckError as error:
            logger.debug("the operation has become impossible while its confirmation is open")
            return replace(self.prepared.forecast, refusal=str(error))
        return self.prepared.forecast

    def _view(self, operation: Operation) -> FleetView:
        fleet = self._ctx.fleet
        first_target = next((fleet.rows[each] for each in operation.node_ids if each in fleet.rows), None)
        receiver_id = node_of_mesh(self._ctx, first_target.mesh) if first_target else None
        meshes = list(fleet.directory.rows.values())
        return FleetView(
            fleet.rows,
            meshes,
            self._ctx.now(),
            receiver_id or "",
            fleet.my_id,
            has_several_meshes=len(fleet.meshes()) > 1,
        )
