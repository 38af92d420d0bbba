"""Clients of other meshes than the attached one, for what only a mesh itself knows (chains, audit), and shells on any
host.

A node of this home is preferred, then a known host. Otherwise a node whose address is in view is dialled; its host
key must match its id.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from agent.process.home import Home, RunEntry
from discovery.errors import QuarterdeckError, Unreachable
from discovery.identity import id_text, node_id
from tui.keys.known_hosts import KnownHost, KnownHosts

if TYPE_CHECKING:
    from tui.client.client import Client, Row


LIMIT_S = 2.0
TRIED = 3
"""Nodes of a mesh that are dialled before the mesh counts as unreachable."""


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
