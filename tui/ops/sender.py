"""Signs and sends operations for the command line and the console.

An operation is timestamped by the target's clock, and sent through the connected agent. Its result is done, accepted,
refused, unreachable, or unknown if it may have arrived but there was no response.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol

import msgspec

from agent.protocol.api.nodes import ResolvedNode
from agent.protocol.api.operations import OpResponse
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.ops.message import RETRY_CODES
from agent.system.home import Home
from discovery.error_log import log_and_continue, log_and_ignore
from discovery.errors import QuarterdeckError, Refused
from discovery.versions import other_version
from tui.client import attach as attach_module
from tui.client.all_nodes import resolve_missing
from tui.client.attach import attach
from tui.client.client import Client, PrintLine
from tui.client.dial.connect import attach_entry
from tui.client.meshes.mesh_requests import request_from_meshes
from tui.keys.known_hosts import KnownHosts
from tui.keys.signers import (
    Challenger,
    Fields,
    OpFields,
    RequestClient,
    SignedOp,
    Signer,
    choose_signer,
    grant_hint,
    sign_op,
)
from tui.ops.op_result import SUCCESS_RESULTS, OpResult, blank_result, outcome_of
from tui.ops.replication_guard import check_can_replicate, downgrade_if_unreplicated

logger = logging.getLogger(__name__)

RETRY_EVERY_S = 0.25
POLL_EVERY_S = 0.1
DEFAULT_TIMEOUT_S = 30.0
TRANSIENT_STATES = ("updating", "joining")
"""States of a node that is expected to respond again soon."""
MAX_CONCURRENT_OPS = 32
"""Maximum number of operations that one command sends concurrently."""
TIMED_OUT = "timed_out"

type OnStage = Callable[[str], None]
"""Progress callback of an operation. Receives `asking`, `signing`, `sent`, and finally the result, such as `done`."""


class OpClient(RequestClient, Challenger, Protocol):
    """The methods of a client that sending an op needs."""

    async def op(
        self,
        target: str,
        message: bytes,
        signature: str,
        timeout_s: float = ...,
        *,
        content: bytes | None = None,
    ) -> OpResponse: ...


class _ResponseFields(msgspec.Struct):
    """The fields of a target's response that are copied into the result."""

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
        self.last_op: SignedOp | None = None

    async def act(
        self,
        verb: str,
        target_id: str,
        fields: Fields | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        on_stage: OnStage = lambda stage: None,
    ) -> OpResult:
        """Sends an operation and returns its result. Failures are returned in the result rather than raised.

        While the target is updating, retries with a new signature until `timeout_s` has passed. Waiting for a touch of a
        hardware key doesn't time out.
        """
        result = await self._send_with_retries(verb, target_id, fields or {}, timeout_s, on_stage)
        on_stage(str(result["result"]))
        return result

    async def _send_with_retries(
        self, verb: str, target_id: str, fields: Fields, timeout_s: float, on_stage: OnStage
    ) -> OpResult:
        """Repeats `attempt` while the target appears to be updating, and returns the last result."""
        started_at = time.monotonic()
        deadline = started_at + timeout_s
        is_updating = False
        is_first_attempt = True
        while True:
            result = await self.attempt(verb, target_id, fields, deadline - time.monotonic(), on_stage)
            should_retry = False
            if result["code"] in RETRY_CODES:
                is_updating = True
                should_retry = True
            elif result["result"] == "unreachable":
                # A link that closes immediately may belong to a node that has just started its update.
                closed_at_once = (
                    is_first_attempt and result["code"] is None and time.monotonic() - started_at < 1.0
                )
                should_retry = is_updating or closed_at_once
            if not should_retry or time.monotonic() + RETRY_EVERY_S >= deadline:
                result["took_ms"] = round((time.monotonic() - started_at) * 1000, 1)
                return result

            logger.debug("retrying %s on %s after %s (%s)", verb, target_id, result["result"], result["code"])
            is_first_attempt = False
            on_stage("waiting for its update")
            await asyncio.sleep(RETRY_EVERY_S)

    async def attempt(
        self,
        verb: str,
        target_id: str,
        fields: OpFields,
        timeout_s: float,
        on_stage: OnStage = lambda stage: None,
        *,
        content: bytes | None = None,
        id_bytes: bytes | None = None,
    ) -> OpResult:
        """Signs and sends an operation once. Failures are returned in the result rather than raised.

        `content` is a payload that the signed arguments refer to by its hash.
        """
        result = blank_result(verb, target_id)
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            async with asyncio.timeout(max(0.05, timeout_s)) as limit:
                committing_node = await check_can_replicate(self._client, verb, target_id)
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
                self.last_op = op
                result |= {"op_id": op.op_id, "skew_ms": op.skew_ms}
                result |= {"route": op.challenge.get("route"), "name": op.challenge.get("name")}
                on_stage("sent")
                remaining_s = max(0.05, (limit.when() or 0) - loop.time())
                raw_response = await self._client.op(
                    target_id, op.message, op.signature, remaining_s, content=content
                )
            response = msgspec.convert(raw_response, _ResponseFields)
            result["result"] = (
                response.result if response.result in (*SUCCESS_RESULTS, "refused") else "unknown"
            )
            result |= {"state": response.state, "reason": response.reason, "code": response.code}
            result |= {"recorded": response.recorded, "route": response.route or result["route"]}
            if committing_node is not None:
                # The target is a workstation or console, so the operation is only done once a host has stored it too.
                result = downgrade_if_unreplicated(result, committing_node)
        except msgspec.ValidationError:
            result |= {
                "result": "unknown",
                "reason": "invalid response; is the agent running a different version?",
            }
        except TimeoutError:
            result["code"] = TIMED_OUT
            # `op_id` is set right before sending, so it shows whether the target may have received the operation.
            if result["op_id"]:
                result |= {"result": "unknown", "reason": "no response in time; the command may have arrived"}
            else:
                result |= {"result": "unreachable", "reason": "no response in time; nothing was sent"}
        except QuarterdeckError as error:
            result = {**result, **outcome_of(error, sent=result["op_id"] is not None)}
        if result["code"] == "unknown_op":
            result["reason"] = other_version(result.get("name") or target_id)
        elif result["code"] == "unknown_key":
            advice = grant_hint(self._signer)
            if advice:
                result["reason"] = f"{result['reason']}; {advice}"
        logger.debug("%s on %s: %s (%s)", verb, target_id, result["result"], result["code"] or "no error")
        result["took_ms"] = round((loop.time() - started_at) * 1000, 1)
        return result


