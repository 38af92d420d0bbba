"""The steps that all operations share before they are sent: permission check and confirmation."""

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace

from agent.protocol.ops.message import VERBS
from agent.text.quantities import DEADLINE_MAX_MS
from agent.views.fleet.node_row import NodeRow
from discovery.errors import QuarterdeckError
from discovery.wording import some_names
from tui.console.context import ConsoleContext
from tui.console.ops.dispatcher import OpDispatcher, node_of_mesh
from tui.console.ops.read_only_hosts import refuses
from tui.console.overlays import Overlays
from tui.console.screens.base_view import ConsoleView
from tui.ops.permissions import Permissions
lazy from tui.console.dialogs.base import Command
lazy from tui.console.dialogs.confirm import Confirm
lazy from tui.console.ops.preview import LivePreview
lazy from tui.model.ops.blast_radius import Forecast
lazy from tui.ops.prepare import HostChoice, Operation, Prepared

logger = logging.getLogger(__name__)

HOST_VIEWS = ("fleet", "map")
"""The views whose filter selects hosts."""
MAX_QUERIED_TARGETS = 8
"""The most targets that are queried individually before a confirmation."""


@dataclass
class OpFlow:
    """Checks the user's permission for one operation on a view's selected rows, and then asks for confirmation."""

    verb: str
    ctx: ConsoleContext
    view: ConsoleView
    overlays: Overlays
    rights: Permissions
    dispatcher: OpDispatcher
    _skipped: set[str] = field(default_factory=set, init=False)
    """Names of the read-only hosts that `without_read_only` has left out."""

    def with_verb(self, verb: str) -> OpFlow:
        return replace(self, verb=verb)

    def nodes(self, node_ids: Iterable[str | None]) -> list[NodeRow]:
        """Returns the table rows for `node_ids`, skipping duplicates and unknown ids."""
        rows = self.ctx.fleet.rows
        return [rows[node_id] for node_id in dict.fromkeys(node_ids) if node_id and node_id in rows]

    def without_read_only(self, hosts: Sequence[NodeRow]) -> list[NodeRow]:
        """Returns `hosts` without the read-only ones that would refuse the operation, which the dialog lists as skipped."""
        self._skipped = {host.name for host in hosts if refuses(self.verb, host)}
        return [host for host in hosts if not refuses(self.verb, host)]

    def receivers(self, meshes: Iterable[str]) -> list[NodeRow]:
        """Returns, for each reachable mesh, the node to which mesh-wide operations such as silences are sent."""
        return self.nodes(node_of_mesh(self.ctx, mesh) for mesh in meshes)

    def confirm_operation(
        self,
        targets: Sequence[NodeRow],
        make_operation: Callable[[], Operation],
        send: Callable[[Prepared, float | None, str], None],
        *,
        deadline: str | None = None,
        max_deadline_ms: int = DEADLINE_MAX_MS,
        asks_reason: bool = False,
        alternatives: Sequence[Command] = (),
        offline: Sequence[str] = (),
        set_start: Callable[[float], None] | None = None,
    ) -> None:
        """Prepares an operation and opens its confirmation dialog, or shows why it is impossible or not permitted.

        `offline` names the marked hosts that the operation skips. `Confirm` describes the other arguments.
        """
        locator = self.view.locator
        host_filter = locator if locator.view in HOST_VIEWS else None
        choice = HostChoice(host_filter, offline, tuple(self._skipped))
        try:
            preview = LivePreview(self.ctx, make_operation, choice)
        except QuarterdeckError as error:
            self.ctx.show_status(self.ctx.with_keys(str(error)), "error")
            return
        self.ctx.start_task(preview.read_details())

        def send_and_unmark(deadline_ms: float | None, reason: str) -> None:
            self.view.clear_marks()
            send(preview.prepared, deadline_ms, reason)

        dialog = Confirm(
            lambda: self._for_console(preview.forecast(), targets),
            send_and_unmark,
            self.view.hidden_marks(),
            deadline,
            max_deadline_ms,
            asks_reason,
            alternatives,
            lambda: preview.is_complete,
            set_start,
        )
        self.when_permitted(targets, lambda: self.overlays.open(dialog))

    def _for_console(self, forecast: Forecast, targets: Sequence[NodeRow]) -> Forecast:
        """Adapts the predicted effects for the console: shortcuts replace `qd` commands, and the title names the meshes."""
        title = forecast.title
        if targets and len(self.ctx.fleet.meshes()) > 1:  # another mesh may use the same host names
            meshes = sorted({row.mesh for row in targets})
            title += f" in {some_names(meshes)}"
        reword = self.ctx.with_keys
        return replace(
            forecast,
            title=title,
            lines=tuple((name, reword(effect)) for name, effect in forecast.lines),
            warnings=tuple(map(reword, forecast.warnings)),
            left_out=tuple(map(reword, forecast.left_out)),
            summary=reword(forecast.summary),
            refusal=reword(forecast.refusal),
        )

    def when_permitted(self, targets: Sequence[NodeRow], proceed: Callable[[], None]) -> None:
        """Calls `proceed` if the user's operator key is authorised to send the operation to at least one target."""
        if not targets or self._is_permitted(targets):
            proceed()
        else:
            logger.debug("%s is not known to be permitted; querying the targets", self.verb)
            self.ctx.start_task(self._query_permission(targets[:MAX_QUERIED_TARGETS], proceed))

    def _is_permitted(self, targets: Sequence[NodeRow]) -> bool:
        return any(self.rights.may(self.verb, row) for row in targets)

    async def _query_permission(self, targets: Sequence[NodeRow], proceed: Callable[[], None]) -> None:
        if self.ctx.session.client is not None:
            await self.rights.refresh(self.ctx.session.client, targets)
        name = self.verb.replace("_", " ")
        if self._is_permitted(targets):
            if self.overlays.may_open(f"your key may {name} there"):
                proceed()
            return
        target = targets[0]
        role = self.rights.role(target)
        granted = f"may only {role}" if role else "has no rights"
        self.ctx.show_status(
            f"{name}: your key {granted} on {target.name}, but this requires {VERBS[self.verb].role}; "
            f"an admin can change that with `qd operators grant{self.ctx.mesh_option(target.mesh)}`",
            "error",
        )
