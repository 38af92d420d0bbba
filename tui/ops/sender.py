"""Signs and sends ops, for the command line and the console alike.

An op is signed for the target's own clock and sent through the agent that the client is attached to. It always ends in
a result: done, accepted, refused, unreachable, or unknown where it may have arrived and no answer came.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

import msgspec

from agent.core.api.nodes import ResolvedNode
from agent.core.api.operations import Challenge, OpResponse
from agent.core.lists.nodes import ListedNode
from agent.core.ops.message import RETRY_CODES, VERBS
from agent.process.home import Home
from discovery.error_log import log_and_continue
from discovery.errors import QuarterdeckError, Refused
from discovery.levels import PLANNED_ENDS, supports, too_old
from tui.client import attach as attach_module
from tui.client.all_nodes import resolve_missing
from tui.client.attach import attach
from tui.client.client import Client, PrintLine
from tui.client.connect import attach_entry
from tui.client.mesh_config import local_agents
from tui.client.mesh_requests import ask_meshes
from tui.keys.known_hosts import KnownHosts
from tui.keys.signers import (
    Asked,
    Challenger,
    Fields,
    OpFields,
    Signer,
    authorize_key,
    choose_signer,
    sign_op,
)
from tui.ops.host_has import check_hosts, only_here
from tui.ops.op_result import TAKEN, OpResult, blank_result, outcome_of

logger = logging.getLogger(__name__)

RETRY_EVERY_S = 0.25
PLANNED = frozenset({"reason", "for_ms"})
"""Arguments of `cordon`, `drain` and `maintenance enter` that 0.1.0 and 0.2.0 refuse."""
POLL_EVERY_S = 0.1
DEFAULT_TIMEOUT_S = 30.0
COMING_BACK = ("updating", "joining")
"""States of a node that will soon answer."""
SIDE_BY_SIDE = 32
TIMED_OUT = "timed_out"

Stage = Callable[[str], None]
"""Called for each step of an op: `asking`, `signing`, `sent`, then the word of the result."""


class OpClient(Asked, Challenger, Protocol):
    """The methods of a client that sending an op needs."""

    async def nodes(self) -> list[ListedNode]: ...

    async def op(
        self,
        target: str,
        message: bytes,
        signature: str,
        timeout_s: float = ...,
        *,
        content: bytes | None = None,
    ) -> OpResponse: ...


class _Answer(msgspec.Struct):
    """The parts of a target's answer that go into the result."""

    result: str | None = None
    state: str | None = None
    reason: str | None = None
    code: str | None = None
    recorded: str | None = None
    route: str | None = None


