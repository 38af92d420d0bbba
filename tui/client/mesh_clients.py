"""Clients of other meshes than the attached one, for what only a mesh itself knows (chains, audit), and shells on any
host.

A node of this home is preferred, then a known host. Otherwise a node whose address is in view is dialled; its host
key must match its id.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from agent.core.lists.list_spec import ListSpec
from agent.core.lists.listing import Listing, Query
from agent.process.home import Home, RunEntry
from discovery.errors import QuarterdeckError, Unreachable
from discovery.identity import id_text, node_id
from tui.keys.known_hosts import KnownHost, KnownHosts

if TYPE_CHECKING:
    from tui.client.client import Client, Row
    from tui.console.app import QuarterdeckApp

T = TypeVar("T")

MESHES = 8
"""Meshes that are asked at the same time."""
LIMIT_S = 2.0
TRIED = 3
"""Nodes of a mesh that are dialled before the mesh counts as unreachable."""


async def client_for(app: QuarterdeckApp, client: Any, mesh: str) -> Any:
    """Returns a client of a node of `mesh`: the attached `client` if it belongs there, else a new one."""
    reach = app.options.elsewhere
    if mesh == client.mesh or reach is None:
        return client
    nodes = [row.data for row in app.fleet.rows.values() if row.mesh == mesh and row.present]
    return await reach.client(mesh, nodes)


async def ask_meshes(
    app: QuarterdeckApp, client: Any, wanted: str | None, ask: Callable[[Any, str], Awaitable[T]]
) -> tuple[dict[str, T], list[str]]:
    """Returns the answers of `ask(client, mesh)` by mesh, for the wanted mesh or for all in view, and the names of
    meshes that didn't answer. Raises when none answers."""
    others = sorted(set(app.fleet.meshes()) - {client.mesh}) if app.options.elsewhere is not None else []
    meshes, slots = [wanted] if wanted else [client.mesh, *others], asyncio.Semaphore(MESHES)

    async def one(mesh: str) -> T:
        async with slots:
            return await ask(await client_for(app, client, mesh), mesh)

    found = await asyncio.gather(*map(one, meshes), return_exceptions=True)
    merged = {
        m: answer for m, answer in zip(meshes, found, strict=True) if not isinstance(answer, BaseException)
    }
    if not merged:
        raise next(why for why in found if isinstance(why, BaseException))
    return merged, [mesh for mesh in meshes if mesh not in merged]


async def ask_list(app: QuarterdeckApp, client: Any, spec: ListSpec[Any], query: Query) -> Listing:
    """Returns a list for the mesh of the query, or for all in view. Where other meshes get less of it or nothing, each is
    asked itself; one that doesn't answer counts as silent."""
    from agent.views.chains import mesh_source

    if spec.other_meshes is None or (spec.asks != "nodes" and app.options.elsewhere is not None):
        answers, quiet = await ask_meshes(
            app,
            client,
            query.mesh,
            lambda there, mesh: there.fetch(spec, msgspec.structs.replace(query, mesh=mesh)),
        )
        return Listing.join(*answers.values(), {"silent": list(map(mesh_source, quiet))})
    found: Listing = await client.fetch(spec, query)
    return found


class MeshClients:
    """Keeps one open client for each mesh. Dials at the first use, and again after a loss."""

    def __init__(self, home: Home, operator_key: Path | None) -> None:
        self._home = home
        self._operator_key = operator_key
        self._clients: dict[str, Client] = {}
        self._locks: dict[str, asyncio.Lock] = {}

    async def client(self, mesh: str, rows: Sequence[Row]) -> Client:
        """Returns a client of a node of `mesh`. `rows` are its live nodes in view. Unreachable when none answers."""
        async with self._locks.setdefault(mesh, asyncio.Lock()):
            known = self._clients.get(mesh)
            if known is not None and not known.closed:
                return known
            client = self._clients[mesh] = await self._dial(mesh, rows)
            return client

    async def _dial(self, mesh: str, rows: Sequence[Row]) -> Client:
        entries = [entry for entry in self._home.running() if entry.mesh == mesh]
        return await self._first(mesh, entries, KnownHosts(self._home).of(mesh), rows)

    async def one_of(self, mesh: str, rows: Sequence[Row]) -> Client:
        """Returns a new client of one of the nodes with these rows. Unreachable when none answers."""
        ids = {row.get("id") for row in rows}
        entries = [entry for entry in self._home.running() if entry.id in ids]
        return await self._first(
            mesh, entries, [h for h in KnownHosts(self._home).of(mesh) if h.id in ids], rows
        )

    async def _first(
        self, mesh: str, entries: Sequence[RunEntry], hosts: Sequence[KnownHost], rows: Sequence[Row]
    ) -> Client:
        from tui.client.any_host import attach_any
        from tui.client.connect import attach_entry

        why: QuarterdeckError = Unreachable(f"mesh {mesh}: no running node of it is known")
        for entry in entries[:TRIED]:
            try:
                return await attach_entry(self._home, entry, self._operator_key)
            except QuarterdeckError as error:
                why = error
        if hosts:
            return await attach_any(self._home, hosts, self._operator_key, {mesh})
        reachable = [row for row in rows if row.get("addr")]
        for row in sorted(reachable, key=lambda row: row.get("kind") != "gateway")[:TRIED]:
            try:
                return await self._outside(row)
            except QuarterdeckError as error:
                why = error
        raise why

    async def _outside(self, row: Row) -> Client:
        from tui.client.attach import parse_address
        from tui.client.connect import attach_outside

        addr = parse_address(self._home, str(row["addr"]))
        client = await attach_outside(self._home, addr, self._operator_key, lambda line: None, LIMIT_S)
        shown = client.link.login.pub
        if shown is None or id_text(node_id(shown)) != row.get("id"):
            await client.close()
            raise Unreachable(f"{row.get('name')}: another node answers at {row['addr']}")
        return client

    async def shell(self, client: Client, row: Row, words: Sequence[str] = ()) -> list[str]:
        """Returns the command line of a shell, or of a command, on a node's host. Refused or Unreachable when no route
        leads there."""
        from tui.client.host_shell import find_route

        way = await find_route(client, row, self._home, self._operator_key)
        return way.command(options=["RequestTTY=yes"] if words else [], words=words)

    async def close(self) -> None:
        """Closes all clients."""
        clients, self._clients = self._clients, {}
        for client in clients.values():
            with contextlib.suppress(Exception):
                await asyncio.wait_for(client.close(), 1.0)
