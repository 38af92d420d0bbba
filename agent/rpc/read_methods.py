"""Methods that read and change nothing: nodes, their pages, logs and events. They show this node's view, or the report
of the node itself."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator
from itertools import islice
from typing import TYPE_CHECKING, cast

from agent.context.node_context import NodeContext
from agent.core.api.events import EVENTS, FOLLOW, EventsRequest, EventsResponse
from agent.core.api.lists import Row
from agent.core.api.logs import DAEMON_LOG, DaemonLogRequest, LogMessage
from agent.core.api.meshes import MESHES, MeshesResponse
from agent.core.api.node_page import NODE, LastRequest, NodePage, NodeRequest
from agent.core.api.nodes import NODES, RESOLVE, NodesRequest, NodesResponse, ResolvedNode, ResolveRequest
from agent.host.log_query import LogQuery, messages
from agent.mesh.federation.federation import Federation
from agent.mesh.network.call_params import (
    LIMIT_MAX,
    ROWS_A_FRAME,
    checked_count,
    chunked,
)
from agent.process.event import Event
from agent.programs.engine import Engine
from agent.rpc.forward import Forwarder
from agent.rpc.local_node import LocalNode
from agent.rpc.node_page import NodePages
from agent.rpc.node_table import NodeTable
from agent.rpc.remote_logs import RemoteLogs
from agent.rpc.resolve import NodeResolver
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.links import Handler, Link
from discovery.rpc import Empty

if TYPE_CHECKING:
    from agent.programs.supervisor.daemon_log import DaemonLog

EVENTS_PER_FRAME = 1_000
"""A frame of a link may not exceed 1 MiB."""
PAGE_TIMEOUT_S = 2.0
NAMES_SHOWN = 8
START_TIMEOUT_S = 5.0
START_INTERVAL_S = 0.05
"""Time that the reader of a log waits for the daemon's first start, and between two looks."""