class OpSender:
    """Signs and sends ops through one client."""

    def __init__(self, client: OpClient, signer: Signer) -> None:
        self._client = client
        self._signer = signer

    async def act(
        self,
        verb: str,
        target_id: str,
        fields: Fields | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        on_stage: Stage = lambda stage: None,
    ) -> OpResult:
        """Runs one op to its end. Raises none of our errors.

        Tries again while the target is updating, signed anew each time, until `timeout_s` has passed. Time to touch
        the key isn't counted.
        """
        fields, mesh_wide = fields or {}, VERBS[verb].mesh_wide
        plain = {key: fields[key] for key in fields if key not in ({"reason"} if mesh_wide else PLANNED)}
        if mesh_wide and plain != fields and await self._has_old_nodes(target_id):
            # 0.1.0 and 0.2.0 ignore a record with a reason, and one of them may send the notifications
            first = await self.act(verb, target_id, plain, timeout_s, on_stage)
            if first["result"] not in TAKEN:
                return first
        signed = fields

        def readable(challenge: Challenge) -> Fields:
            nonlocal signed
            if challenge.get("updating") and verb != "kill":  # it may end before it has answered the op
                raise Refused("in_update", "the node is updating; try again when it is back")
            signed = fields if supports(challenge, PLANNED_ENDS) else plain
            return signed

        began, updating, tried = time.monotonic(), False, False
        while True:
            left_s = began + timeout_s - time.monotonic()
            result = await self.attempt(verb, target_id, readable, left_s, on_stage)
            # A link that closes at once may belong to a node that has just begun its update: the next attempt tells.
            closed = result["code"] is None and not tried and time.monotonic() - began < 1.0
            updating, tried = updating or result["code"] in RETRY_CODES, True
            lost = result["result"] == "unreachable" and (updating or closed)
            again = lost or result["code"] in RETRY_CODES
            if not again or time.monotonic() + RETRY_EVERY_S >= began + timeout_s:
                break
            on_stage("waiting for its update")
            await asyncio.sleep(RETRY_EVERY_S)
        if signed != fields and result["result"] in TAKEN:
            old = "an older version, which doesn't store the reason or planned end"
            result["reason"] = "; ".join(filter(None, (result["reason"], old)))
        result["took_ms"] = round((time.monotonic() - began) * 1000, 1)
        on_stage(str(result["result"]))
        return result

    async def _has_old_nodes(self, target_id: str) -> bool:
        """Returns True if a node of the target's mesh may run 0.2.0 or earlier."""
        try:
            rows = await self._client.nodes()
        except QuarterdeckError:
            return True
        mesh = next((row.mesh for row in rows if row.id == target_id), None)
        return any(not supports(row.data, PLANNED_ENDS) for row in rows if mesh in (None, row.mesh))

    async def attempt(
        self,
        verb: str,
        target_id: str,
        fields: OpFields,
        timeout_s: float,
        on_stage: Stage = lambda stage: None,
        *,
        content: bytes | None = None,
        id_bytes: bytes | None = None,
    ) -> OpResult:
        """Makes one attempt: challenge, signature, answer. `content` is the data that the op names by its hash. Raises none
        of our errors."""
        result, loop = blank_result(verb, target_id), asyncio.get_running_loop()
        began = loop.time()
        try:
            async with asyncio.timeout(max(0.05, timeout_s)) as limit:
                own_machine = await check_hosts(self._client, verb, target_id)
                signer = await choose_signer(self._signer, self._client, target_id, verb)
                op = await sign_op(
                    self._client,
                    signer,
                    verb,
                    target_id,
                    fields,
                    limit=limit,
                    on_stage=on_stage,
                    id_bytes=id_bytes,
                )
                result |= {"op_id": op.op_id, "skew_ms": op.skew_ms}
                result |= {"route": op.challenge.get("route"), "name": op.challenge.get("name")}
                on_stage("sent")
                left_s = max(0.05, (limit.when() or 0) - loop.time())
                given = await self._client.op(target_id, op.message, op.signature, left_s, content=content)
            answer = msgspec.convert(given, _Answer)
            result["result"] = answer.result if answer.result in (*TAKEN, "refused") else "unknown"
            result |= {"state": answer.state, "reason": answer.reason, "code": answer.code}
            result |= {"recorded": answer.recorded, "route": answer.route or result["route"]}
            if own_machine is not None:
                result = only_here(result, own_machine)
        except msgspec.ValidationError:
            result |= {
                "result": "unknown",
                "reason": "invalid response; is the agent running a different version?",
            }
        except TimeoutError:
            word, fate = (
                ("unknown", "the command may have arrived")
                if result["op_id"]
                else ("unreachable", "nothing was sent")
            )
            result |= {"result": word, "reason": f"no response in time; {fate}", "code": TIMED_OUT}
        except QuarterdeckError as error:
            result = {**result, **outcome_of(error, sent=result["op_id"] is not None)}
        if result["code"] == "unknown_op":
            result["reason"] = too_old(result.get("name") or target_id)
        if result["code"] == "unknown_key" and (fix := authorize_key(self._signer)):
            result["reason"] = f"{result['reason']}; {fix}"
        result["took_ms"] = round((loop.time() - began) * 1000, 1)
        return result


