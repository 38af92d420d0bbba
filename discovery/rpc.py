"""Typed declarations of RPC methods, shared by the side that calls a method and the side that serves it.

A request or response type is a `msgspec.Struct` or a `TypedDict`:

- A request is always validated before its handler runs.
- A Struct response is validated on arrival, and its unknown fields are dropped.
- A TypedDict response is only checked to be a map. It keeps the keys that a newer version added, so agents can forward
  it and `--json` can print it, and one invalid field doesn't hide the others.
"""

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import wraps
from typing import Protocol, TypedDict, cast, is_typeddict

import msgspec

from discovery.errors import RemoteError


class Empty(TypedDict):
    """A request or response without fields."""


class Declaration[Request, Response]:
    """The name of an RPC method on the wire, with its request and response types."""

    __slots__ = ("name", "request", "response")

    def __init__(self, name: str, request: type[Request], response: type[Response]) -> None:
        self.name = name
        self.request = request
        self.response = response

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    def decode_request(self, params: object) -> Request:
        """Converts a call's parameters to the request type. Raises RemoteError if they are invalid."""
        if params is None:
            params = {}
        try:
            request: Request = msgspec.convert(params, self.request, builtin_types=(bytes,))
        except msgspec.ValidationError as error:
            raise RemoteError(f"{self.name}: invalid request: {error}") from error
        if isinstance(request, dict) and isinstance(params, dict):
            # A handler may forward the request to a newer agent, which knows more keys than this version.
            return cast(Request, params | request)
        return request

    def decode_response(self, value: object) -> Response:
        """Returns a received value as the response type. Raises RemoteError if the value is invalid."""
        if isinstance(value, dict) and is_typeddict(self.response):
            return cast(Response, value)
        try:
            response: Response = msgspec.convert(value, self.response, builtin_types=(bytes,))
        except msgspec.ValidationError as error:
            raise RemoteError(
                f"the agent sent an invalid response to {self.name} ({error}); is it running a different version?"
            ) from error
        return response


class Method[Request, Response](Declaration[Request, Response]):
    """An RPC method with one response."""

    __slots__ = ()

    def serve[Caller](
        self, handler: Callable[[Caller, Request], Awaitable[Response]]
    ) -> dict[str, Callable[[Caller, object], Awaitable[object]]]:
        """Returns the entry for a link's method table, which decodes each request and calls `handler`."""

        @wraps(handler)
        async def respond(caller: Caller, params: object) -> object:
            return to_wire(await handler(caller, self.decode_request(params)))

        return {self.name: respond}


class StreamMethod[Request, Response](Declaration[Request, Response]):
    """An RPC method that responds with a stream. `response` is the type of one item."""

    __slots__ = ()

    def serve[Caller](
        self, handler: Callable[[Caller, Request], AsyncGenerator[Response]]
    ) -> dict[str, Callable[[Caller, object], AsyncGenerator[object]]]:
        """Returns the entry for a link's method table, which decodes each request and calls `handler`."""

        @wraps(handler)
        async def respond(caller: Caller, params: object) -> AsyncGenerator[object]:
            async with contextlib.aclosing(handler(caller, self.decode_request(params))) as items:
                async for item in items:
                    yield to_wire(item)

        return {self.name: respond}


class TunnelHandler[Caller, TunnelEnd]:
    """The handler of an RPC method that opens a two-way byte stream (tunnel).

    `serve(link, params, tunnel)` either raises to refuse, or calls `tunnel.accept()` and transfers data. The tunnel ends
    when `serve` returns. `serve` is cancelled when the link is lost, or when the caller gives up before it accepts.
    """

    __slots__ = ("serve",)

    def __init__(self, serve: Callable[[Caller, object, TunnelEnd], Awaitable[None]]) -> None:
        self.serve = serve


class TunnelMethod[Request, Response](Declaration[Request, Response]):
    """An RPC method that opens a byte stream in both directions.

    `response` is the type of the value that the handler passes to `tunnel.accept`, or `type(None)`.
    """

    __slots__ = ()

    def serve[Caller, TunnelEnd](
        self, handler: Callable[[Caller, Request, TunnelEnd], Awaitable[None]]
    ) -> dict[str, TunnelHandler[Caller, TunnelEnd]]:
        """Returns the entry for a link's method table, which decodes each request and calls `handler`."""

        @wraps(handler)
        async def respond(caller: Caller, params: object, tunnel: TunnelEnd) -> None:
            await handler(caller, self.decode_request(params), tunnel)

        return {self.name: TunnelHandler(respond)}


class Call[Target_contra](Protocol):
    """A function that makes an RPC to another node, for components that don't manage connections themselves."""

    def __call__[Request, Response](
        self, target: Target_contra, method: Method[Request, Response], request: Request, timeout_s: float, /
    ) -> Awaitable[Response]: ...


def to_wire(value: object) -> object:
    """Returns a request or response as plain maps and lists."""
    if isinstance(value, msgspec.Struct):
        return msgspec.to_builtins(value, builtin_types=(bytes,))
    return value
