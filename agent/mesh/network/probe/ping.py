"""Sends ICMP echo requests until one is answered."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct

from agent.mesh.network.probe.connection import Connection
from agent.mesh.network.probe.failure import ProbeFailed, socket_failure
from agent.process.run_program import START_ERRORS, run_program

REPEAT_S = 1.0
ECHO = {socket.AF_INET: (8, 0), socket.AF_INET6: (128, 129)}
"""Type of a request and of its reply."""
REPORT_ERRORS = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}
"""IP_RECVERR and IPV6_RECVERR, with which a router's "no route to host" ends the wait."""
NO_RIGHT = "this agent isn't permitted to ping; install ping, or set net.ipv4.ping_group_range"


async def ping(address: str, timeout_s: float) -> None:
    """Returns when the address has answered; raises ProbeFailed. Waits until the caller gives up, `timeout_s` from now."""
    protocol = socket.IPPROTO_ICMPV6 if ":" in address else socket.IPPROTO_ICMP
    try:
        for kind in (socket.SOCK_DGRAM, socket.SOCK_RAW):  # the first needs a group, the second root
            try:
                connection = Connection(address, kind, protocol)
            except PermissionError:
                continue
            with contextlib.closing(connection):
                return await _echo(connection)
    except OSError as error:
        raise socket_failure(error) from error
    await _with_program(address, timeout_s)


async def _echo(connection: Connection) -> None:
    family, token = connection.socket.family, os.urandom(16)
    request, reply = ECHO[family]
    has_ip_header = family == socket.AF_INET and connection.socket.type == socket.SOCK_RAW
    connection.socket.setsockopt(*REPORT_ERRORS[family], 1)
    await connection.connect(0)
    for number in range(1, 2**16):
        await connection.send(_packet(request, number, token))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPEAT_S):
                while True:
                    packet = await connection.receive()
                    packet = packet[(packet[0] & 0xF) * 4 :] if has_ip_header else packet
                    if packet[8:] == token and packet[0] == reply:
                        return
    raise TimeoutError


def _packet(kind: int, number: int, token: bytes) -> bytes:
    rest = token[:2] + number.to_bytes(2) + token
    total = (kind << 8) + sum(struct.unpack(f"!{len(rest) // 2}H", rest))
    return struct.pack("!BBH", kind, 0, -total % 0xFFFF) + rest


async def _with_program(address: str, timeout_s: float) -> None:
    """Runs the host's `ping`, which has the right that an ordinary user lacks on Debian 12."""
    seconds = int(timeout_s) + 1
    try:
        status, output = await run_program(
            ["ping", "-nq", "-c", "1", "-w", str(seconds), address], seconds + 1
        )
    except START_ERRORS as error:
        raise ProbeFailed("unable", NO_RIGHT) from error
    if status != 0:
        denied = "permi" in output.lower()  # "Operation not permitted", or BusyBox's "permission denied"
        raise ProbeFailed("unable", NO_RIGHT) if denied else ProbeFailed("unreachable", "no response")
