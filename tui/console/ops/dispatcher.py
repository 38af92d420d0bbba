"""Sends confirmed operations, and records their progress and results."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from discovery.error_log import log_error
from discovery.errors import QuarterdeckError, Unreachable
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.model.ops.op_list import OpEntry
from tui.model.services.compose_projects import VERBS_NEEDING_DEPENDENCIES, project_id
from tui.ops.op_result import OpResult, blank_result, outcome_of, skipped_result
from tui.ops.service_wait import RestartTurns
lazy from agent.protocol.api.node_page import NodePage
lazy from agent.views.fleet.node_row import NodeRow
lazy from agent.views.lists.daemons import DaemonRow
lazy from tui.client.client import Client
lazy from tui.ops.rolling import PendingNode, RollingOp
lazy from tui.ops.sender import DEFAULT_TIMEOUT_S

logger = logging.getLogger(__name__)

type OpArgs = Mapping[str, object]
type SendOp = Callable[["Client", str, str, OpArgs, Callable[[str], None]], Awaitable[OpResult]]
"""Takes client, verb, target id, arguments, and a callback for each stage."""
MAX_CONCURRENT_OPS = 8


def node_of_mesh(ctx: ConsoleContext, mesh: str) -> str | None:
    """Returns the id of the node to send a mesh-wide operation to, or None if no node of the mesh is reachable."""
    if mesh == ctx.fleet.mesh:
        return ctx.fleet.my_id
    client = ctx.session.client
    if client is not None and client.for_mesh(mesh).mesh == mesh:
        return client.for_mesh(mesh).id
    row = ctx.fleet.directory.rows.get(mesh)
    if row is None or row.expired:
        return None
    return row.publisher_id or None


class OpDispatcher:
    """Runs operations in the background. Each has an entry in `ctx.sent_ops`."""

    def __init__(self, ctx: ConsoleContext, send_op: SendOp) -> None:
        self.ctx = ctx
        self._send_op = send_op
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_OPS)

    def send(
        self, verb: str, node_id: str, name: str, args: OpArgs, after: Sequence[asyncio.Task[None]] = ()
    ) -> asyncio.Task[None]:
        """Sends an operation to a node in the background, once the tasks in `after` are done.

        The target's `name` is only for display in the list of sent operations.
        """
        entry = self.ctx.add_sent_op(verb, node_id, name)
        return self.ctx.start_task(self._run(entry, args, after))

    def send_stages(self, verb: str, stages: Sequence[Sequence[DaemonRow]]) -> None:
        """Sends an operation to groups of services (`stages`). Each group waits until the earlier ones have finished."""
        tasks: list[asyncio.Task[None]] = []
        turns = RestartTurns(verb, [row.node_id for stage in stages for row in stage])
        entries_by_project: dict[str | None, list[OpEntry]] = {}
        for stage in stages:
            after = tuple(tasks)
            earlier_entries = {project: tuple(entries) for project, entries in entries_by_project.items()}
            for row in stage:
                project = project_id(row)
                entry = self.ctx.add_sent_op(verb, row.node_id, f"{row.node}/{row.op_name}")
                required = earlier_entries.get(project, ())
                work = self._run_in_stage(entry, row.op_name, after, required, turns)
                tasks.append(self.ctx.start_task(work))
                if project is not None and verb in VERBS_NEEDING_DEPENDENCIES:
                    entries_by_project.setdefault(project, []).append(entry)

    def send_to_mesh(self, verb: str, mesh: str, name: str, args: OpArgs) -> None:
        node_id = node_of_mesh(self.ctx, mesh)
        if node_id is None:
            self.ctx.show_status(f"{verb} {name}: no host of mesh {mesh} is visible", "error")
        else:
            self.send(verb, node_id, name, args)

    def send_rolling(self, verb: str, nodes: Sequence[NodeRow], args: OpArgs) -> None:
        """Sends an operation to one node at a time, and stops at the first that is unhealthy afterwards."""
        stage = "waiting for the previous host"
        entries = {node.id: self.ctx.add_sent_op(verb, node.id, node.name, stage) for node in nodes}
        self.ctx.start_task(self._run_rolling(verb, entries, args))

    def _set_stage(self, entry: OpEntry, stage: str) -> None:
        if entry.is_open:
            entry.stage = clean(stage)
            self.ctx.request_repaint()

    def _finish(self, entry: OpEntry, result: Mapping[str, object]) -> None:
        logger.debug("%s on %s: %s", entry.verb, entry.target, result.get("result"))
        entry.finish(result, self.ctx.now())
        self.ctx.request_repaint()

    async def _run(self, entry: OpEntry, args: OpArgs, after: Sequence[asyncio.Task[None]]) -> None:
        if after:
            await asyncio.wait(after)
        async with self._slots:
            self._finish(entry, await self._send_now(entry, args))

    async def _run_in_stage(
        self,
        entry: OpEntry,
        name: str,
        after: Sequence[asyncio.Task[None]],
        required: Sequence[OpEntry],
        turns: RestartTurns,
    ) -> None:
        if after:
            await asyncio.wait(after)
        failed = (dependency.name for dependency in required if not dependency.succeeded)
        blocker = turns.blocker(entry.target) or next(failed, None)
        if blocker is not None:
            self._finish(entry, skipped_result(entry.verb, entry.name, blocker))
            return
        async with self._slots:
            client = self.ctx.session.client
            result = await self._send_now(entry, {"name": name})
        if client is not None:
            result = await turns.confirm(client, entry.target, name, entry.name, result)
        self._finish(entry, result)

    async def _run_rolling(self, verb: str, entries: Mapping[str, OpEntry], args: OpArgs) -> None:
        rolling: RollingOp[PendingNode] = RollingOp(
            verb,
            page=lambda node: self._fetch_page(node.id),
            act=lambda node, timeout_s: self._send_now(entries[node.id], args),
            timeout_s=DEFAULT_TIMEOUT_S,
            on_end=lambda node, result: self._finish(entries[node.id], _with_health(result)),
            on_stage=lambda node, stage: self._set_stage(entries[node.id], stage),
        )
        try:
            await rolling.run([PendingNode(entry.target, entry.name) for entry in entries.values()])
        finally:
            unsent = {"result": "refused", "reason": "the console was closed before it was sent"}
            for entry in entries.values():
                if entry.is_open:
                    entry.finish(unsent, self.ctx.now())

    async def _fetch_page(self, node_id: str) -> NodePage:
        if self.ctx.session.client is None:
            raise Unreachable("no agent is connected")
        return await self.ctx.session.client.node(node_id)

    async def _send_now(self, entry: OpEntry, args: OpArgs) -> OpResult:
        """Sends an operation and returns its result. Checks read-only mode again, as the operation may have been queued."""
        entry.started = self.ctx.now()
        make_result = partial(blank_result, entry.verb, entry.name)
        client = self.ctx.session.client
        if self.ctx.read_only:
            return make_result("refused", "not sent: read-only mode was switched on")
        if client is None:
            return make_result("unreachable", "not sent: the connection to the agent was lost")
        try:
            result = await self._send_op(
                client, entry.verb, entry.target, args, partial(self._set_stage, entry)
            )
        except QuarterdeckError as error:
            return {**make_result(), **outcome_of(error, sent=True)}
        except asyncio.CancelledError:
            entry.finish({"result": "unknown", "reason": "the console was closed"}, self.ctx.now())
            raise
        except Exception as error:
            log_error(logger, "sending an operation", error)
            # The target may or may not have received the operation.
            return make_result("unknown", f"{type(error).__name__}: {error}")
        return result or make_result()


def _with_health(result: OpResult) -> OpResult:
    """Rewrites one node's result in a rolling operation to show whether the node was healthy afterwards."""
    result = {**result, "took_ms": None}
    if result.get("well") is False and "wait" in result:
        return {**result, "result": "failed", "reason": result["wait"]["reason"]}
    if result.get("well"):
        details = ("alive, daemons running", clean(result.get("reason")))
        return {**result, "state": "", "reason": "; ".join(filter(None, details))}
    if "note" in result:
        return {**result, "reason": result["note"]}
    return result
