"""Serves `reach` and `own_reach`, which test whether each host can connect to an address.

A caller can make every host open a connection, so the methods require the role `operate`, and each host records the
request in the audit log.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass

from agent.chain.admin import audit_rows
from agent.context.node_context import NodeContext
from agent.mesh.access.unsigned import record_unsigned
from agent.mesh.federation.fanout import Fanout
from agent.protocol.api.reach import (
    OWN_REACH,
    OwnReachRequest,
    ReachFrame,
    ReachRequest,
    ReachResult,
    ReachRow,
)
from agent.protocol.ops.endpoint import Endpoint, parse_endpoint
from agent.protocol.rights import OPERATE, require_max_role
from discovery.errors import LocalError, Refused, RemoteError
from discovery.identity import id_text
from discovery.links import Link, Login
from discovery.member import Member
from discovery.versions import other_version
lazy from agent.mesh.network.probe import probe

logger = logging.getLogger(__name__)

CHECKS_MAX = 16
"""Maximum number of concurrent reachability checks on one node."""
PROBE_TIMEOUT_S = 5.0
NODE_TIMEOUT_S = 8.0
OPERATOR_NAME_CHARS = 200
CONSOLE = "console"


@dataclass
class ReachMethods:
    """Serves `qd reach`, which probes an endpoint from each host. Give it its own `fanout`, as probes can be slow."""

    context: NodeContext
    fanout: Fanout
    caller_name: Callable[[Login], str]
    _running: int = 0

    async def own_reach(self, link: Link, request: OwnReachRequest) -> ReachResult:
        by = request.get("by")
        operator = by[:OPERATOR_NAME_CHARS] if by else self.caller_name(link.login)
        return await self._check(_parse_endpoint(request["endpoint"]), operator)

    async def reach(self, link: Link, request: ReachRequest) -> AsyncGenerator[ReachFrame]:
        """Probes an endpoint from each selected node, and yields each node's result as soon as it arrives."""
        endpoint = _parse_endpoint(request["endpoint"])
        context = self.context
        nodes = request.get("nodes")
        selected = None if nodes is None else frozenset(nodes)

        def is_selected(node: int, kind: str) -> bool:
            return kind != CONSOLE if selected is None else id_text(node) in selected

        by = self.caller_name(link.login)
        node_request = OwnReachRequest(endpoint=request["endpoint"], by=by)
        checks = [
            self._remote_row(member, node_request)
            for member in self.fanout.live_members()
            if is_selected(member.id, member.record.kind)
        ]
        if is_selected(context.id, context.settings.kind):
            checks.append(self._own_row(endpoint, by))
        tasks = [asyncio.create_task(check) for check in checks]
        try:
            for done in asyncio.as_completed(tasks):
                yield {"rows": [await done], "answered_by": context.name}
            if not tasks:
                yield {"rows": [], "answered_by": context.name}
        finally:
            for task in tasks:
                task.cancel()

    async def _own_row(self, endpoint: Endpoint, by: str) -> ReachRow:
        context = self.context
        result = await self._check(endpoint, by)
        return {"node": context.name, "node_id": id_text(context.id), "mesh": context.mesh, **result}

    async def _remote_row(self, member: Member, request: OwnReachRequest) -> ReachRow:
        """Probes an endpoint from another node, and returns a row with the result or with the reason why there is none."""
        responses = await self.fanout.call_all([member], OWN_REACH, request, NODE_TIMEOUT_S, needs=None)
        refusal = responses.missing.refused.get(member.record.name)
        if responses.received:
            _, response = responses.received[0]
        elif responses.missing.old:
            response = _not_probed("old_build", other_version("this node"))
        elif refusal is not None:
            response = _not_probed(refusal.code, f"this node refused: {refusal.sentence}")
        else:
            response = _not_probed("silent", "this node doesn't respond")
        # Only known keys are copied, so that a node can't report under another node's name.
        return {
            "node": member.record.name,
            "node_id": id_text(member.id),
            "mesh": member.record.mesh,
            "result": response.get("result"),
            "address": response.get("address"),
            "addresses": response.get("addresses"),
            "took_ms": response.get("took_ms"),
            "detail": response.get("detail"),
            "code": response.get("code"),
        }

    async def _check(self, endpoint: Endpoint, by: str) -> ReachResult:
        """Probes the endpoint from this host, and records the probe in the audit log under the operator name `by`."""
        context = self.context
        address = f"{endpoint.host}:{endpoint.port}"
        try:
            require_max_role(context.name, context.settings.max_role, OPERATE, "reach")
        except Refused as error:
            return _not_probed(error.code, error.sentence)
        if self._running >= CHECKS_MAX:
            return _not_probed("busy", f"this node is already running {self._running} checks; try again")

        self._running += 1
        try:
            context.events.emit("reach.checked", by=by, target=address, scheme=endpoint.scheme)
            record_unsigned(context, audit_rows.REACH, by, address)
            outcome = await probe(endpoint, PROBE_TIMEOUT_S)
            if outcome.result == "unable":
                return _not_probed("busy", outcome.detail)
            return {
                "result": outcome.result,
                "address": outcome.address,
                "addresses": outcome.addresses,
                "took_ms": outcome.took_ms,
                "detail": outcome.detail,
                "code": None,
            }
        finally:
            self._running -= 1


def _not_probed(code: str, detail: str | None) -> ReachResult:
    logger.debug("reach: a node didn't probe the endpoint (%s)", code)
    return ReachResult(result=None, address=None, addresses=None, took_ms=None, detail=detail, code=code)


def _parse_endpoint(text: str) -> Endpoint:
    try:
        return parse_endpoint(text)
    except LocalError as error:
        raise RemoteError(str(error)) from error