@dataclass(frozen=True)
class Target:
    """A target node, and the client through which it is seen and reached."""

    id: str
    name: str
    mesh: str
    state: str
    row: ListedNode | None
    client: Client

    @property
    def is_agent(self) -> bool:
        """Returns True if the client is attached to this very node."""
        return self.client.id == self.id

    @classmethod
    def agent(cls, client: Client, name: str = "") -> Target:
        """Returns the node that a client is attached to, for an op on its mesh. `name`: what the op is about."""
        return cls(client.id, name or client.name, client.mesh, "alive", None, client)

    def named_in(self, result: OpResult) -> OpResult:
        return {**result, "target": self.name, "id": self.id, "mesh": self.mesh}


class TargetResolver:
    """Resolves names to nodes. Holds the clients that this needed; `async with` closes them.

    Without `via` a name that the connected meshes don't list is looked up in the other meshes of their directory.
    """

    def __init__(
        self,
        home: Home,
        via: str | None,
        mesh: str | None,
        operator_key: Path | None,
        tell: PrintLine = lambda line: None,
    ) -> None:
        self.home = home
        self._via = via
        self._mesh = mesh
        self._operator_key = operator_key
        self._tell = tell
        self._clients: list[Client] = []
        self._rows: dict[int, list[ListedNode]] = {}
        self._successors: dict[int, Client] = {}
        """Clients that replace a closed one, by its id."""
        self._reattaching = asyncio.Lock()

    async def __aenter__(self) -> TargetResolver:
        return self

    async def __aexit__(self, *_: object) -> None:
        for client in self._clients:
            with log_and_continue(logger, "closing a connection"):
                await client.close()

    async def first(self) -> Client:
        """Returns the client of the agent that answers."""
        if not self._clients:
            client = await attach(self.home, self._via, self._mesh, self._operator_key, print_line=self._tell)
            self._clients.append(client)
            await self._look(client)
        return self._clients[0]

    async def of(self, mesh: str | None) -> Client:
        """Returns a client of an agent of `mesh` if the operator can log in there, else of the agent that answers."""
        client = await self.first()
        return client if mesh is None else await client.closest_to(mesh)

    async def rows(self, client: Client) -> list[ListedNode]:
        """Returns the rows that this client's agent sees, asked for once."""
        if id(client) not in self._rows:
            await self._look(client)
        return self._rows[id(client)]

    async def resolve(self, text: str) -> Target:
        """Returns the one node that `text` names. Refused `unknown`, `ambiguous` (with candidates) or `gone`."""
        if not text.strip():
            raise Refused("unknown", "node: empty name; use a name, an id, or a prefix of one")
        client = await self.first()
        client.check_name(text)
        for known in self._clients:
            if found := self._seen(known, text):
                return found
        if self._via is None and (found := await self._of_this_home(client, text)):
            return found
        try:
            return await self._ask(client, text)
        except Refused as error:
            if error.code != "unknown" or self._via is not None:
                raise
            if self._mesh is not None:
                raise self._in_other_mesh(text) or error from None
            if found := await self._elsewhere(text):
                return found
            raise

    def _in_other_mesh(self, name: str) -> Refused | None:
        """Returns the error for a known host that isn't in the mesh of `--mesh`."""
        if attach_module.given_client is not None:
            return None
        for host in KnownHosts(self.home).all():
            if host.name == name and host.mesh != self._mesh:
                return Refused(
                    "unknown", f"{name}: no such node in mesh {self._mesh}; use --mesh {host.mesh}"
                )
        return None

    async def updated(self, target: Target) -> Target:
        """Returns the target as it is after its update, if one is under way."""
        until = time.monotonic() + DEFAULT_TIMEOUT_S
        while target.state in COMING_BACK and time.monotonic() < until:
            await asyncio.sleep(POLL_EVERY_S)
            with contextlib.suppress(QuarterdeckError):
                client = await self.reach(target)
                row = next((row for row in await client.nodes() if row.id == target.id), None)
                target = target if row is None else target_of(row, client)
        return target

    async def near(self, target: Target) -> Target:
        """Returns the target through an agent of its own mesh, if there is one: services of a host are open
        to their own mesh only."""
        client = target.client if target.mesh == target.client.mesh else await self.of(target.mesh)
        return replace(target, client=client) if client.mesh == target.mesh else target

    async def reach(self, target: Target) -> Client:
        """Returns the client of a target, or that of another agent once it is closed."""
        async with self._reattaching:
            client = self._successors.get(id(target.client), target.client)
            if client.closed:
                client = await attach(self.home, self._via, target.mesh, self._operator_key)
                self._successors[id(target.client)] = client
                self._clients.append(client)
            return client

    async def missing(self, text: str) -> tuple[Client, ResolvedNode]:
        """Returns a missing node and a client of the agent that misses it. Refused `unknown`, `ambiguous` or
        `alive`."""
        client = await self.first()
        try:
            node = await resolve_missing(client, text)
            return client.for_mesh(node.get("mesh")), node
        except Refused as error:
            if error.code != "unknown" or self._via is not None or self._mesh is not None:
                raise
            for other in await self._others():
                with contextlib.suppress(Refused):
                    return other, await resolve_missing(other, text)
            raise

    async def _look(self, client: Client) -> None:
        self._rows[id(client)] = await client.nodes(self._mesh)

    def _seen(self, client: Client, text: str) -> Target | None:
        """Returns the node with exactly that name or id among the rows. Prefixes are left to the agent, which also
        knows the nodes that have left."""
        exact = [row for row in self._rows.get(id(client), ()) if text in (row.name, row.id)]
        return target_of(exact[0], client) if len(exact) == 1 else None

    async def _of_this_home(self, first: Client, text: str) -> Target | None:
        """Returns the node of this home with exactly that name, if a host answers in its place because it is cut off."""
        entries = self.home.running() if first.entry is None and attach_module.given_client is None else ()
        for entry in entries:
            if text in (entry.name, entry.id) and self._mesh in (None, entry.mesh):
                self._clients.append(client := await attach_entry(self.home, entry, self._operator_key))
                await self._look(client)
                return self._seen(client, text)
        return None

    async def _ask(self, client: Client, text: str) -> Target:
        found = await client.resolve(text)
        if self._mesh not in (None, found.get("mesh")):
            raise Refused("unknown", f"{text}: no such node in mesh {self._mesh}")
        rows = await client.nodes()
        others = sorted({r.mesh for r in rows if r.name == text} - {str(found.get("mesh"))})
        if others and self._mesh is None:
            self._tell(
                f"{text}: using the node of mesh {found.get('mesh')}; for {', '.join(others)} add --mesh"
            )
        row = next((r for r in rows if r.id == found.get("id")), None)
        return target_of(row, client) if row else unlisted_target(found, client)

    async def _elsewhere(self, text: str) -> Target | None:
        """Looks the node up in the meshes that have no connection yet. Passes on a refusal for any reason but an unknown
        name."""
        found: list[Target] = []
        for client in await self._others():
            try:
                found.append(await self._ask(client, text))
            except Refused as error:
                if error.code != "unknown":
                    raise
        if len({target.id for target in found}) > 1:
            matches = ", ".join(f"{target.name} of mesh {target.mesh}" for target in found)
            raise Refused("ambiguous", f"{text}: matches {matches}; add --mesh")
        return next(iter(found), None)

    async def _others(self) -> list[Client]:
        """Returns a client of each further mesh that accepts the operator: those that run in this home, and those whose
        nodes the directory doesn't list."""
        client = await self.first()
        try:
            hidden = [row["mesh"] for row in await client.meshes() if row.get("listed") is False]
            asked = {each.mesh for each in client.mesh_clients()}
            meshes = [
                mesh for mesh in dict.fromkeys([*await client.mesh_names(), *hidden]) if mesh not in asked
            ]
            return list((await ask_meshes(meshes, client.in_mesh)).results.values())
        except QuarterdeckError:
            return []