class ReadMethods:
    """Methods that change nothing."""

    def __init__(
        self,
        context: NodeContext,
        federation: Federation,
        forwarder: Forwarder,
        remote_logs: RemoteLogs,
        *,
        resolver: NodeResolver,
        table: NodeTable,
        pages: NodePages,
        local_node: LocalNode,
        engine: Engine,
    ) -> None:
        self._context = context
        self._federation = federation
        self._forwarder = forwarder
        self._remote_logs = remote_logs
        self._resolver = resolver
        self._table = table
        self._pages = pages
        self._local_node = local_node
        self._engine = engine

    def methods(self) -> dict[str, Handler]:
        """Returns the handlers by name, except for `node` and `last`, which `RelatedChanges` has to wrap first."""
        return {
            **NODES.serve(self.nodes),
            **MESHES.serve(self.meshes),
            **EVENTS.serve(self.events),
            **FOLLOW.serve(self.follow),
            **DAEMON_LOG.serve(self.daemon_log),
            **RESOLVE.serve(self.resolve),
        }

    async def nodes(self, link: Link, request: NodesRequest) -> AsyncGenerator[NodesResponse, None]:
        """Yields all rows in view, ROWS_A_FRAME at a time; with `all` also those of missing nodes."""
        meshes = self._federation
        mesh = request.get("mesh")
        with meshes.directory_client.reading():
            await asyncio.gather(meshes.directory_client.ready(), self._table.refresh_vitals())
        mesh_names = meshes.mesh_names(mesh)
        all_rows = self._table.iter_rows(away=request.get("all", False))
        rows_of_mesh = (row for row in all_rows if mesh in (None, row["mesh"]))
        missing_rows = (*self._table.missing_rows().values(), *self._table.remote_missing_rows().values())
        missing = [row for row in missing_rows if mesh in (None, row["mesh"])]
        names = [
            (str(row["name"]), cast(float | None, row["since_ms"])) for row in islice(missing, NAMES_SHOWN)
        ]
        first: NodesResponse = {
            "rows": list(islice(rows_of_mesh, ROWS_A_FRAME)),
            "answered_by": self._context.name,
            "meshes": mesh_names,
            "away": {"count": len(missing), "named": names},
        }
        yield first
        while rows := list(islice(rows_of_mesh, ROWS_A_FRAME)):
            await asyncio.sleep(0)  # lets the node do other work
            yield {**first, "rows": rows}

    async def node(self, link: Link, request: NodeRequest) -> NodePage:
        """Returns the page of a node. The node itself is asked if it can be reached (`told_by`), else this node's view
        is returned."""
        me = self._context
        pages = self._pages
        target = await self._forwarder.resolve_target(link, request["id"])
        if target is not None and target.state is State.DEAD and target.record.mesh == me.mesh:
            return await pages.page_of_dead(target)
        page = await pages.page_with_code(pages.member(request["id"]))
        if target is not None and target.present:
            forwarded = NodeRequest(id=id_text(target.id))
            with contextlib.suppress(QuarterdeckError):
                report, _ = await self._forwarder.call(target, NODE, forwarded, PAGE_TIMEOUT_S)
                if not isinstance(report.get("node"), dict):
                    return page
                row: Row = {**page["node"], "python": report["node"].get("python")}
                page = {**report, "node": row, "why": report.get("why") or page["why"]}
                page["told_by"] = target.record.name
                if target.record.mesh == me.mesh:
                    page["answered_by"] = me.name
        return page

    async def last(self, link: Link, request: LastRequest) -> NodePage:
        """Returns the page of a dead node whose row is gone, from the copies that others keep."""
        return await self._pages.page_of_gone(request["name"])

    async def daemon_log(self, link: Link, request: DaemonLogRequest) -> AsyncGenerator[LogMessage, None]:
        """Yields the lines of a daemon's output that a `LogQuery` selects, and with `follow` each new one. Raises Refused
        `unknown` if that node has no such daemon."""
        from agent.programs.supervisor.log_files import read_log  # late: an idle agent reads no logs

        name = request["daemon"]
        query = LogQuery.of(request)
        node = request.get("node")
        if node is not None and self._remote_logs.is_remote(node):
            forwarded: DaemonLogRequest = {"daemon": name, **query.params()}
            async for item in self._remote_logs.stream(link, node, DAEMON_LOG, forwarded, name):
                yield item
            return
        log = await self._started_log(name)
        if log is None:
            has = [row.name for row in self._local_node.typed_daemons()]
            if name in has:
                raise Refused("unknown", f"{name}: no output on {self._context.name}; it never ran")
            listed = ", ".join(has[:NAMES_SHOWN]) or "none"
            raise Refused("unknown", f"{name[:64]}: no such daemon on {self._context.name}; it has {listed}")
        async with contextlib.aclosing(read_log(log, query)) as lines:
            async for message in messages((line.data() async for line in lines), query):
                yield message

    async def _started_log(self, name: str) -> DaemonLog | None:
        """Returns the log of a daemon. Waits for one that is about to start for the first time."""
        until = time.monotonic() + START_TIMEOUT_S
        while (log := self._engine.daemons.log(name)) is None:
            row = next((row for row in self._local_node.typed_daemons() if row.name == name), None)
            if row is None or row.intent != "run" or row.held_back or time.monotonic() >= until:
                return None
            await asyncio.sleep(START_INTERVAL_S)
        return log

    async def meshes(self, link: Link, request: Empty) -> MeshesResponse:
        """Returns a row for each mesh, this node's own first."""
        meshes = self._federation
        with meshes.directory_client.reading():
            await asyncio.gather(meshes.directory_client.ready(), self._table.refresh_vitals())
        return {"meshes": meshes.rows()}

    async def events(self, link: Link, request: EventsRequest) -> AsyncGenerator[EventsResponse, None]:
        """Yields the last `limit` events, EVENTS_PER_FRAME at a time; with `node` those of that node. While it is away,
        those are what this node has seen of it."""
        node = request.get("node")
        limit = checked_count("limit", request.get("limit", LIMIT_MAX))
        if node is not None and self._remote_logs.is_away(link, node):
            yield {"events": self._context.events.about(node, limit)}
            return
        if (target := await self._forwarder.requested_node(link, node)) is not None:
            async for item in self._forwarder.stream(target, EVENTS, EventsRequest(limit=limit)):
                yield item
            return
        for events in chunked(self._context.events.recent(limit), EVENTS_PER_FRAME):
            yield {"events": events}

    async def resolve(self, link: Link, request: ResolveRequest) -> ResolvedNode:
        """Returns the node that a name or id stands for; with `missing` only missing nodes are searched."""
        text = request["name"]
        if request.get("missing"):
            return self._resolver.resolve_missing(text)
        await self._federation.directory_client.ready()
        return self._resolver.resolve(text)

    async def follow(self, link: Link, request: EventsRequest) -> AsyncGenerator[Event, None]:
        """Yields the last `limit` events, and then each new one; with `node` those of that node, as `events` does."""
        node = request.get("node")
        limit = checked_count("limit", request.get("limit", 0))
        if node is not None and self._remote_logs.is_away(link, node):
            for event in self._context.events.about(node, limit):
                yield event
            await self._remote_logs.wait_for_return(link, node)
            return
        if (target := await self._forwarder.requested_node(link, node)) is not None:
            async for item in self._forwarder.stream(target, FOLLOW, EventsRequest(limit=limit)):
                yield item
            return
        with self._context.events.subscribe(limit) as feed:
            async for event in feed:
                yield event
