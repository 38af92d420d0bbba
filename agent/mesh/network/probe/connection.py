"""Non-blocking sockets for probes.

Probes avoid asyncio's streams, which read ahead, use 256 KiB per TLS connection, and discard the certificates of a
failed handshake.
"""

import asyncio
import errno
import os
import socket
import struct
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from itertools import chain, zip_longest
from typing import Any

from agent.mesh.network.happy_eyeballs import ADDR_HEAD_START_S, AllFailed, first_success
from agent.mesh.network.probe.failure import ProbeFailed, socket_failure

ADDRESSES_MAX = 8
"""Maximum number of addresses that are tried for one host name."""
READ_BYTES = 16384


class Connection:
    """A socket that never blocks. Its methods raise OSError."""

    def __init__(self, address: str, socket_type: int = socket.SOCK_STREAM, protocol: int = 0) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self.address = address
        self.socket = socket.socket(family, socket_type, protocol)
        self.socket.setblocking(False)
        self.wants_read: type[OSError] = BlockingIOError
        self.wants_write: type[OSError] = BlockingIOError
        """Like `wants_read`, the exception type that means a call would block. TLS sockets use other types."""

    async def connect(self, port: int) -> None:
        socket_address: tuple[Any, ...] = (self.address, port)
        if "%" in self.address:  # A link-local address needs its interface as a numeric scope id.
            try:
                entries = socket.getaddrinfo(self.address.encode(), port, flags=socket.AI_NUMERICHOST)
                *_, socket_address = entries[0]
            except socket.gaierror as error:
                interface = self.address.partition("%")[2]
                raise ProbeFailed("unreachable", f"this host has no interface {interface}") from error
        error_number = self.socket.connect_ex(socket_address)
        if error_number == errno.EINPROGRESS:
            await self._until_ready(write=True)
            error_number = self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error_number:
            raise OSError(error_number, os.strerror(error_number))

    async def send(self, data: bytes) -> None:
        while data:
            sent_bytes = await self.when_ready(partial(self.socket.send, data), write=True)
            data = data[sent_bytes:]

    async def receive(self) -> bytes:
        """Returns the next bytes from the socket, or empty bytes at the end of the stream.

        Yields to the event loop first, so that a fast sender can't starve other tasks.
        """
        await asyncio.sleep(0)
        return await self.when_ready(partial(self.socket.recv, READ_BYTES))

    async def when_ready[T](self, call: Callable[[], T], *, write: bool = False) -> T:
        """Calls `call` on the non-blocking socket, waiting and retrying while it would block. Returns its result."""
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
        loop = asyncio.get_running_loop()
        descriptor = self.socket.fileno()
        watch = loop.add_writer if write else loop.add_reader
        unwatch = loop.remove_writer if write else loop.remove_reader
        ready: asyncio.Future[None] = loop.create_future()

        def wake() -> None:
            if not ready.done():
                ready.set_result(None)

        watch(descriptor, wake)
        try:
            await ready
        finally:
            unwatch(descriptor)


async def connect(address: str, port: int, socket_type: int = socket.SOCK_STREAM) -> Connection:
    """Returns a connection, or raises ProbeFailed."""
    try:
        connection = Connection(address, socket_type)
        try:
            await connection.connect(port)
        except BaseException:
            connection.close()
            raise
    except OSError as error:
        raise socket_failure(error) from error
    return connection


async def knock(address: str, port: int) -> None:
    """Tests whether a TCP port accepts connections, without the server noticing. Raises ProbeFailed if it doesn't.

    Many servers log a connection without a login, and some, such as MariaDB and sshd, block its source. So the probe
    answers the server's SYN-ACK with a reset, as HAProxy's checks do: Linux delays the last ACK of the handshake if
    TCP_QUICKACK is off, and a linger time of zero closes with a reset. The server's `accept` never returns.
    """
    try:
        with closing(Connection(address)) as connection:
            connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            if sys.platform == "linux":
                connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
            await connection.connect(port)
    except OSError as error:
        raise socket_failure(error) from error


async def try_addresses[T](
    addresses: Sequence[str],
    attempt: Callable[[str], Awaitable[T]],
    dispose: Callable[[T], object] = lambda result: None,
) -> tuple[T, str, list[str]]:
    """Runs `attempt` on the addresses, with staggered starts, until one succeeds (Happy Eyeballs).

    Returns (result, address, errors), where `errors` describes each address that was tried earlier. If all attempts
    fail, raises the first ProbeFailed, preferring any other result to `unreachable`.
    """
    if len(addresses) == 1:
        return await attempt(addresses[0]), addresses[0], []
    candidates = _interleave_families(addresses)[:ADDRESSES_MAX]
    failures: dict[str, ProbeFailed] = {}

    async def try_address(address: str) -> tuple[T, str]:
        try:
            return await attempt(address), address
        except ProbeFailed as error:
            failures[address] = error
            raise

    try:
        result, address = await first_success(
            [partial(try_address, each) for each in candidates],
            head_start_s=ADDR_HEAD_START_S,
            dispose=lambda outcome: dispose(outcome[0]),
        )
    except AllFailed:
        errors = [failures[each] for each in candidates]
        raise min(errors, key=lambda error: error.result == "unreachable") from None
    earlier = candidates[: candidates.index(address)]
    return result, address, [f"{each}: {failures.get(each, 'no response')}" for each in earlier]


def _interleave_families(addresses: Sequence[str]) -> list[str]:
    """Orders addresses so that IPv6 and IPv4 alternate, starting with the family of the first address."""
    ipv6 = [address for address in addresses if ":" in address]
    ipv4 = [address for address in addresses if ":" not in address]
    families = (ipv6, ipv4) if ":" in addresses[0] else (ipv4, ipv6)
    return [address for address in chain.from_iterable(zip_longest(*families)) if address]
