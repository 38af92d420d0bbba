"""Serves the read-only methods for nodes, meshes, node pages, daemon logs and events."""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from itertools import islice
from typing import cast

from agent.context.node_context import NodeContext
from agent.host.log_query import LogQuery, messages
from agent.mesh.federation.federation import Federation
from agent.mesh.network.call_params import (
    LIMIT_MAX,
    ROWS_PER_FRAME,
    checked_count,
    chunked,
)
from agent.programs.engine import Engine
from agent.protocol.api.events import EVENTS, FOLLOW, EventsRequest, EventsResponse
from agent.protocol.api.lists import Row
from agent.protocol.api.logs import DAEMON_LOG, DaemonLogRequest, LogMessage
from agent.protocol.api.meshes import MeshesResponse
from agent.protocol.api.node_page import NODE, LastRequest, NodePage, NodeRequest
from agent.protocol.api.nodes import NodesRequest, NodesResponse, ResolvedNode, ResolveRequest
from agent.rpc.local_node import LocalNode
from agent.rpc.logs.remote_logs import RemoteLogs
from agent.rpc.nodes.node_page import NodePages
from agent.rpc.nodes.node_table import NodeTable
from agent.rpc.routing.forward import Forwarder
from agent.rpc.routing.resolve import NodeResolver
from agent.system.runtime.event import Event
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.links import Link
from discovery.rpc import Empty
lazy from agent.programs.supervisor.daemon_log import DaemonLog
lazy from agent.programs.supervisor.log_files import read_log

logger = logging.getLogger(__name__)

EVENTS_PER_FRAME = 1_000
"""Number of events per message, which keeps a message below the frame limit of 1 MiB."""
PAGE_TIMEOUT_S = 2.0
NAMES_SHOWN = 8
START_TIMEOUT_S = 5.0
"""Time that a log request waits for a daemon's first start."""
START_POLL_S = 0.05