def target_of(row: ListedNode, client: Client) -> Target:
    """Returns the target for a row that this client's agent shows."""
    return Target(row.id, row.name, row.mesh, str(row.state), row, client.for_mesh(row.mesh))


def unlisted_target(node: ResolvedNode, client: Client) -> Target:
    """Returns the target for a node without a row in the node list, such as a missing node."""
    mesh = str(node.get("mesh"))
    return Target(
        str(node["id"]), str(node.get("name")), mesh, str(node.get("state")), None, client.for_mesh(mesh)
    )


async def wait_for(
    home: Home,
    target: Target,
    wanted: str,
    timeout_s: float,
    operator_key: Path | None,
    *,
    restarted: bool = False,
) -> bool:
    """Returns True if `target` reached the state `wanted` in time, as another node sees it: a lifecycle state, a
    maintenance state, or `gone`.

    Refused `drain_failed` as soon as a maintenance has failed. With `restarted` (an update) the state counts only from
    the next incarnation on. If the attached agent is the target itself, another agent of its mesh is asked; if there
    is none, the target itself, and its run file tells whether it is gone.
    """
    until = time.monotonic() + timeout_s
    before = target.row.incarnation if target.row and restarted else None
    stood = target.row.maintenance if target.row else None
    client: Client | None = None if target.is_agent else target.client
    own: Client | None = None
    failure: str | None = None
    try:
        while True:
            try:
                if client is None or client.closed:
                    client = own = await _witness(home, target, operator_key)
                if client is None and wanted != "gone" and not target.client.closed:
                    client = target.client
                if client is None:
                    if wanted == "gone" and not _runs(home, target.id):
                        return True
                else:
                    row = next((r for r in await client.nodes() if r.id == target.id), None)
                    if _reached(row, wanted, before):
                        return True
                    stands = row.maintenance if row else stood
                    if wanted == "maintenance" and stands == "drain_failed" != stood:
                        failure = (row.reason or "its deadline passed") if row else ""
                    stood = stands
            except QuarterdeckError:
                client = None
            if failure is not None:
                raise Refused("drain_failed", f"{target.name}: drain_failed: {failure}")
            if time.monotonic() >= until:
                return False
            await asyncio.sleep(POLL_EVERY_S)
    finally:
        if own is not None:
            with log_and_continue(logger, "closing a connection"):
                await own.close()


