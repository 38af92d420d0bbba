"""Serves signed operations (ops): runs those that target this node, and forwards the others.

Any login may submit an op. The target authorizes it by its signature, and not by the login that delivered it.
"""

import asyncio
import logging
import time
from dataclasses import dataclass

from agent.context.node_context import NodeContext
from agent.mesh.access.authority import Authority
from agent.mesh.access.processor import OpProcessor
from agent.mesh.admission.node_access import NodeAccess
from agent.mesh.network.duplicate_identity import DuplicateIdentity
from agent.protocol.api.nodes import HELLO, Hello
from agent.protocol.api.operations import (
    CHALLENGE,
    KNOWN_KEYS,
    OP,
    Challenge,
    KnownKeysRequest,
    KnownKeysResponse,
    OpRequest,
    OpResponse,
    TargetRequest,
)
from agent.protocol.ops.message import VERBS, peek_op
from agent.protocol.rights import FORWARDERS
from agent.rpc.routing.forward import Forwarder
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Empty
from discovery.swim import Swim

logger = logging.getLogger(__name__)

CHALLENGE_TIMEOUT_S = 5.0
KEYS_MAX = 32
"""Maximum number of public keys that one `known_keys` request can look up."""
OP_TIMEOUT_S = 125.0
"""Timeout of a forwarded op. An update can take up to 120 s; all other ops respond within milliseconds."""


@dataclass
class OpMethods:
    """RPC methods for preparing and submitting signed operations."""

    context: NodeContext
    swim: Swim
    forwarder: Forwarder
    processor: OpProcessor
    authority: Authority
    duplicates: DuplicateIdentity
    access: NodeAccess

    def methods(self) -> dict[str, Handler]:
        return {
            **HELLO.serve(self.hello),
            **CHALLENGE.serve(self.challenge),
            **OP.serve(self.op),
            **KNOWN_KEYS.serve(self.known_keys),
        }

    async def hello(self, link: Link, request: Empty) -> Hello:
        """Returns this node's identity and version, the caller's role, and a nonce for signing an op."""
        local = self.swim.local
        record = local.record
        challenge = self.processor.challenge(link.login)
        return {
            "id": id_text(record.id),
            "name": record.name,
            "mesh": record.mesh,
            "kind": record.kind,
            "build": record.build,
            "wire": record.wire,
            "level": record.level,
            "state": local.state.word,
            "role": link.login.role,
            "nonce": challenge["nonce"],
            "wall_ms": challenge["wall_ms"],
            "key": link.login.fingerprint,
            "access": self.access.access.digest,
        }

    async def challenge(self, link: Link, request: TargetRequest) -> Challenge:
        """Returns what a client needs to sign an op for the target node, such as a nonce and its time and version."""
        target = await self.forwarder.resolve_target(link, request["target"])
        own_record = self.swim.local.record
        if target is None:
            return {
                **self.processor.challenge(link.login),
                "mesh": own_record.mesh,
                "name": own_record.name,
                "route": "local",
                "max_role": own_record.max_role,
                "ssh_port": self.context.settings.ssh_port,
                "level": own_record.level,
                "key": own_record.pub.hex(),
                "updating": own_record.state is State.UPDATING,
            }

        self.duplicates.refuse_twins([id_text(target.id)])
        name = target.record.name
        forwarded = TargetRequest(target=id_text(target.id))
        started_at = time.monotonic()
        try:
            response, route = await self.forwarder.call_with_retries(
                target, CHALLENGE, forwarded, CHALLENGE_TIMEOUT_S
            )
        except Unreachable as error:
            if not error.maybe_arrived:
                raise
            raise Unreachable(f"{name}: no response; it may be stopped or unreachable") from error
        target_ms = response.get("wall_ms")
        if isinstance(target_ms, int):
            # The signer assumes that the clock was read halfway through its wait, but after retries it was read near
            # the end. Compensate for that, because an op must not be dated ahead of its target's clock.
            half_wait_ms = round((time.monotonic() - started_at) * 500)
            response = {**response, "wall_ms": target_ms - half_wait_ms}
        return {**response, "route": route}

    async def known_keys(self, link: Link, request: KnownKeysRequest) -> KnownKeysResponse:
        """Returns the role that the target grants to each of the first KEYS_MAX public keys."""
        keys = request["keys"][:KEYS_MAX]
        target = await self.forwarder.resolve_target(link, request["target"])
        if target is None:
            return {"known": [self.authority.rights(key, link.addr[0], wall_ms()) for key in keys]}
        await self.forwarder.link_to(target)
        forwarded = KnownKeysRequest(target=id_text(target.id), keys=keys)
        response, _ = await self.forwarder.call(target, KNOWN_KEYS, forwarded, CHALLENGE_TIMEOUT_S)
        return response

    async def op(self, link: Link, request: OpRequest) -> OpResponse:
        """Authorizes and runs an op that targets this node, or forwards the signed message to its target."""
        started = time.monotonic()
        message = request["message"]
        _, verb = peek_op(message)
        if verb is not None and VERBS[verb].own_method:
            raise Refused("unsupported", f"{verb}: this method doesn't accept it; use `qd {verb}`")
        target = await self.forwarder.resolve_target(link, request["target"])
        response: OpResponse
        if target is None:
            if verb is not None and VERBS[verb].changes_access:
                link.access_request = asyncio.current_task()
            result = await self.processor.submit(
                message, request["signature"], link.login, link.addr[0], request.get("content")
            )
            # `direct` is the route as seen by a node that forwarded the operation to this one.
            response = {**result, "route": "direct", "took_ms": None, "skew_ms": None}
            route = "local"
        else:
            logger.debug("forwarding the op %s to node %016x", verb, target.id)
            response, route = await self._forward_op(target, request)
        if link.login.kind in FORWARDERS:
            response.setdefault("route", "direct")
        else:
            response["route"] = route
        response["took_ms"] = round((time.monotonic() - started) * 1000, 2)
        response.setdefault("skew_ms", None)
        return response

    async def _forward_op(self, target: Member, request: OpRequest) -> tuple[OpResponse, str]:
        """Forwards an operation to its target, and returns the response and the route."""
        message = request["message"]
        forwarded = OpRequest(target=id_text(target.id), message=message, signature=request["signature"])
        if request.get("content") is not None:
            forwarded["content"] = request["content"]
        try:
            response, route = await self.forwarder.call_with_retries(target, OP, forwarded, OP_TIMEOUT_S)
        except Unreachable as error:
            if error.maybe_arrived:
                logger.debug("the outcome of an op for node %016x is unknown: no response", target.id)
                self._record_sent(target, message, "unknown", str(error), None)
            raise
        self._record_sent(target, message, response.get("result"), response.get("reason"), route)
        return response, route

    def _record_sent(
        self, target: Member, message: bytes, result: str | None, reason: str | None, route: str | None
    ) -> None:
        """Records that this node has sent an op to its target, with or without a response."""
        op_id, op = peek_op(message)
        fields = {"target": target.record.name, "op": op, "result": result, "reason": reason, "route": route}
        event = self.context.events.emit("control.sent", op_id=op_id, **fields)
        body = {**fields, "op_id": op_id, "target_id": id_text(target.id), "target_mesh": target.record.mesh}
        self.context.journal.append("control.sent", body, at_ms=event["at_ms"])