@dataclass(frozen=True)
class Target:
    """The target node of a command, with the client that reaches it."""

    id: str
    name: str
    mesh: str
    state: str
    row: ListedNode | None
    client: Client

    @property
    def is_agent(self) -> bool:
        """True if the client is connected directly to this node."""
        return self.client.id == self.id

    @property
    def is_offline(self) -> bool:
        return self.state in ("dead", "leaving")

    @classmethod
    def agent(cls, client: Client, name: str = "") -> Target:
        """Returns the connected node as the target of a mesh-wide operation. `name` labels it in the output."""
        return cls(client.id, name or client.name, client.mesh, "alive", None, client)

    def named_in(self, result: OpResult) -> OpResult:
        """Returns a copy of the result with this target's name, id and mesh."""
        return {**result, "target": self.name, "id": self.id, "mesh": self.mesh}


@dataclass(eq=False)
class TargetResolver:
    """Resolves node names to targets. Use it with `async with`, which closes the connections that it opened.

    Unless `via` is set, a name that the connected meshes don't list is also looked up in the other known meshes.
    """

    home: Home
    via: str | None
    mesh: str | None
    operator_key: Path | None
    print_line: PrintLine
    _clients: list[Client] = field(default_factory=list)
    _rows: dict[int, list[ListedNode]] = field(default_factory=dict)
    _replacements: dict[int, Client] = field(default_factory=dict)
    """The replacement for each closed client, by the `id()` of the closed client."""
    _reattaching: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def __aenter__(self) -> TargetResolver:
        return self

    async def __aexit__(self, *_: object) -> None:
        for client in self._clients:
            with log_and_continue(logger, "closing a connection"):
                await client.close()

    async def primary_client(self) -> Client:
        """Returns the command's primary client, connecting on first use."""
        if not self._clients:
            client = await attach(
                self.home, self.via, self.mesh, self.operator_key, print_line=self.print_line
            )
            self._clients.append(client)
            await self.rows(client)
        return self._clients[0]

    async def client_for_mesh(self, mesh: str | None) -> Client:
        """Returns a client connected to `mesh` if the operator can log in there, or else the primary client."""
        client = await self.primary_client()
        return client if mesh is None else await client.closest_to(mesh)

    async def rows(self, client: Client) -> list[ListedNode]:
        """Returns the node list of this client's agent. The list is fetched once and cached."""
        if id(client) not in self._rows:
            self._rows[id(client)] = await client.nodes(self.mesh)
        return self._rows[id(client)]

    async def resolve(self, text: str) -> Target:
        """Returns the node with this name, id or prefix. Raises Refused `unknown`, `ambiguous` or `gone`."""
        if not text.strip():
            raise Refused("unknown", "node: empty name; use a name, an id, or a prefix of one")
        client = await self.primary_client()
        client.check_name(text)
        for open_client in self._clients:
            target = self._find_cached(open_client, text)
            if target:
                return target
        if self.via is None:
            target = await self._find_local_node(client, text)
            if target:
                return target

        try:
            return await self._resolve_on_agent(client, text)
        except Refused as error:
            if error.code != "unknown" or self.via is not None:
                raise
            if self.mesh is not None:
                raise self._wrong_mesh_error(text) or error from None
            target = await self._find_in_other_meshes(text)
            if target:
                return target
            raise

    def _wrong_mesh_error(self, name: str) -> Refused | None:
        """Returns the error for a known host that isn't in the mesh of `--mesh`."""
        if attach_module.ssh_session_client is not None:
            return None
        for host in KnownHosts(self.home).all():
            if host.name == name and host.mesh != self.mesh:
                return Refused("unknown", f"{name}: no such node in mesh {self.mesh}; use --mesh {host.mesh}")
        return None

    async def ready_for_reading(self, target: Target) -> Target:
        """Waits while the target is updating or joining, and returns it with its latest state and a client in its mesh."""
        deadline = time.monotonic() + DEFAULT_TIMEOUT_S
        while target.state in TRANSIENT_STATES and time.monotonic() < deadline:
            await asyncio.sleep(POLL_EVERY_S)
            with log_and_ignore(logger, "polling an updating node", QuarterdeckError):
                client = await self.connected_client(target)
                row = next((row for row in await client.nodes() if row.id == target.id), None)
                if row is not None:
                    target = target_of(row, client)
        return await self.via_own_mesh(target)

    async def via_own_mesh(self, target: Target) -> Target:
        """Returns a copy of `target` whose client is connected to the target's own mesh, if that is possible.

        A host exposes its services only to clients in its own mesh.
        """
        client = (
            target.client if target.mesh == target.client.mesh else await self.client_for_mesh(target.mesh)
        )
        return replace(target, client=client) if client.mesh == target.mesh else target

    async def connected_client(self, target: Target) -> Client:
        """Returns an open client for the target, reconnecting to its mesh if the connection has closed."""
        async with self._reattaching:
            client = self._replacements.get(id(target.client), target.client)
            if client.closed:
                logger.debug("reconnecting to mesh %s", target.mesh)
                client = await attach(self.home, self.via, target.mesh, self.operator_key)
                self._replacements[id(target.client)] = client
                self._clients.append(client)
            return client

    async def resolve_offline(self, text: str) -> tuple[Client, ResolvedNode]:
        """Resolves the name of an offline node. Returns (client, node), with a client whose agent knows the node.

        Raises Refused `unknown`, `ambiguous` or `alive`.
        """
        client = await self.primary_client()
        try:
            node = await resolve_missing(client, text)
            return client.for_mesh(node.get("mesh")), node
        except Refused as error:
            if error.code != "unknown" or self.via is not None or self.mesh is not None:
                raise
            for other in await self._connect_to_other_meshes():
                with log_and_ignore(logger, "looking up an offline node in another mesh", Refused):
                    return other, await resolve_missing(other, text)
            raise

    async def offline_target(self, text: str) -> Target:
        """Returns the offline node with this name. Raises Refused as `resolve_offline` does."""
        client, node = await self.resolve_offline(text)
        return unlisted_target(node, client)

    def _find_cached(self, client: Client, text: str) -> Target | None:
        """Returns the only node with exactly this name or id in the client's cached node list, or None.

        Prefixes are resolved by the agent, which also considers nodes that have left.
        """
        exact = [row for row in self._rows.get(id(client), ()) if text in (row.name, row.id)]
        return target_of(exact[0], client) if len(exact) == 1 else None

    async def _find_local_node(self, primary: Client, text: str) -> Target | None:
        """Returns the locally running node with exactly this name or id, if the primary client uses a remote host.

        That happens when the local node is cut off from its mesh.
        """
        if primary.entry is not None or attach_module.ssh_session_client is not None:
            return None
        for entry in self.home.running():
            if text in (entry.name, entry.id) and self.mesh in (None, entry.mesh):
                client = await attach_entry(self.home, entry, self.operator_key)
                self._clients.append(client)
                await self.rows(client)
                return self._find_cached(client, text)
        return None

    async def _resolve_on_agent(self, client: Client, text: str) -> Target:
        resolved = await client.resolve(text)
        if self.mesh not in (None, resolved.get("mesh")):
            raise Refused("unknown", f"{text}: no such node in mesh {self.mesh}")
        rows = await client.nodes()
        other_meshes = sorted({node.mesh for node in rows if node.name == text} - {str(resolved.get("mesh"))})
        if other_meshes and self.mesh is None:
            self.print_line(
                f"{text}: using the node of mesh {resolved.get('mesh')}; for {', '.join(other_meshes)} add --mesh"
            )
        row = next((node for node in rows if node.id == resolved.get("id")), None)
        return target_of(row, client) if row else unlisted_target(resolved, client)

    async def _find_in_other_meshes(self, text: str) -> Target | None:
        """Looks up a node in the meshes that are not connected yet. Raises any refusal other than `unknown`."""
        targets: list[Target] = []
        for client in await self._connect_to_other_meshes():
            try:
                targets.append(await self._resolve_on_agent(client, text))
            except Refused as error:
                if error.code != "unknown":
                    raise
        if len({target.id for target in targets}) > 1:
            matches = ", ".join(f"{target.name} of mesh {target.mesh}" for target in targets)
            raise Refused("ambiguous", f"{text}: matches {matches}; add --mesh")
        return next(iter(targets), None)

    async def _connect_to_other_meshes(self) -> list[Client]:
        """Connects to the known meshes that aren't connected yet, and returns a client for each successful login.

        Includes the meshes that hide their node lists from the connected agent.
        """
        client = await self.primary_client()
        try:
            hidden = [row["mesh"] for row in await client.meshes() if row.get("listed") is False]
            connected = {each.mesh for each in client.mesh_clients()}
            meshes = [
                mesh for mesh in dict.fromkeys([*await client.mesh_names(), *hidden]) if mesh not in connected
            ]
            return list((await request_from_meshes(meshes, client.in_mesh)).results.values())
        except QuarterdeckError as error:
            logger.debug("connecting to the other meshes failed: %s", type(error).__name__)
            return []


def target_of(row: ListedNode, client: Client) -> Target:
    """Returns the target for a row of this client's node list."""
    return Target(row.id, row.name, row.mesh, str(row.state), row, client.for_mesh(row.mesh))


def unlisted_target(node: ResolvedNode, client: Client) -> Target:
    """Returns the target for a node without a row in the node list, such as a missing node."""
    mesh = str(node.get("mesh"))
    return Target(
        str(node["id"]), str(node.get("name")), mesh, str(node.get("state")), None, client.for_mesh(mesh)
    )
