"""Puts the check of `agent.core.rights` in front of every method that a node serves."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from functools import partial, wraps
from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from agent.core.redaction import Redact, masked
from agent.core.restrictions import METHOD_EFFECTS, Effect, require_allowed
from agent.core.rights import (
    ADMIN,
    MEMBER,
    MESH,
    OP,
    OPERATE,
    RIGHTS,
    Right,
    has_role,
    require_max_role,
    require_role,
)
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from discovery.links import Handler, Link, Tunnel, TunnelHandler

RecordRefusal = Callable[[Refused, str, Link, str], None]
"""`(why, what, link, target)`: writes a refusal into the audit."""


class Guard:
    """Refuses the calls that the table of rights, or the `max_role` or restriction of the node `name`, doesn't allow."""

    def __init__(
        self,
        node: int,
        name: str,
        max_role: str = ADMIN,
        record: RecordRefusal | None = None,
        is_expelled: Callable[[int], bool] = lambda node: False,
        restriction: str = "",
    ) -> None:
        self._is_expelled = is_expelled
        self._node = node
        self._name = name
        self._max_role = max_role
        self._record = record
        self._restriction = restriction
        self._masks = WeakKeyDictionary[Link, Redact]()

    def mask(self, link: Link, mask: Callable[[str], str]) -> None:
        """Applies `mask` to the texts in all further answers on a link of the role `operate`."""
        self._masks[link] = partial(masked, mask=mask)

    def protect(
        self, methods: Mapping[str, Handler], rights: Mapping[str, Right] = RIGHTS
    ) -> dict[str, Handler]:
        """Returns the methods, each behind its check. Raises LocalError for a method without a row in `rights`."""
        if unlisted := sorted(methods.keys() - rights.keys()):
            raise LocalError(f"{', '.join(unlisted)}: no row in the table of rights (agent/core/rights.py)")
        return {
            name: self._protected(handler, rights[name], METHOD_EFFECTS.get(name))
            for name, handler in methods.items()
        }

    def _protected(self, handler: Handler, right: Right, effect: Effect | None) -> Handler:
        serve: Callable[..., Any] = handler.serve if isinstance(handler, TunnelHandler) else handler

        @wraps(serve)
        def checked(link: Link, params: object, *tunnel: Tunnel) -> Any:
            self._check(right, effect, link, params)
            response = serve(link, params, *tunnel)
            redact = right.redact if right.redact and not has_role(link.login, OPERATE) else None
            if self._masks and redact is None and not tunnel:
                redact = self._masks.get(link)
            if redact is None:
                return response
            if isinstance(response, Awaitable):
                return _redacted(response, redact)
            return _each_redacted(response, redact)

        return TunnelHandler(checked) if isinstance(handler, TunnelHandler) else checked

    def _check(self, right: Right, effect: Effect | None, link: Link, params: object) -> None:
        login = link.login
        given = params if isinstance(params, dict) else {}
        named = given.get(right.node_key) if right.node_key else None
        if right.needs_admin is not None and right.needs_admin(given):
            right = msgspec.structs.replace(right, role=ADMIN, max_role=ADMIN)
        try:
            if login.kind not in right.logins:
                raise Refused("login", f"a {login.kind} login may not call this")
            if login.kind == MEMBER and login.node is not None and self._is_expelled(login.node):
                raise Refused("login", "the calling node was locked out of the mesh")
            if login.kind in (OP, MESH) and right.role is not None:
                require_role(login, right.role)
            if not self._is_other(named):
                require_max_role(self._name, self._max_role, right.max_role)
                require_allowed(self._name, self._restriction, effect)
        except Refused as error:
            if right.audited_as is not None and self._record is not None:
                self._record(error, right.audited_as, link, str(named or id_text(self._node))[:16])
            raise

    def _is_other(self, node: object) -> bool:
        """Returns True for the id of another node, however it is spelled."""
        try:
            return isinstance(node, str) and int(node, 16) != self._node
        except ValueError:
            return False


async def _redacted(response: Awaitable[object], redact: Redact) -> object:
    return redact(await response)


async def _each_redacted(items: AsyncGenerator[object, None], redact: Redact) -> AsyncIterator[object]:
    async with contextlib.aclosing(items):
        async for item in items:
            yield redact(item)
