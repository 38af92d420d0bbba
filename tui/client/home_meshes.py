"""One client for all meshes that this machine knows, where it has no node that sees them all.

A host only gets the counts of another mesh. So this client is attached to a host of each mesh: it joins their lists, and
sends a call about a mesh or a node to a host of that mesh. Everything else goes to the first mesh.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from agent.core.lists.list_spec import ListSpec
from agent.core.lists.listing import Listing, Query
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import Identity
from discovery.links import Link
from tui.client.client import CALL_LIMIT_S, Client, Row, Tell

OTHERS_S = 3.0
"""Time for the other meshes to answer after the first one has."""
AGAIN_S = 3.0
SILENT_S = 10.0
"""An agent sends a frame every second; one that is silent for this long is given up."""
NODE_KEYS = ("target", "node", "id")
"""Parameters that name a node by its id."""
IN_TURNS = ("events", "search", "past")
"""Methods whose answers from all meshes are simply put one behind the other."""

Connect = Callable[[str], Awaitable[Client]]


async def attach_meshes(meshes: Sequence[str], connect: Connect, tell: Tell) -> Client:
    """Returns a client of all these meshes that answer, and tells of the others. Raises if none answers."""
    tasks = {mesh: asyncio.ensure_future(connect(mesh)) for mesh in meshes}
    try:
        pending = set(tasks.values())
        while pending and all(task.exception() for task in tasks.values() if task.done()):
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        if pending:
            await asyncio.wait(pending, timeout=OTHERS_S)
    finally:
        for task in tasks.values():
            task.cancel()
        outcomes = dict(
            zip(meshes, await asyncio.gather(*tasks.values(), return_exceptions=True), strict=True)
        )
    clients = [found for found in outcomes.values() if isinstance(found, Client)]
    errors = {mesh: why for mesh, why in outcomes.items() if isinstance(why, BaseException)}
    if not clients:
        raise errors[meshes[0]]
    for mesh, why in errors.items():
        tell(
            f"mesh {mesh} is left out: {why if isinstance(why, QuarterdeckError) else 'no host answers in time'}"
        )
    client = HomeMeshes(clients, meshes, connect)
    if meshes[0] in errors:
        danger = f"mesh {meshes[0]} doesn't answer, and this would go to mesh {client.mesh}"
        client.no_changes = f"{danger}; name the mesh with --mesh"
    return client


@dataclass
class _News:
    """Changes in the other meshes that the next frame carries."""

    rows: dict[str, Row | None] = field(default_factory=dict)
    """By node id; None for a node that is gone."""
    events: list[Row] = field(default_factory=list)
    meshes: dict[str, Row] = field(default_factory=dict)
    """The latest row that each mesh has of itself."""


class HomeMeshes(Client):
    """Stands for the first of `clients`, and adds the others. `meshes` also has those that didn't answer."""

    def __init__(self, clients: Sequence[Client], meshes: Sequence[str], connect: Connect) -> None:
        first = self._first = clients[0]
        super().__init__(first.link, first.hello, first.entry)
        self.through, self.no_changes, self.own_id = first.through, first.no_changes, first.own_id
        self._others = {client.mesh: client for client in clients[1:]}
        self._meshes = [mesh for mesh in meshes if mesh != first.mesh]
        self._connect = connect
        self._mesh_of: dict[str, str] = {}
        """The mesh of each node of the other meshes that was listed, by id."""

    def for_mesh(self, mesh: str | None) -> Client:
        return self._others.get(mesh or "", self._first)

    async def log_in_again(self, keys: Identity, username: str) -> Link:
        return await self._first.log_in_again(keys, username)

    def _for_params(self, params: Mapping[str, Any]) -> Client:
        meshes = (self._mesh_of.get(str(params.get(key))) for key in NODE_KEYS)
        return self.for_mesh(params.get("mesh") or next(filter(None, meshes), None))

    def _of_first(self, rows: Sequence[Row]) -> list[Row]:
        """Returns the first client's rows without those of meshes that answer themselves."""
        return [row for row in rows if row.get("mesh") not in self._others]

    async def call(
        self, method: str, params: dict[str, Any] | None = None, timeout_s: float = CALL_LIMIT_S
    ) -> Any:
        client = self._for_params(params or {})
        try:
            return await client.call(method, params, timeout_s)
        except Refused as why:
            if method not in ("resolve", "last") or why.code != "unknown":
                raise
            for other in self._others.values():
                try:
                    return await other.call(method, params, timeout_s)
                except Refused as there:
                    if there.code != "unknown":
                        raise
            raise

    async def meshes(self) -> list[Row]:
        first, *others = await asyncio.gather(*(c.meshes() for c in (self._first, *self._others.values())))
        own = [
            row
            for mesh, rows in zip(self._others, others, strict=True)
            for row in rows
            if row["mesh"] == mesh
        ]
        return [*self._of_first(first), *({**row, "home": False} for row in own)]

    async def fetch(self, spec: ListSpec[Any], query: Query | None = None) -> Listing:
        query = query or Query()
        if query.mesh is not None or spec.other_meshes is None:
            return await self.for_mesh(query.mesh).fetch(spec, query)
        first, *others = await asyncio.gather(
            self._first.fetch(spec, query),
            *(c.fetch(spec, msgspec.structs.replace(query, mesh=c.mesh)) for c in self._others.values()),
        )
        first.rows = self._of_first(first.rows)
        return Listing.join(first, *others)

    async def parts(
        self, method: str, params: dict[str, Any], limit_s: float | None = None
    ) -> list[dict[str, Any]]:
        if method != "nodes" or params.get("mesh") is not None:
            return await super().parts(method, params, limit_s)
        first, *others = await asyncio.gather(
            self._first.parts(method, params),
            *(c.parts(method, {**params, "mesh": c.mesh}) for c in self._others.values()),
        )
        rows = [row for parts in others for part in parts for row in part.get("rows") or ()]
        self._mesh_of |= {str(row.get("id")): str(row.get("mesh")) for row in rows}
        away = [parts[-1].get("away") or {"count": 0, "named": []} for parts in (first, *others)]
        joined = {
            "rows": [*(row for part in first for row in self._of_first(part.get("rows") or ())), *rows],
            "meshes": list(dict.fromkeys([*(first[-1].get("meshes") or ()), *self._others])),
            "away": {"count": sum(a["count"] for a in away), "named": [n for a in away for n in a["named"]]},
        }
        return [{**first[-1], **joined}]

    async def stream(self, method: str, params: dict[str, Any]) -> AsyncGenerator[dict[str, Any], None]:
        streams: list[Any] = [self._for_params(params).stream(method, params)]
        if not any(params.get(key) for key in ("mesh", *NODE_KEYS)):
            if method == "watch":
                streams = [self._watch(params)]
            elif method in IN_TURNS:
                streams += [c.stream(method, {**params, "mesh": c.mesh}) for c in self._others.values()]
        for items in streams:
            async with contextlib.aclosing(items):
                async for item in items:
                    yield item

    async def _watch(self, params: dict[str, Any]) -> AsyncGenerator[dict[str, Any], None]:
        """Yields the frames of the first mesh, each with the changes that the other meshes have sent since the last."""
        news, meshes = _News(), list[Row]()
        following = [asyncio.create_task(self._follow(mesh, params, news)) for mesh in self._meshes]
        frames: Any = self._first.stream("watch", params)
        try:
            async with contextlib.aclosing(frames):
                async for frame in frames:
                    meshes = frame.get("meshes") or meshes
                    rows, events, news.rows, news.events = news.rows, news.events, {}, []
                    gone = [node for node in frame.get("gone") or () if node not in self._mesh_of]
                    yield {
                        **frame,
                        "rows": [*self._of_first(frame.get("rows") or ()), *filter(None, rows.values())],
                        "gone": [*gone, *(node for node, row in rows.items() if row is None)],
                        "events": [*(frame.get("events") or ()), *events],
                        "meshes": list(({row["mesh"]: row for row in meshes} | news.meshes).values()),
                    }
        finally:
            for task in following:
                task.cancel()
            await asyncio.gather(*following, return_exceptions=True)

    async def _follow(self, mesh: str, params: dict[str, Any], news: _News) -> None:
        """Adds the changes of one mesh to `news`, from another host whenever one stops. While none answers, the mesh has no
        nodes, and is shown as expired."""
        while True:
            with contextlib.suppress(QuarterdeckError, TimeoutError):
                if mesh not in self._others:
                    self._others[mesh] = await self._connect(mesh)
                frames: Any = self._others[mesh].stream("watch", params)
                async with contextlib.aclosing(frames), asyncio.timeout(SILENT_S) as limit:
                    async for frame in frames:
                        limit.reschedule(asyncio.get_running_loop().time() + SILENT_S)
                        self._take(mesh, frame, news)
            params = {**params, "events": 0}
            for node in [node for node, its in self._mesh_of.items() if its == mesh]:
                del self._mesh_of[node]
                news.rows[node] = None
            if mesh in news.meshes:
                news.meshes[mesh] = {**news.meshes[mesh], "expired": True}
            if (lost := self._others.pop(mesh, None)) is None:
                await asyncio.sleep(AGAIN_S)
            else:
                lost.link.abort()

    def _take(self, mesh: str, frame: Mapping[str, Any], news: _News) -> None:
        for row in frame.get("rows") or ():
            if row.get("mesh") == mesh:
                self._mesh_of[str(row.get("id"))] = mesh
                news.rows[str(row.get("id"))] = row
        news.rows |= {node: None for node in frame.get("gone") or () if self._mesh_of.get(node) == mesh}
        news.events += [event for event in frame.get("events") or () if event.get("mesh") in (mesh, None)]
        for row in frame.get("meshes") or ():
            if row["mesh"] == mesh:
                news.meshes[mesh] = {**row, "home": False}

    async def close(self) -> None:
        await asyncio.gather(*(client.close() for client in (self._first, *self._others.values())))
