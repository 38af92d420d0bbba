"""Lifecycle and storage operations on the selected nodes, such as drain, update and kill."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from agent.core.lists.chains import CHAINS
from agent.core.lists.listing import Query
from agent.core.ops.message import VERBS
from agent.core.quantities import DEADLINE_MAX_MS
from agent.core.safe_text import clean
from agent.views.chains import Chains
from agent.views.node_row import NodeRow
from discovery.error_log import log_and_continue, log_error
from tui.console.dialogs.checklists import Pick
from tui.console.messages import ClearStatus
from tui.console.ops.flow import MAX_QUERIED_TARGETS, OpFlow
from tui.model.blast import Forecast, forecast
from tui.model.replica_sections import chain_text, held_chains
from tui.model.rolling_state import rolling_text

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
        ctx.show_status("no node selected: put the cursor on a node")


class NodeOp:
    """Fetches the details for one operation's forecast, and sends the operation in a safe order."""

    def __init__(self, flow: OpFlow, targets: Sequence[NodeRow]) -> None:
        self.ctx = flow.ctx
        self._flow = flow
        self._verb = VERBS[flow.verb]
        self._targets = targets
        self._mesh_chains: list[Chains] = []
        self._dropped_chains: dict[str, str] = {}
        """Chain → display name, for `drop_replicas`."""

    def start(self) -> None:
        if self._flow.verb != "drop_replicas":
            self._fetch_details()
            self._confirm()
        elif len(self._targets) > 1:
            marked = len(self._targets)
            self.ctx.show_status(
                f"drop copies: choose one node; {marked} are marked, Esc clears the marks", "error"
            )
        else:
            self.ctx.show_status(f"reading which copies {self._targets[0].name} has…")
            self._flow.dispatcher.spawn(self._pick_chains(self._targets[0]))

    def _confirm(self) -> None:
        self._flow.confirm(
            self._targets,
            self._forecast,
            self._send,
            deadline=self._verb.deadline,
            max_deadline_ms=DEADLINE_MAX_MS,
            asks_reason=self._verb.explained,
        )

    def _forecast(self) -> Forecast:
        fleet = self.ctx.fleet
        now = self.ctx.now()
        names = {row.id: row.name for row in self._targets}
        effects = forecast(
            fleet.rows.values(),
            list(names),
            self._flow.verb,
            attached=fleet.my_id,
            now=now,
            meshes=fleet.directory.rows.values(),
            daemons=self.ctx.daemons.running_names(now),
            chains=list(self._dropped_chains.values()),
            holdings=[chain for chains in self._mesh_chains for chain in chains.recent(now)],
        )
        order_text = rolling_text(self._flow.verb, list(names.values()), names.get(fleet.my_id, ""))
        return replace(effects, order_text=order_text)

    def _send(self, deadline_ms: float | None, reason: str) -> None:
        args: dict[str, object] = {}
        if self._dropped_chains:
            args["chains"] = list(self._dropped_chains)
        if deadline_ms is not None:
            args["deadline_ms"] = int(deadline_ms)
        if reason:
            args["reason"] = reason

        # These nodes relay the results of the others, so they go last.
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

    def _fetch_details(self) -> None:
        """Requests the daemons that would stop and the chains that would lose copies, for the open forecast."""
        known = self.ctx.daemons.running_names(self.ctx.now())
        unknown = [row for row in self._targets if row.id not in known and row.daemons and row.daemons[0]]
        if self._verb.stops_daemons and len(unknown) <= MAX_QUERIED_TARGETS:
            for row in unknown:
                self._flow.dispatcher.spawn(self._fetch_daemons(row))
        if self._flow.verb == "kill":
            for mesh in {row.mesh for row in self._targets}:
                self._flow.dispatcher.spawn(self._fetch_chains(mesh))

    async def _fetch_daemons(self, row: NodeRow) -> None:
        with log_and_continue(logger, "reading a node's daemons"):  # the forecast then only counts them
            page = await self.ctx.session.connected.node(row.id)
            if clean(page.get("answered_by")) == row.name:
                self.ctx.daemons.add_page(row.id, page.get("daemons"), self.ctx.now())
                self.ctx.request_repaint()

    async def _fetch_chains(self, mesh: str) -> None:
        with log_and_continue(logger, "listing chains"):  # the forecast then omits chains
            listing = await self.ctx.session.connected.fetch(CHAINS, Query(mesh=mesh))
            chains = Chains()
            chains.fold(listing, self.ctx.now())
            self._mesh_chains.append(chains)
            self.ctx.request_repaint()

    async def _pick_chains(self, row: NodeRow) -> None:
        """Asks which of a node's copies to drop."""
        ctx = self.ctx
        try:
            page = await ctx.session.connected.node(row.id)
            held = held_chains(page, row)
        except Exception as error:
            log_error(logger, "reading a node's copies", error)
            ctx.show_status(f"drop copies: {row.name}: {clean(str(error)) or 'no response'}", "error")
            return

        def confirm_drop(chains: list[str]) -> None:
            self._dropped_chains = {chain: chain_text(chain, dict(held)) for chain in chains}
            self._confirm()

        if not held:
            responder = clean(page.get("answered_by")) or ctx.session.agent
            ctx.show_status(f"drop copies: {responder} knows of none on {row.name}")
        elif self._flow.overlays.may_open("op_drop_replicas", f"copies of {row.name} loaded"):
            ctx.post(ClearStatus())
            self._flow.overlays.open(Pick(f"Drop which copies of {row.name}?", held, confirm_drop))
