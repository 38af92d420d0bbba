"""Lifecycle and storage operations on the selected nodes, such as drain, update and kill."""

import logging
from collections.abc import Sequence

from agent.protocol.ops.message import VERBS
from agent.views.fleet.node_row import NodeRow
from discovery.error_log import log_error
from discovery.text import clean
from tui.console.dialogs.checklists import Pick
from tui.console.messages import ClearStatus
from tui.console.ops.flow import OpFlow
from tui.model.host_page.replica_sections import held_chains
from tui.ops.prepare import NodeOperation, Prepared

logger = logging.getLogger(__name__)


def confirm_node_op(flow: OpFlow) -> None:
    ctx = flow.ctx
    targets = flow.view.targets()
    row = flow.view.row()
    if targets:
        flow.when_permitted(targets, NodeOp(flow, targets).start)
    elif row is not None and row.away:
        command = f"qd forget {row.name}{ctx.mesh_option(row.mesh)}"
        ctx.show_status(f"{row.name} is away; `{command}` removes it if it won't come back")
    else:
        ctx.show_status("no host selected: put the cursor on a host")


class NodeOp:
    """Asks the user to confirm an operation on nodes, such as drain, and then sends it.

    Nodes that relay the console's requests get the operation last, so that the other nodes' results still arrive.
    """

    def __init__(self, flow: OpFlow, targets: Sequence[NodeRow]) -> None:
        self.ctx = flow.ctx
        self._flow = flow
        self._verb = VERBS[flow.verb]
        self._targets = targets
        self._offline = [row.name for row in flow.view.chosen_nodes() if row.away]
        self._dropped_chains: list[str] = []

    def start(self) -> None:
        if self._flow.verb != "drop_replicas":
            self._confirm()
        elif len(self._targets) > 1:
            marked = len(self._targets)
            self.ctx.show_status(
                f"drop copies: choose one host; {marked} are marked, Esc clears the marks", "error"
            )
        else:
            self.ctx.show_status(f"reading which copies {self._targets[0].name} has…")
            self.ctx.start_task(self._pick_chains(self._targets[0]))

    def _confirm(self) -> None:
        fields = {"chains": self._dropped_chains}
        operation = NodeOperation(self._flow.verb, [row.id for row in self._targets], fields)
        self._flow.confirm_operation(
            self._targets,
            lambda: operation,
            self._send,
            deadline=self._verb.deadline,
            asks_reason=self._verb.explained,
            offline=self._offline,
        )

    def _send(self, _prepared: Prepared, deadline_ms: float | None, reason: str) -> None:
        """Sends the confirmed operation to all target nodes: one at a time if it is rolling, otherwise concurrently."""
        args: dict[str, object] = {}
        if self._dropped_chains:
            args["chains"] = self._dropped_chains
        if deadline_ms is not None:
            args["deadline_ms"] = int(deadline_ms)
        if reason:
            args["reason"] = reason

        # The console reaches each mesh through one node. That node goes last, because it relays the others' results.
        flow = self._flow
        relay_ids = {row.id for row in flow.receivers({row.mesh for row in self._targets})}
        relays = [row for row in self._targets if row.id in relay_ids]
        others = [row for row in self._targets if row.id not in relay_ids]
        if self._verb.rolling and len(self._targets) > 1:
            flow.dispatcher.send_rolling(flow.verb, others + relays, args)
            return
        tasks = [flow.dispatcher.send(flow.verb, row.id, row.name, args) for row in others]
        for row in relays:
            flow.dispatcher.send(flow.verb, row.id, row.name, args, after=tasks)

    async def _pick_chains(self, row: NodeRow) -> None:
        """Asks the user which of the replicated logs stored on a node should be dropped from that node."""
        ctx = self.ctx
        try:
            page = await ctx.session.connected.node(row.id)
            held = held_chains(page, row)
        except Exception as error:
            log_error(logger, "reading a node's copies", error)
            ctx.show_status(f"drop copies: {row.name}: {clean(str(error)) or 'no response'}", "error")
            return

        def confirm_drop(chains: list[str]) -> None:
            self._dropped_chains = chains
            self._confirm()

        if not held:
            responder = clean(page.get("answered_by")) or ctx.session.agent
            ctx.show_status(f"drop copies: {responder} knows of none on {row.name}")
        elif self._flow.overlays.may_open(f"copies of {row.name} loaded"):
            ctx.post(ClearStatus())
            self._flow.overlays.open(Pick(f"Drop which copies of {row.name}?", held, confirm_drop))
