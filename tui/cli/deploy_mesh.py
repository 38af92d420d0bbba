"""The target mesh of `qd deploy`: finds an agent of it, issues invitations, drains and forgets nodes."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Collection, Mapping
from typing import Any

import msgspec
import psutil

from agent.core.lists.chains import CHAINS
from agent.core.lists.listing import Query
from agent.core.lists.operators import OPERATORS
from agent.mesh.admission.bootstrap import SEEDS_MAX, create_mesh, read_seeds
from agent.mesh.admission.invitations import ADDRS_MAX, decode_token, encode_token, pack_host
from agent.process.home import write_private
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.member import Addr, addr_text
from tui.cli.common import Scope, say
from tui.client.client import Client
from tui.client.connect import attach_entry
from tui.client.nearby_agents import attach_nearby
from tui.deploy.replica_check import able, handed_on, lost
from tui.deploy.ssh_login import Ssh
from tui.keys.known_agents import KnownAgents
from tui.ops.op_result import OpResult

INVITED_MS = 600_000
SEEN_S = 45.0
"""Time for the mesh to see a node that runs. If the mesh can't reach this machine, this machine looks for the node."""
LOOK_EVERY_S = 0.3
ENDS_WITHIN_S = 60.0
"""Time for an agent to end, with the programs that it runs."""
NAMED_ONLY = "filters and specs leave it out unless they name it"
UP = ("alive", "degraded", "draining")


