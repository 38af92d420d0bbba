"""The socket of a probe.

It is read directly: asyncio's streams read ahead, take 256 KiB for each TLS connection, and drop the certificates of a
handshake that failed.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import chain, zip_longest
from typing import Any, TypeVar

from agent.mesh.network.happy_eyeballs import ADDR_HEAD_START_S, AllFailed, first_success
from agent.mesh.network.probe.failure import ProbeFailed, socket_failure

T = TypeVar("T")

ADDRESSES_MAX = 8
"""Addresses of one name that are tried."""
READ_BYTES = 16384


class Connection:
    """A socket that never blocks. Its methods raise OSError."""

    def __init__(self, address: str, kind: int = socket.SOCK_STREAM, protocol: int = 0) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self.address = address
        self.socket = socket.socket(family, kind, protocol)
        self.socket.setblocking(False)
        self.wants_read: type[OSError] = BlockingIOError
        self.wants_write: type[OSError] = BlockingIOError
        """With `wants_read`, the errors by which the socket asks to be called again. TLS has its own."""

    async def connect(self, port: int) -> None:
        place: tuple[Any, ...] = (self.address, port)
        if "%" in self.address:
            try:
                place = socket.getaddrinfo(self.address.encode(), port, flags=socket.AI_NUMERICHOST)[0][4]
            except socket.gaierror as error:
                interface = self.address.partition("%")[2]
                raise ProbeFailed("unreachable", f"this host has no interface {interface}") from error
        error_number = self.socket.connect_ex(place)
        if error_number == errno.EINPROGRESS:
            await self._until_ready(write=True)
            error_number = self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error_number:
            raise OSError(error_number, os.strerror(error_number))

    async def send(self, data: bytes) -> None:
        while data:
            data = data[await self.when_ready(partial(self.socket.send, data), write=True) :]

    async def receive(self) -> bytes:
        """Returns the next bytes; none at the end. Other tasks run first, however fast the bytes come."""
        await asyncio.sleep(0)
        return await self.when_ready(partial(self.socket.recv, READ_BYTES))

    async def when_ready(self, call: Callable[[], T], *, write: bool = False) -> T:
        """Returns the result of a call on the socket, and repeats the call while it would block."""
        while True:
            try:
                return call()
            except BlockingIOError:
                waits_to_write = write
            except (self.wants_read, self.wants_write) as error:
                waits_to_write = isinstance(error, self.wants_write)
            await self._until_ready(write=waits_to_write)

    def close(self) -> None:
        self.socket.close()

    async def _until_ready(self, *, write: bool) -> None:
        loop, descriptor = asyncio.get_running_loop(), self.socket.fileno()
        ready: asyncio.Future[None] = loop.create_future()

        def wake() -> None:
            if not ready.done():
                ready.set_result(None)

        (loop.add_writer if write else loop.add_reader)(descriptor, wake)
        try:
            await ready
        finally:
            (loop.remove_writer if write else loop.remove_reader)(descriptor)


async def connect(address: str, port: int, kind: int = socket.SOCK_STREAM) -> Connection:
    """Returns a connection, or raises ProbeFailed."""
    try:
        connection = Connection(address, kind)
        try:
            await connection.connect(port)
        except BaseException:
            connection.close()
            raise
    except OSError as error:
        raise socket_failure(error) from error
    return connection


async def at_any(
    addresses: Sequence[str],
    attempt: Callable[[str], Awaitable[T]],
    dispose: Callable[[T], object] = lambda result: None,
) -> tuple[T, str, list[str]]:
    """Returns the result of the first attempt that succeeds, its address, and a note on each address that was passed over.
    IPv6 and IPv4 take turns. If all fail, raises the failure that got furthest."""
    if len(addresses) == 1:
        return await attempt(addresses[0]), addresses[0], []
    first = [each for each in addresses if (":" in each) == (":" in addresses[0])]
    turns = zip_longest(first, [each for each in addresses if each not in first], fillvalue="")
    tried = [each for each in chain.from_iterable(turns) if each][:ADDRESSES_MAX]
    failures: dict[str, ProbeFailed] = {}

    async def one(address: str) -> tuple[T, str]:
        try:
            return await attempt(address), address
        except ProbeFailed as error:
            failures[address] = error
            raise

    try:
        result, address = await first_success(
            [partial(one, each) for each in tried],
            head_start_s=ADDR_HEAD_START_S,
            dispose=lambda made: dispose(made[0]),
        )
    except AllFailed:
        raise min(map(failures.__getitem__, tried), key=lambda why: why.result == "unreachable") from None
    passed = tried[: tried.index(address)]
    return result, address, [f"{each}: {failures.get(each, 'no response')}" for each in passed]