@dataclass
class ReadMethods:
    """Read-only RPC methods. Each responds from local data, or forwards the request to the node concerned."""

    context: NodeContext
    federation: Federation
    forwarder: Forwarder
    remote_logs: RemoteLogs
    resolver: NodeResolver
    table: NodeTable
    pages: NodePages
    local_node: LocalNode
    engine: Engine

    async def nodes(self, link: Link, request: NodesRequest) -> AsyncGenerator[NodesResponse]:
        """Yields the rows of all visible nodes, ROWS_PER_FRAME at a time. `all` includes offline nodes."""
        federation = self.federation
        mesh = request.get("mesh")
        with federation.directory_client.reading():
            await asyncio.gather(federation.directory_client.ready(), self.table.refresh_vitals())
        mesh_names = federation.mesh_names(mesh)
        all_rows = self.table.iter_rows(away=request.get("all", False))
        rows_of_mesh = (row for row in all_rows if mesh in (None, row["mesh"]))
        missing_rows = (*self.table.missing_rows().values(), *self.table.remote_missing_rows().values())
        missing = [row for row in missing_rows if mesh in (None, row["mesh"])]
        names = [
            (str(row["name"]), cast(float | None, row["since_ms"])) for row in islice(missing, NAMES_SHOWN)
        ]

        first: NodesResponse = {
            "rows": list(islice(rows_of_mesh, ROWS_PER_FRAME)),
            "answered_by": self.context.name,
            "meshes": mesh_names,
            "away": {"count": len(missing), "named": names},
        }
        yield first
        while rows := list(islice(rows_of_mesh, ROWS_PER_FRAME)):
            await asyncio.sleep(0)  # lets the node do other work
            yield {**first, "rows": rows}

    async def node(self, link: Link, request: NodeRequest) -> NodePage:
        """Returns a node's page, fetched from that node if it is reachable, and otherwise built from local data.

        The page's `told_by` names the node that built it.
        """
        context = self.context
        pages = self.pages
        target = await self.forwarder.resolve_target(link, request["id"])
        if target is not None and target.state is State.DEAD and target.record.mesh == context.mesh:
            return await pages.page_of_dead(target)
        page = await pages.page_with_code(pages.member(request["id"]))
        if target is None or not target.present:
            return page

        forwarded = NodeRequest(id=id_text(target.id))
        try:
            report, _ = await self.forwarder.call(target, NODE, forwarded, PAGE_TIMEOUT_S)
        except QuarterdeckError as error:
            logger.debug("using local data for the page of %s: %s", target.record.name, type(error).__name__)
            return page
        if not isinstance(report.get("node"), dict):
            logger.debug("using local data for the page of %s: invalid response", target.record.name)
            return page

        row: Row = {**page["node"], "python": report["node"].get("python")}
        page = {**report, "node": row, "why": report.get("why") or page["why"]}
        page["told_by"] = target.record.name
        if target.record.mesh == context.mesh:
            page["answered_by"] = context.name
        return page

    async def last(self, link: Link, request: LastRequest) -> NodePage:
        """Returns the page of a dead node that is no longer a member, from other nodes' copies of its data."""
        return await self.pages.page_of_evicted(request["name"])

    async def daemon_log(self, link: Link, request: DaemonLogRequest) -> AsyncGenerator[LogMessage]:
        """Yields the requested lines of a daemon's output, and with `follow` each new line.

        Raises Refused `unknown` if the node has no such daemon.
        """
        name = request["daemon"]
        query = LogQuery.of(request)
        node = request.get("node")
        if node is not None and self.remote_logs.is_remote(node):
            forwarded: DaemonLogRequest = {"daemon": name, **query.params()}
            async for item in self.remote_logs.stream(link, node, DAEMON_LOG, forwarded, name):
                yield item
            return

        log = await self._wait_for_log(name)
        if log is None:
            daemon_names = [row.name for row in self.local_node.typed_daemons()]
            if name in daemon_names:
                raise Refused("unknown", f"{name}: no output on {self.context.name}; it never ran")
            listed = ", ".join(daemon_names[:NAMES_SHOWN]) or "none"
            raise Refused("unknown", f"{name[:64]}: no such daemon on {self.context.name}; it has {listed}")
        async with (
            contextlib.aclosing(read_log(log, query)) as lines,
            contextlib.aclosing(messages((line.data() async for line in lines), query)) as response,
        ):
            async for message in response:
                yield message

    async def _wait_for_log(self, name: str) -> DaemonLog | None:
        """Returns a daemon's log, or None if it has none.

        Waits briefly if the daemon is about to start for the first time.
        """
        deadline = time.monotonic() + START_TIMEOUT_S
        while (log := self.engine.daemons.log(name)) is None:
            row = next((row for row in self.local_node.typed_daemons() if row.name == name), None)
            if row is None or row.intent != "run" or row.held_back or time.monotonic() >= deadline:
                return None
            await asyncio.sleep(START_POLL_S)
        return log

    async def meshes(self, link: Link, request: Empty) -> MeshesResponse:
        """Returns a row for each mesh, this node's own first."""
        federation = self.federation
        with federation.directory_client.reading():
            await asyncio.gather(federation.directory_client.ready(), self.table.refresh_vitals())
        return {"meshes": federation.rows()}

    async def events(self, link: Link, request: EventsRequest) -> AsyncGenerator[EventsResponse]:
        """Yields the last `limit` events of this node or of `node`, EVENTS_PER_FRAME at a time.

        If `node` is offline, yields the events that this node has recorded about it.
        """
        node = request.get("node")
        limit = checked_count("limit", request.get("limit", LIMIT_MAX))
        if node is not None and self.remote_logs.is_away(link, node):
            yield {"events": self.context.events.about(node, limit)}
            return
        target = await self.forwarder.requested_node(link, node)
        if target is not None:
            async for item in self.forwarder.stream(target, EVENTS, EventsRequest(limit=limit)):
                yield item
            return
        for events in chunked(self.context.events.recent(limit), EVENTS_PER_FRAME):
            yield {"events": events}

    async def resolve(self, link: Link, request: ResolveRequest) -> ResolvedNode:
        """Resolves a name, id or prefix to a node. With `missing`, searches only offline nodes."""
        text = request["name"]
        if request.get("missing"):
            return self.resolver.resolve_missing(text)
        await self.federation.directory_client.ready()
        return self.resolver.resolve(text)

    async def follow(self, link: Link, request: EventsRequest) -> AsyncGenerator[Event]:
        """Yields the last `limit` events of this node or of `node`, and then each new event.

        If `node` is offline, yields the local events about it, and ends the stream when it returns.
        """
        node = request.get("node")
        limit = checked_count("limit", request.get("limit", 0))
        if node is not None and self.remote_logs.is_away(link, node):
            for event in self.context.events.about(node, limit):
                yield event
            await self.remote_logs.wait_for_return(link, node)
            return
        target = await self.forwarder.requested_node(link, node)
        if target is not None:
            async for item in self.forwarder.stream(target, FOLLOW, EventsRequest(limit=limit)):
                yield item
            return
        with self.context.events.subscribe(limit) as feed:
            async for event in feed:
                yield event
