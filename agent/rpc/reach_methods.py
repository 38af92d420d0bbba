"""Methods `reach` and `own_reach`: does a host get through to an address? Each node checks for itself.

Whoever may ask can make every host connect somewhere, so it needs role operate, and each host puts it into the audit.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable

from agent.chain.admin import audit_rows
from agent.context.node_context import NodeContext
from agent.core.api.reach import (
    OWN_REACH,
    REACH,
    OwnReachRequest,
    ReachFrame,
    ReachRequest,
    ReachResult,
    ReachRow,
)
from agent.core.ops.endpoint import Endpoint, parse_endpoint
from agent.core.restrictions import METHOD_EFFECTS, require_allowed
from agent.core.rights import OPERATE, require_max_role
from agent.mesh.access.unsigned import record_unsigned
from agent.mesh.federation.fanout import Fanout
from discovery.errors import LocalError, Refused, RemoteError
from discovery.identity import id_text
from discovery.levels import too_old
from discovery.links import Handler, Link, Login
from discovery.member import Member

CHECKS_MAX = 16
"""Checks that one node makes at the same time."""
CHECK_S = 5.0
NODE_TIMEOUT_S = 8.0
CONSOLE = "console"


class ReachMethods:
    """Serves both methods. `fanout` has slots of its own: a check may take long."""

    def __init__(self, context: NodeContext, fanout: Fanout, caller_name: Callable[[Login], str]) -> None:
        self._context = context
        self._fanout = fanout
        self._caller_name = caller_name
        self._running = 0

    def methods(self) -> dict[str, Handler]:
        return {
            **REACH.serve(self.reach),
            **OWN_REACH.serve(self.own_reach),
        }

    async def own_reach(self, link: Link, request: OwnReachRequest) -> ReachResult:
        by = request.get("by")
        operator = by[:200] if by else self._caller_name(link.login)
        return await self._check(_parse_endpoint(request["endpoint"]), operator)

    async def reach(self, link: Link, request: ReachRequest) -> AsyncGenerator[ReachFrame, None]:
        """Yields the row of each selected node as soon as that node responds."""
        endpoint = _parse_endpoint(request["endpoint"])
        me = self._context
        nodes = request.get("nodes")
        selected = None if nodes is None else frozenset(nodes)

        def is_selected(node: int, kind: str) -> bool:
            return kind != CONSOLE if selected is None else id_text(node) in selected

        by = self._caller_name(link.login)
        node_request = OwnReachRequest(endpoint=request["endpoint"], by=by)
        checks = [
            self._ask(member, node_request)
            for member in self._fanout.live_members()
            if is_selected(member.id, member.record.kind)
        ]
        if is_selected(me.id, me.settings.kind):
            checks.append(self._own_row(endpoint, by))
        tasks = [asyncio.create_task(check) for check in checks]
        try:
            for done in asyncio.as_completed(tasks):
                yield {"rows": [await done], "answered_by": me.name}
            if not tasks:
                yield {"rows": [], "answered_by": me.name}
        finally:
            for task in tasks:
                task.cancel()

    async def _own_row(self, endpoint: Endpoint, by: str) -> ReachRow:
        me = self._context
        return {
            "node": me.name,
            "node_id": id_text(me.id),
            "mesh": me.mesh,
            **await self._check(endpoint, by),
        }

    async def _ask(self, member: Member, request: OwnReachRequest) -> ReachRow:
        """Returns the row of another node."""
        responses = await self._fanout.ask([member], OWN_REACH, request, NODE_TIMEOUT_S, needs=None)
        refusal = responses.missing.refused.get(member.record.name)
        if responses.given:
            _, response = responses.given[0]
        elif responses.missing.old:
            response = _not_probed("old_build", too_old("this node"))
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
        me = self._context
        address = f"{endpoint.host}:{endpoint.port}"
        try:
            require_max_role(me.name, me.settings.max_role, OPERATE, "reach")
            require_allowed(me.name, me.settings.restriction, METHOD_EFFECTS[OWN_REACH.name])
        except Refused as error:
            return _not_probed(error.code, error.sentence)
        if self._running >= CHECKS_MAX:
            busy = f"this node is already running {self._running} checks; try again"
            return _not_probed("busy", busy)
        from agent.mesh.network.probe import probe  # late: few agents ever need it

        self._running += 1
        try:
            me.events.emit("reach.checked", by=by, target=address, scheme=endpoint.scheme)
            record_unsigned(me, audit_rows.REACH, by, address)
            found = await probe(endpoint, CHECK_S)
            if found.result == "unable":
                return _not_probed("busy", found.detail)
            return {
                "result": found.result,
                "address": found.address,
                "addresses": found.addresses,
                "took_ms": found.took_ms,
                "detail": found.detail,
                "code": None,
            }
        finally:
            self._running -= 1


def _not_probed(code: str, detail: str | None) -> ReachResult:
    return ReachResult(result=None, address=None, addresses=None, took_ms=None, detail=detail, code=code)


def _parse_endpoint(text: str) -> Endpoint:
    try:
        return parse_endpoint(text)
    except LocalError as error:
        raise RemoteError(str(error)) from error