async def wait_for_node(client: Client, text: str, wanted: str, timeout_s: float) -> bool:
    """Returns True if the node with this name or id reached a state in time, as this agent sees it. It may be away now."""
    until = time.monotonic() + timeout_s
    while True:
        with contextlib.suppress(Refused):
            row = next((row for row in await client.nodes() if text in (row.name, row.id)), None)
            if _reached(row, wanted, None):
                return True
        if time.monotonic() >= until:
            return False
        await asyncio.sleep(POLL_EVERY_S)


def _reached(row: ListedNode | None, wanted: str, before: int | None) -> bool:
    if row is None:
        return wanted == "gone"
    from agent.views.node_row import NodeRow as Shown

    stands = wanted in (row.state, row.maintenance, Shown(row.data, 0.0).word) or (
        wanted == "alive" and row.state == "degraded"
    )
    return stands and (before is None or row.incarnation != before)


async def _witness(home: Home, target: Target, operator_key: Path | None) -> Client | None:
    """Returns a client of an agent of the target's mesh; the target itself only if no other agent answers."""
    entries = [e for e in local_agents(home, target.mesh) if e.mesh == target.mesh]
    for entry in sorted(entries, key=lambda e: e.id == target.id):
        try:
            return await attach_entry(home, entry, operator_key)
        except QuarterdeckError:
            continue
    hosts = KnownHosts(home).of(target.mesh)
    for some in filter(None, ([host for host in hosts if host.id != target.id], hosts)):
        from tui.client.any_host import attach_any
        from tui.client.mesh_relay import MeshRelay

        with contextlib.suppress(QuarterdeckError):
            return await attach_any(
                home, some, operator_key, {target.mesh}, relay=MeshRelay(home, operator_key, target.mesh)
            )
    return None


def _runs(home: Home, node: str) -> bool:
    return any(e.id == node for e in home.running())
