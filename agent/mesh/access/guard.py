"""Wraps every RPC method of a node in the access check that `agent.protocol.rights` defines for it."""

import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from agent.mesh.access.requesters import Requesters
from agent.protocol.ops.message import role_suffices
from agent.protocol.redaction import Redact, mask_fields
from agent.protocol.restrictions import METHOD_EFFECTS, Effect, require_allowed
from agent.protocol.rights import (
    ADMIN,
    FORWARDERS,
    MEMBER,
    MESH,
    OP,
    OPERATE,
    RIGHTS,
    Right,
    quote_role,
    require_max_role,
    require_role,
)
from agent.protocol.tickets import KEY, Requester, requester
from agent.text.masking import Source
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from discovery.links import Handler, Link, Tunnel, TunnelHandler

logger = logging.getLogger(__name__)


type RecordRefusal = Callable[[Refused, str, Link, str], None]
"""Writes a refused call to the audit log. The arguments are the error, the action, the link and the target node."""


@dataclass
class Guard:
    """Enforces access control on the RPC calls to one node.

    A call must be allowed by the caller's role, and by the node's own limits on all callers (`max_role` and
    `restriction`).
    """

    node: int
    name: str
    max_role: str = ADMIN
    record_refusal: RecordRefusal | None = None
    is_expelled: Callable[[int], bool] = lambda node: False
    restriction: str = ""
    requesters: Requesters | None = None

    def __post_init__(self) -> None:
        self._masks = WeakKeyDictionary[Link, Redact]()

    def mask(self, link: Link) -> None:
        """Masks known secrets in all later responses on a connection, even if the caller's role may see secrets."""
        self._masks[link] = partial(mask_fields, Source.INCIDENT_FILE)

    def protect(
        self, methods: Mapping[str, Handler], rights: Mapping[str, Right] = RIGHTS
    ) -> dict[str, Handler]:
        """Returns the handlers, each wrapped in its access check. Raises LocalError if `rights` lacks a method."""
        unlisted = sorted(methods.keys() - rights.keys())
        if unlisted:
            raise LocalError(
                f"{', '.join(unlisted)}: no row in the table of rights (agent/protocol/rights.py)"
            )
        return {
            name: self._wrap_handler(handler, rights[name], METHOD_EFFECTS.get(name))
            for name, handler in methods.items()
        }

    def _wrap_handler(self, handler: Handler, right: Right, effect: Effect | None) -> Handler:
        serve: Callable[..., Any] = handler.serve if isinstance(handler, TunnelHandler) else handler

        @wraps(serve)
        def check_and_serve(link: Link, params: object, *tunnel: Tunnel) -> Any:
            arguments = params if isinstance(params, dict) else {}
            # Each request has a task, and so a context, of its own.
            requester.set(self._identify(right, link, arguments))
            self._check(right, effect, link, arguments)
            if KEY in arguments:
                params = {key: value for key, value in arguments.items() if key != KEY}
            response = self._while_accepted(serve(link, params, *tunnel), link)

            redact = None
            if right.redact and not role_suffices(self._quote_role(right, link, arguments), OPERATE):
                redact = right.redact
            if self._masks and redact is None and not tunnel:
                redact = self._masks.get(link)
            if redact is None:
                return response
            if isinstance(response, Awaitable):
                return _redact_response(response, redact)
            return _redact_stream(response, redact)

        return TunnelHandler(check_and_serve) if isinstance(handler, TunnelHandler) else check_and_serve

    def _identify(self, right: Right, link: Link, arguments: Mapping[str, object]) -> Requester:
        if self.requesters is None or not (right.operator or right.has_quotes):
            return Requester()
        return self.requesters.identify(link, arguments)

    def _quote_role(self, right: Right, link: Link, arguments: Mapping[str, object]) -> str | None:
        is_about_this_node = right.node_key and arguments.get(right.node_key) == id_text(self.node)
        if link.login.kind in FORWARDERS or is_about_this_node:
            return quote_role(link.login)
        return requester.get().mesh_role

    def _while_accepted(self, response: Any, link: Link) -> Any:
        """Wraps a call's result or stream, so that it is aborted if the operator who signed the request loses their role."""
        key_line = requester.get().key_line
        if not key_line or self.requesters is None:
            return response
        if isinstance(response, Awaitable):
            return self.requesters.call_while_accepted(response, link, key_line)
        return self.requesters.stream_while_accepted(response, link, key_line)

    def _check(
        self, right: Right, effect: Effect | None, link: Link, arguments: Mapping[str, object]
    ) -> None:
        """Raises Refused if the call isn't allowed, and records the refusal if the method is audited."""
        target = arguments.get(right.node_key) if right.node_key else None
        if right.needs_admin is not None and right.needs_admin(arguments):
            right = msgspec.structs.replace(right, role=ADMIN, max_role=ADMIN)

        try:
            self._check_login(right, link)
            # This node's limits don't apply to a call that it only forwards.
            if not self._is_other_node(target):
                require_max_role(self.name, self.max_role, right.max_role)
                require_allowed(self.name, self.restriction, effect)
            needed = right.operator(arguments) if right.operator else None
            if needed is not None and link.login.kind in FORWARDERS:
                requester.get().require(needed)
        except Refused as error:
            logger.debug("call of a %s login refused: %s", link.login.kind, error.code)
            if right.audited_as is not None and self.record_refusal is not None:
                self.record_refusal(error, right.audited_as, link, str(target or id_text(self.node))[:16])
            raise

    def _check_login(self, right: Right, link: Link) -> None:
        """Raises Refused unless the caller on the connection `link` meets a method's access rule, `right`.

        The rule must allow the caller's kind of login (such as operator or mesh member) and role. A node that was
        expelled from the mesh is always refused.
        """
        login = link.login
        if login.kind not in right.logins:
            raise Refused("login", f"a {login.kind} login may not call this")
        if login.kind == MEMBER and login.node is not None and self.is_expelled(login.node):
            raise Refused("login", "the calling node was locked out of the mesh")
        if login.kind in (OP, MESH) and right.role is not None:
            require_role(login, right.role)

    def _is_other_node(self, node: object) -> bool:
        """Returns True if `node` is the hexadecimal id of another node. Case and leading zeros don't matter."""
        try:
            return isinstance(node, str) and int(node, 16) != self.node
        except ValueError:
            return False


async def _redact_response(response: Awaitable[object], redact: Redact) -> object:
    return redact(await response)


async def _redact_stream(items: AsyncGenerator[object], redact: Redact) -> AsyncIterator[object]:
    async with contextlib.aclosing(items):
        async for item in items:
            yield redact(item)
