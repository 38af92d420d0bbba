"""A listener and those who dial it, on loopback, for the tests of links."""

import asyncio
import base64
import contextlib
import itertools
import socket
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

from discovery.identity import Identity, node_id, raw_ed25519
from discovery.links import Handler, Limits, Link, Listener, Login, StartSessionHandler, dial
from discovery.member import Addr
from tests.waiting import async_wait_until

SERVER = Identity.from_seed(b"s" * 32)
CLIENT = Identity.from_seed(b"c" * 32)
STRANGER = Identity.from_seed(b"x" * 32)
MESH_KEYS = (b"mesh key",)


def admit_client(key_line: str, username: str, addr: Addr) -> Login | None:
    """Lets CLIENT in, and nobody else. A plain SSH client can't prove the mesh key, so it needs another username."""
    if key_line != CLIENT.pub_openssh():
        return None
    pub = raw_ed25519(base64.b64decode(key_line.split()[1]))
    assert pub is not None
    kind = "backbone" if username in ("backbone", "operator") else "member"
    return Login(kind, node_id(pub), pub, f"as {username}", None, key_line)


async def echo(link: Link, params) -> Any:
    return params


async def count(link: Link, params) -> AsyncIterator[Any]:
    for i in range(params):
        yield i


async def seconds(link: Link, params) -> AsyncIterator[Any]:
    for second in itertools.count():
        yield second
        await asyncio.sleep(1)


METHODS: Mapping[str, Handler] = {"echo": echo, "count": count, "seconds": seconds}


def bound() -> socket.socket:
    sock = socket.socket()
    sock.bind(("127.0.0.1", 0))
    return sock


@contextlib.asynccontextmanager
async def listening(
    methods: Mapping[str, Handler] = METHODS,
    *,
    authorise: Callable[[str, str, Addr], Login | None] = admit_client,
    limits: Limits | None = None,
    on_link: Callable[[Link], None] | None = None,
    on_refused: Callable[[str, Addr, str | None], None] | None = None,
    receive: StartSessionHandler | None = None,
    mesh_keys: Sequence[bytes] = MESH_KEYS,
) -> AsyncIterator[tuple[Listener, Addr]]:
    sock = bound()
    addr = sock.getsockname()
    listener = await Listener.start(
        sock,
        host_key=SERVER,
        authorise=authorise,
        methods=methods,
        on_link=on_link,
        on_refused=on_refused,
        receive=receive,
        limits=limits,
    )
    listener.mesh_keys = lambda: mesh_keys
    try:
        yield listener, addr
    finally:
        await listener.close()


async def dial_as_client(addr: Addr, methods: Mapping[str, Handler] = METHODS, **more: Any) -> Link:
    return await dial(
        addr,
        **{
            "identity": CLIENT,
            "username": "member",
            "expect_pub": SERVER.pub,
            "methods": methods,
            "mesh_keys": MESH_KEYS,
            **more,
        },
    )


@contextlib.asynccontextmanager
async def linked(
    methods: Mapping[str, Handler] = METHODS,
    ours: Mapping[str, Handler] = METHODS,
    limits: Limits | None = None,
    **more: Any,
) -> AsyncIterator[tuple[Link, Link, Listener]]:
    """Both ends of one link: the dialled one, the accepted one; and the listener."""
    async with listening(methods, limits=limits) as (listener, addr):
        link = await dial_as_client(addr, ours, **more)
        await async_wait_until(lambda: bool(listener.links))
        try:
            yield link, next(iter(listener.links)), listener
        finally:
            await link.close()
