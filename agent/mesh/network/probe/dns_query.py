"""Asks one name server for the addresses of a name (RFC 1035).

Two kinds of record need no library, and dnspython would take most of the memory that checks may use.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
import struct

from agent.mesh.network.probe.connection import connect
from agent.mesh.network.probe.failure import ProbeFailed, socket_failure

A, AAAA = 1, 28
ADDRESS_BYTES = {A: 4, AAAA: 16}
HEADER_BYTES = 12
ANSWER, TRUNCATED, RECURSIVE = 0x8000, 0x0200, 0x0100
REPEAT_S = 1.0
ERRORS = {
    2: "the server failed (SERVFAIL)",
    3: "no such name (NXDOMAIN)",
    5: "the server refused the query (REFUSED)",
}


async def ask_server(server: str, port: int, name: str, kind: int) -> tuple[str, ...]:
    """Returns the addresses of one kind, A or AAAA; raises ProbeFailed. Waits until the caller gives up."""
    labels = b"".join(bytes([len(label)]) + label for label in name.rstrip(".").encode().split(b"."))
    query = (
        os.urandom(2) + struct.pack("!5H", RECURSIVE, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, kind, 1)
    )
    try:
        answer = await _over_udp(server, port, query)
        if _flags(answer) & TRUNCATED:
            answer = await _over_tcp(server, port, query)
    except OSError as error:
        raise socket_failure(error) from error
    return addresses_in(answer, kind)


def addresses_in(answer: bytes, kind: int) -> tuple[str, ...]:
    """Returns the addresses of an answer; those behind a CNAME stand in it too. Raises ProbeFailed."""
    if code := _flags(answer) & 0xF:
        raise ProbeFailed("no_name", ERRORS.get(code, f"the server returned error {code}"))
    found: list[str] = []
    try:
        questions, records = struct.unpack_from("!HH", answer, 4)
        at = HEADER_BYTES
        for _ in range(questions):
            at = _after_name(answer, at) + 4
        for _ in range(records):
            at = _after_name(answer, at) + 10
            record_kind, _, _, length = struct.unpack_from("!HHIH", answer, at - 10)
            (data,) = struct.unpack_from(f"{length}s", answer, at)
            if record_kind == kind and length == ADDRESS_BYTES[kind]:
                found.append(str(ipaddress.ip_address(data)))
            at += length
    except (struct.error, IndexError) as error:
        raise ProbeFailed("no_name", "the server's response is malformed") from error
    return tuple(dict.fromkeys(found))


def _flags(answer: bytes) -> int:
    return int.from_bytes(answer[2:4])


def _after_name(answer: bytes, at: int) -> int:
    """Returns the place behind a name. A pointer ends a name, and is never followed."""
    while 0 < answer[at] < 0xC0:
        at += answer[at] + 1
    return at + (2 if answer[at] else 1)


async def _over_udp(server: str, port: int, query: bytes) -> bytes:
    with contextlib.closing(await connect(server, port, socket.SOCK_DGRAM)) as connection:
        while True:
            await connection.send(query)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPEAT_S):
                    answer = await connection.receive()
                if answer[:2] == query[:2] and _flags(answer) & ANSWER:
                    return answer
                await asyncio.sleep(REPEAT_S / 10)  # a server that sends nonsense gets no flood of queries


async def _over_tcp(server: str, port: int, query: bytes) -> bytes:
    with contextlib.closing(await connect(server, port)) as connection:
        await connection.send(len(query).to_bytes(2) + query)
        data = b""
        while len(data) < 2 + int.from_bytes(data[:2]) and (more := await connection.receive()):
            data += more
        return data[2:]