class MeshMembership:
    """One mesh, reached through any of its agents that accepts this home."""

    def __init__(self, scope: Scope, mesh: str) -> None:
        self._scope = scope
        self.mesh = mesh
        self._client: Client | None = None
        self._turn = asyncio.Lock()

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()

    async def find(self) -> Client | None:
        """Returns a client of an agent of the mesh, if any answers."""
        async with self._turn:
            if self._client is None or self._client.closed:
                self._client = await self._attached()
            return self._client

    async def _attached(self) -> Client | None:
        home, key = self._scope.home, self._scope.operator_key
        for entry in home.running():
            if entry.mesh == self.mesh:
                with contextlib.suppress(QuarterdeckError):
                    return await attach_entry(home, entry, key)
        return await attach_nearby(home, self.mesh, key, say)

    async def client(self) -> Client:
        """Returns a client of an agent of the mesh. If none answers, creates the mesh here and makes this machine a
        member. Raises Hanging if it is one whose agent hangs."""
        if (client := await self.find()) is not None:
            return client
        from agent.process.home.hanging import Hanging, hangs
        from tui.client.spawner import start, wait_until_ready

        home, mesh = self._scope.home, self.mesh
        for entry in home.running():
            if entry.mesh == mesh and await asyncio.to_thread(hangs, entry):
                raise Hanging(home, entry)  # another node beside it would be of no use
        if mesh not in home.meshes():
            founding = create_mesh(home, mesh)
            say(
                f"mesh {mesh}: created in {home.config}, with your key "
                f"{founding.operator_fingerprint} as admin; back up this folder"
            )
        found = await wait_until_ready(start(home, mesh, "gateway", workstation=True))
        say(
            f"{found['name']}: a node of {mesh} runs on this machine now, because no other node answered; {NAMED_ONLY}"
        )
        if (client := await self.find()) is None:
            raise Unreachable(f"{found['name']}: started, but does not answer; see {found['log']}")
        return client

    async def mark_own_node(self) -> None:
        """Starts the node again that an earlier version's `qd deploy` started on this machine: as a workstation."""
        from agent.process.home.spawn import SpawnRegistry
        from tui.client.spawner import slot_in_home, start, wait_until_ready

        home = self._scope.home
        for entry in SpawnRegistry(home).entries():
            if (entry.mesh, entry.kind, entry.workstation) != (self.mesh, "gateway", None):
                continue
            slot = slot_in_home(home, entry.mesh, entry.kind, entry.id)
            if slot is None or slot.name is not None:  # `qd deploy` gave no name
                continue
            process = psutil.Process(entry.pid)
            process.terminate()
            await asyncio.to_thread(process.wait, ENDS_WITHIN_S)
            found = await wait_until_ready(start(home, self.mesh, "gateway", seat=slot, workstation=True))
            say(f"{found['name']}: is marked as your own machine now; {NAMED_ONLY}")

    async def token(self, ssh: Ssh) -> str:
        """Returns an invitation for the host behind `ssh`. Its first address is a tunnel through that login, so that a
        host that can't reach this machine can join, too."""
        from tui.cli.admission import ask_token

        client = await self.client()
        text = str((await ask_token(self._scope, client, INVITED_MS))["token"])
        port = await ssh.tunnel(client.entry.host_port if client.entry else client.link.addr)
        if port is None:
            return text
        token = decode_token(text)
        through = (pack_host("127.0.0.1"), port)
        return encode_token(msgspec.structs.replace(token, hosts=[through, *token.hosts][:ADDRS_MAX]))

    async def rows(self) -> list[dict[str, Any]]:
        """Returns all nodes that the mesh knows, missing ones included."""
        from tui.client.all_nodes import all_nodes

        client = await self.find()
        return [] if client is None else list((await all_nodes(client, self.mesh))["rows"])

    async def operators(self) -> set[str]:
        """Returns the fingerprints of the mesh's operators, revoked ones included; none if no agent answers."""
        rows: Any = ()
        with contextlib.suppress(QuarterdeckError):
            if (client := await self.find()) is not None:
                rows = (await client.fetch(OPERATORS)).rows
        return {str(row.get("fingerprint")) for row in rows if isinstance(row, dict)}

    async def grant(self, key: str, role: str) -> str:
        """Gives a public key a role in the mesh, as `qd operators grant` does. Returns why that failed, or an empty
        string."""
        from agent.core.ops.operators_file import portable_line

        fields = {"line": portable_line(key, role)}
        try:
            client = await self.client()
            result = await self._act(client, "grant_operator", client.id, fields)
        except QuarterdeckError as why:
            return str(why)
        return "" if result["result"] == "done" else str(result["reason"] or result["result"])

    async def sees(self, node: str, daemons: int = 0) -> bool:
        """Returns True once a member sees the node alive with at least `daemons` daemons running."""
        until = asyncio.get_running_loop().time() + SEEN_S
        while asyncio.get_running_loop().time() < until:
            with contextlib.suppress(QuarterdeckError):
                row = await self.row(node)
                if row and row["state"] in UP and (running(row) >= daemons or row["state"] == "draining"):
                    return True
            await asyncio.sleep(LOOK_EVERY_S)
        return False

    async def row(self, node: str) -> Mapping[str, Any] | None:
        client = await self.find()
        rows = [] if client is None else await client.nodes(self.mesh)
        return next((row for row in rows if row["id"] == node), None)

    # --- taking a node out

    async def lost(self, leaving: Collection[str]) -> list[str]:
        """Describes what no node will hold any more when the nodes with these ids are gone."""
        if (client := await self.find()) is None:
            return []
        return lost(
            await client.nodes(self.mesh), (await client.fetch(CHAINS, Query(mesh=self.mesh))).rows, leaving
        )

    async def drained(self, node: str, leaving: Collection[str], deadline_ms: int) -> str:
        """Drains a node and waits until everything that can move has moved. Returns what is left at the deadline.
        Doesn't wait if all nodes that could take something are `leaving` as well."""
        client = await self.client()
        if not able(await client.nodes(self.mesh), leaving):
            return ""
        result = await self._act(client, "drain", node, {"deadline_ms": deadline_ms})
        if result["code"] == "max_role":
            return ""  # such a host runs and stores nothing for the mesh
        if result["result"] not in ("done", "accepted"):
            return str(result["reason"] or result["result"])
        until = asyncio.get_running_loop().time() + deadline_ms / 1000
        left = [str(result["reason"])] if result["result"] == "accepted" else []
        while left and asyncio.get_running_loop().time() < until:
            await asyncio.sleep(LOOK_EVERY_S)
            with contextlib.suppress(QuarterdeckError):
                page = await (await self.client()).node(node)
                if local := page.get("local"):  # else somebody told the page who doesn't know
                    left = (local.get("drain") or {}).get("left") or []
                    busy = any(
                        daemon["state"] in ("running", "stopping") for daemon in page.get("daemons") or ()
                    )
                    if not busy and await self._handed_on(node, leaving):
                        return ""
        return ", ".join(map(str, left))

    async def _handed_on(self, node: str, leaving: Collection[str]) -> bool:
        client = await self.client()
        rows, chains = await client.nodes(self.mesh), (await client.fetch(CHAINS, Query(mesh=self.mesh))).rows
        name = next((str(row["name"]) for row in rows if row["id"] == node), "")
        return handed_on(name, chains, able(rows, leaving))

    async def forget(self, node: str) -> str:
        """Has the mesh forget the node once a member sees that it is gone. Returns why that failed, or an empty
        string."""
        from tui.client.all_nodes import resolve_missing

        until = asyncio.get_running_loop().time() + SEEN_S
        while True:
            try:
                if (client := await self.find()) is None:
                    return f"no node of {self.mesh} answers"
                found = await resolve_missing(client, node)
                fields = {"node": node, "name": found["name"], "incarnation": found["incarnation"]}
                result = await self._act(client, "forget", client.id, fields)
                if result["result"] == "done":
                    return ""
                why = str(result["reason"] or result["result"])
            except Refused as refused:
                if refused.code == "unknown":
                    return ""
                why = refused.sentence
                if refused.code == "unknown_method":
                    return why
            except QuarterdeckError as failed:
                why = str(failed)
            if asyncio.get_running_loop().time() > until:
                return why
            await asyncio.sleep(LOOK_EVERY_S)

    async def _act(self, client: Client, verb: str, target: str, fields: Mapping[str, object]) -> OpResult:
        from tui.ops.sender import OpSender

        return await OpSender(client, await self._scope.signer()).act(verb, target, fields)

    # --- who was met where

    def met(self, addr: Addr, pub: bytes) -> None:
        """Stores an agent's address and key: later commands of this home, and its own nodes, find the mesh there."""
        home = self._scope.home
        KnownAgents(home).pin(addr, pub)
        if self.mesh in home.meshes():
            self._seeds([addr, *(a for a in read_seeds(home, self.mesh) if a != addr)])

    def gone(self, addr: Addr) -> None:
        home = self._scope.home
        KnownAgents(home).drop(addr)
        if self.mesh in home.meshes():
            self._seeds([a for a in read_seeds(home, self.mesh) if a != addr])

    def _seeds(self, addrs: list[Addr]) -> None:
        text = "".join(f"{addr_text(addr)}\n" for addr in addrs[:SEEDS_MAX])
        write_private(self._scope.home.mesh_seeds_file(self.mesh), text.encode())


def running(row: Mapping[str, Any]) -> int:
    """Returns the number of daemons that run on a node."""
    return int((row.get("daemons") or {}).get("running") or 0)


async def address_of(host: str, port: int) -> Addr | None:
    """Returns the address of an agent on a host, as seen from here; None for a name that only ssh can resolve."""
    with contextlib.suppress(OSError):
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        return str(found[0][4][0]), port
    return None
