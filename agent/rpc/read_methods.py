"""Methods that read and change nothing: nodes, their pages, logs and events. They show this node's view, or the report
of the node itself."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from itertools import islice
from typing import Any

from agent.context.node_context import NodeContext
from agent.host.log_query import LogQuery, messages
from agent.mesh.federation.federation import Federation
from agent.mesh.network.call_params import LIMIT_MAX, ROWS_A_FRAME, chunked, limit_of, mapping, text_of
from agent.programs.engine import Engine
from agent.programs.supervisor.daemon_log import DaemonLog
from agent.programs.supervisor.log_files import read_log
from agent.rpc.forward import Forwarder
from agent.rpc.local_node import LocalNode
from agent.rpc.node_page import NodePages
from agent.rpc.node_table import NodeTable
from agent.rpc.remote_logs import RemoteLogs
from agent.rpc.resolve import NodeResolver
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.links import Link

EVENTS_PER_FRAME = 1_000
"""A frame of a link may not exceed 1 MiB."""
PAGE_TIMEOUT_S = 2.0
NAMES_SHOWN = 8
START_TIMEOUT_S, START_INTERVAL_S = 5.0, 0.05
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

    async def nodes(self, link: Link, params: Any) -> AsyncIterator[Any]:
        """Yields all rows in view, ROWS_A_FRAME at a time; with `all` also those of missing nodes."""
        options = params if isinstance(params, dict) else {}
        meshes, mesh = self._federation, options.get("mesh")
        with meshes.directory_client.reading():
            await asyncio.gather(meshes.directory_client.ready(), self._table.refresh_vitals())
        mesh_names = meshes.mesh_names(mesh)
        all_rows = self._table.iter_rows(away=options.get("all") is True)
        rows_of_mesh = (row for row in all_rows if mesh in (None, row["mesh"]))
        missing_rows = (*self._table.missing_rows().values(), *self._table.remote_missing_rows().values())
        missing = [row for row in missing_rows if mesh in (None, row["mesh"])]
        names = [[row["name"], row["since_ms"]] for row in islice(missing, NAMES_SHOWN)]
        common = {
            "answered_by": self._context.name,
            "meshes": mesh_names,
            "away": {"count": len(missing), "named": names},
        }
        rows = list(islice(rows_of_mesh, ROWS_A_FRAME))
        yield {"rows": rows, **common}
        while rows := list(islice(rows_of_mesh, ROWS_A_FRAME)):
            await asyncio.sleep(0)  # lets the node do other work
            yield {"rows": rows, **common}

    async def node(self, link: Link, params: Any) -> Any:
        """Returns the page of a node. The node itself is asked if it can be reached (`told_by`), else this node's view
        is returned."""
        me, pages = self._context, self._pages
        target = await self._forwarder.resolve_target(link, text_of(params, "id"))
        if target is not None and target.state is State.DEAD and target.record.mesh == me.mesh:
            return await pages.page_of_dead(target)
        page = await pages.page_with_code(pages.member(text_of(params, "id")))
        if target is not None and target.present:
            request = {"id": id_text(target.id)}
            with contextlib.suppress(QuarterdeckError):
                answer, _ = await self._forwarder.call(target, "node", request, PAGE_TIMEOUT_S)
                report = mapping(answer)
                row = {**page["node"], "python": mapping(report.get("node")).get("python")}
                page = {**report, "node": row, "why": report.get("why") or page["why"]}
                page["told_by"] = target.record.name
                if target.record.mesh == me.mesh:
                    page["answered_by"] = me.name
        return page

    async def last(self, link: Link, params: Any) -> Any:
        """Returns the page of a dead node whose row is gone, from the copies that others keep."""
        return await self._pages.page_of_gone(text_of(params, "name"))

    async def daemon_log(self, link: Link, params: Any) -> AsyncIterator[Any]:
        """Yields the lines of a daemon's output that a `LogQuery` selects, and with `follow` each new one. Raises Refused
        `unknown` if that node has no such daemon."""
        name, query = text_of(params, "daemon"), LogQuery.of(params)
        if self._remote_logs.is_remote(params):
            async for item in self._remote_logs.stream(link, params, "daemon_log", {"daemon": name}, query):
                yield item
            return
        log = await self._started_log(name)
        if log is None:
            has = [row["name"] for row in self._local_node.daemons()]
            if name in has:
                raise Refused("unknown", f"{name}: no output on {self._context.name}; it never ran")
            listed = ", ".join(has[:NAMES_SHOWN]) or "none"
            raise Refused("unknown", f"{name[:64]}: no daemon of {self._context.name}; it has {listed}")
        async with contextlib.aclosing(read_log(log, query)) as lines:
            async for message in messages((line.data() async for line in lines), query):
                yield message

    async def _started_log(self, name: str) -> DaemonLog | None:
        """Returns the log of a daemon. Waits for one that is about to start for the first time."""
        until = time.monotonic() + START_TIMEOUT_S
        while (log := self._engine.daemons.log(name)) is None:
            row = next((row for row in self._local_node.daemons() if row["name"] == name), None)
            if row is None or row["intent"] != "run" or row["held_back"] or time.monotonic() >= until:
                return None
            await asyncio.sleep(START_INTERVAL_S)
        return log

    async def meshes(self, link: Link, params: Any) -> Any:
        """Returns a row for each mesh, this node's own first."""
        meshes = self._federation
        with meshes.directory_client.reading():
            await asyncio.gather(meshes.directory_client.ready(), self._table.refresh_vitals())
        return {"meshes": meshes.rows()}

    async def events(self, link: Link, params: Any) -> AsyncIterator[Any]:
        """Yields the last `limit` events, EVENTS_PER_FRAME at a time; with `node` those of that node. While it is away,
        those are what this node has seen of it."""
        if self._remote_logs.is_away(link, params):
            yield {"events": self._context.events.about(params["node"], limit_of(params, LIMIT_MAX))}
            return
        if (target := await self._forwarder.requested_node(link, params)) is not None:
            async for item in self._forwarder.stream(
                target, "events", {"limit": limit_of(params, LIMIT_MAX)}
            ):
                yield item
            return
        for events in chunked(self._context.events.recent(limit_of(params, LIMIT_MAX)), EVENTS_PER_FRAME):
            yield {"events": events}

    async def resolve(self, link: Link, params: Any) -> Any:
        """Returns the node that a name or id stands for; with `missing` only missing nodes are searched."""
        text = text_of(params, "name")
        if mapping(params).get("missing") is True:
            return self._resolver.resolve_missing(text)
        await self._federation.directory_client.ready()
        return self._resolver.resolve(text)

    async def follow(self, link: Link, params: Any) -> AsyncIterator[Any]:
        """Yields the last `limit` events, and then each new one; with `node` those of that node, as `events` does."""
        if self._remote_logs.is_away(link, params):
            for event in self._context.events.about(params["node"], limit_of(params, 0)):
                yield event
            await self._remote_logs.wait_for_return(link, params)
            return
        if (target := await self._forwarder.requested_node(link, params)) is not None:
            async for item in self._forwarder.stream(target, "follow", {"limit": limit_of(params, 0)}):
                yield item
            return
        with self._context.events.subscribe(limit_of(params, 0)) as feed:
            async for event in feed:
                yield event
