"""Parameters of a node's methods, strictly checked, and the kinds of login that may call each method."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from agent.core.ops.message import role_suffices
from discovery.errors import Refused, RemoteError
from discovery.links import Handler, Link

MEMBER, HOME, OP, JOIN, MESH, KNOCK = "member", "home", "op", "join", "mesh", "knock"
READERS = frozenset({HOME, OP})
ANYBODY = frozenset({MEMBER, HOME, OP, MESH})
CARRIERS = frozenset({MEMBER, MESH})
"""Nodes that forward the op of somebody else. They may forward it to its target only."""
OPERATE = "operate"
ANY_ROLE = None
"""For methods that an operator with any role may call, also one who may only append."""
LIMIT_MAX = 10_000
ROWS_A_FRAME = 400
"""Number of rows in one frame of a link. A frame may not exceed 1 MiB."""


def calls(
    kinds: frozenset[str] | set[str], method: Callable[[Link, Any], Any], role: str | None = "observe"
) -> Handler:
    """Returns a handler that lets these kinds of login call a method. `role` is what an operator or another mesh needs
    for it."""

    async def guarded(link: Link, params: Any) -> Any:
        permit(kinds, link, role)
        return await method(link, params)

    return guarded


def streams(
    kinds: frozenset[str] | set[str],
    method: Callable[[Link, Any], AsyncIterator[Any]],
    role: str | None = "observe",
) -> Handler:
    """Returns the same as `calls` for a method that streams its answer."""

    async def guarded(link: Link, params: Any) -> AsyncIterator[Any]:
        permit(kinds, link, role)
        async for item in method(link, params):
            yield item

    return guarded


def permit(kinds: frozenset[str] | set[str], link: Link, role: str | None = "observe") -> None:
    """Raises Refused unless the login is of one of these kinds and has the role."""
    login = link.login
    if login.kind not in kinds:
        raise Refused("login", f"a {login.kind} login may not call this")
    if login.kind in (OP, MESH) and role is not None and not role_suffices(login.role, role):
        raise Refused("role", f"this needs role {role}, and the login has {login.role}")


def mapping(value: Any) -> dict[str, Any]:
    """Returns the value if it is a map, else raises RemoteError."""
    if not isinstance(value, dict):
        raise RemoteError("answer is not a map")
    return value


def octets(params: Any, key: str) -> bytes:
    """Returns the parameter `key`, which must be bytes."""
    value = mapping(params).get(key)
    if not isinstance(value, bytes):
        raise RemoteError(f"{key}: bytes expected")
    return value


def text_of(params: Any, key: str) -> str:
    """Returns the parameter `key`, which must be text."""
    value = mapping(params).get(key)
    if not isinstance(value, str):
        raise RemoteError(f"{key}: text expected")
    return value


def limit_of(params: Any, default: int, key: str = "limit", most: int = LIMIT_MAX) -> int:
    """Returns the parameter `key`, a number from 0 to `most`, or `default` when it is missing."""
    value = params.get(key, default) if isinstance(params, dict) else default
    if not isinstance(value, int) or not 0 <= value <= most:
        raise RemoteError(f"{key}: a number from 0 to {most} expected")
    return value


def chunked(items: list[Any], size: int) -> Iterator[list[Any]]:
    """Yields the items in lists of at most `size`; one empty list when there are none."""
    for start in range(0, max(1, len(items)), size):
        yield items[start : start + size]
