"""A minimal DNS client for A and AAAA records (RFC 1035).

dnspython isn't used because it would take most of the memory budget of checks.
"""

import asyncio
import contextlib
import ipaddress
import logging
import os
import socket
import struct

from agent.mesh.network.probe.connection import connect
from agent.mesh.network.probe.failure import ProbeFailed, socket_failure

logger = logging.getLogger(__name__)

A = 1
AAAA = 28
CLASS_INTERNET = 1
ADDRESS_BYTES = {A: 4, AAAA: 16}
HEADER_BYTES = 12
QUESTION_FIELDS_BYTES = 4
RECORD_FIELDS_BYTES = 10
COMPRESSION_POINTER = 0xC0
RESPONSE_FLAG = 0x8000
TRUNCATED_FLAG = 0x0200
RECURSION_FLAG = 0x0100
ERROR_CODE_MASK = 0xF
REPEAT_S = 1.0
ERRORS = {
    2: "the server failed (SERVFAIL)",
    3: "no such name (NXDOMAIN)",
    5: "the server refused the query (REFUSED)",
}


async def query_server(server: str, port: int, name: str, record_type: int) -> tuple[str, ...]:
    """Returns a name's A or AAAA addresses from one server, or raises ProbeFailed. Retries until cancelled."""
    query_id = os.urandom(2)
    header = query_id + struct.pack("!5H", RECURSION_FLAG, 1, 0, 0, 0)  # one question, no records
    labels = b"".join(bytes([len(label)]) + label for label in name.rstrip(".").encode().split(b"."))
    query = header + labels + struct.pack("!BHH", 0, record_type, CLASS_INTERNET)
    try:
        response = await _query_over_udp(server, port, query)
        if _flags(response) & TRUNCATED_FLAG:
            logger.debug("DNS response is truncated; repeating the query over TCP")
            response = await _query_over_tcp(server, port, query)
    except OSError as error:
        raise socket_failure(error) from error
    return addresses_in(response, record_type)


def addresses_in(response: bytes, record_type: int) -> tuple[str, ...]:
    """Returns the addresses in a DNS response, including a CNAME target's. Raises ProbeFailed for an error response."""
    code = _flags(response) & ERROR_CODE_MASK
    if code:
        raise ProbeFailed("no_name", ERRORS.get(code, f"the server returned error {code}"))
    addresses: list[str] = []
    try:
        questions, records = struct.unpack_from("!HH", response, 4)
        offset = HEADER_BYTES
        for _ in range(questions):
            offset = _skip_name(response, offset) + QUESTION_FIELDS_BYTES
        for _ in range(records):
            offset = _skip_name(response, offset) + RECORD_FIELDS_BYTES
            actual_type, _, _, length = struct.unpack_from("!HHIH", response, offset - RECORD_FIELDS_BYTES)
            (data,) = struct.unpack_from(f"{length}s", response, offset)
            if actual_type == record_type and length == ADDRESS_BYTES[record_type]:
                addresses.append(str(ipaddress.ip_address(data)))
            offset += length
    except (struct.error, IndexError) as error:
        raise ProbeFailed("no_name", "the server's response is malformed") from error
    return tuple(dict.fromkeys(addresses))


def _flags(response: bytes) -> int:
    return int.from_bytes(response[2:4])


def _skip_name(response: bytes, offset: int) -> int:
    """Returns the offset after the name at `offset`. A compression pointer ends a name, and is never followed."""
    while 0 < response[offset] < COMPRESSION_POINTER:
        offset += response[offset] + 1
    return offset + (2 if response[offset] else 1)


async def _query_over_udp(server: str, port: int, query: bytes) -> bytes:
    with contextlib.closing(await connect(server, port, socket.SOCK_DGRAM)) as connection:
        while True:
            await connection.send(query)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPEAT_S):
                    response = await connection.receive()
                has_same_id = response[:2] == query[:2]
                if has_same_id and _flags(response) & RESPONSE_FLAG:
                    return response
                await asyncio.sleep(REPEAT_S / 10)  # Don't flood a server that sends invalid responses.


async def _query_over_tcp(server: str, port: int, query: bytes) -> bytes:
    """Returns the response to a query over TCP, where each message has a two-byte length prefix."""
    with contextlib.closing(await connect(server, port)) as connection:
        await connection.send(len(query).to_bytes(2) + query)
        data = b""
        while len(data) < 2 + int.from_bytes(data[:2]) and (chunk := await connection.receive()):
            data += chunk
        return data[2:]
