"""The probe for ping:// checks, which sends ICMP echo requests until a reply arrives."""

import asyncio
import contextlib
import logging
import os
import socket
import struct
from functools import partial

from agent.mesh.network.probe.connection import Connection, try_addresses
from agent.mesh.network.probe.failure import ProbeFailed, socket_failure
from agent.mesh.network.probe.prober import Probe
from agent.protocol.ops.probe_result import PING_NEEDS_GRANT
from agent.system.platform.privileges import is_confined
from agent.system.processes.run_program import START_ERRORS, run_program

logger = logging.getLogger(__name__)

REPEAT_S = 1.0
ICMP_HEADER_BYTES = 8
ECHO = {socket.AF_INET: (8, 0), socket.AF_INET6: (128, 129)}
"""The ICMP types of (echo request, echo reply), by address family."""
REPORT_ERRORS = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}
"""The socket options IP_RECVERR and IPV6_RECVERR, which turn a router's "no route to host" into an error."""
NO_RIGHT = "this agent isn't permitted to ping; install ping, or set net.ipv4.ping_group_range"


async def probe_ping(probe: Probe) -> str:
    """Pings the addresses of the endpoint's host until one replies. Raises ProbeFailed if none does.

    Returns an empty string, because a successful ping has no detail to display.
    """
    addresses = await probe.look_up(probe.endpoint.host)
    _, probe.address, probe.address_errors = await try_addresses(
        addresses, partial(ping, timeout_s=probe.timeout_s)
    )
    return ""


async def ping(address: str, timeout_s: float) -> None:
    """Pings an address until it replies, or raises ProbeFailed. The caller must cancel the call after `timeout_s`."""
    protocol = socket.IPPROTO_ICMPV6 if ":" in address else socket.IPPROTO_ICMP
    try:
        # A datagram socket needs a group in net.ipv4.ping_group_range, and a raw socket needs root.
        for socket_type in (socket.SOCK_DGRAM, socket.SOCK_RAW):
            try:
                connection = Connection(address, socket_type, protocol)
            except PermissionError:
                continue
            with contextlib.closing(connection):
                return await _ping_with_socket(connection)
    except OSError as error:
        raise socket_failure(error) from error
    if is_confined():  # The ping program would get no privileges either.
        raise ProbeFailed("unable", PING_NEEDS_GRANT)
    logger.debug("ICMP sockets aren't permitted; falling back to the ping program")
    await _ping_with_program(address, timeout_s)


async def _ping_with_socket(connection: Connection) -> None:
    family = connection.socket.family
    token = os.urandom(16)
    request_type, reply_type = ECHO[family]
    has_ip_header = family == socket.AF_INET and connection.socket.type == socket.SOCK_RAW
    connection.socket.setsockopt(*REPORT_ERRORS[family], 1)
    await connection.connect(0)
    for sequence in range(1, 2**16):
        await connection.send(_echo_request(request_type, sequence, token))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPEAT_S):
                while True:
                    packet = await connection.receive()
                    if has_ip_header:
                        ip_header_bytes = (packet[0] & 0xF) * 4
                        packet = packet[ip_header_bytes:]
                    if packet[ICMP_HEADER_BYTES:] == token and packet[0] == reply_type:
                        return
    raise TimeoutError


def _echo_request(icmp_type: int, sequence: int, token: bytes) -> bytes:
    identifier = token[:2]
    body = identifier + sequence.to_bytes(2) + token
    word_sum = (icmp_type << 8) + sum(struct.unpack(f"!{len(body) // 2}H", body))
    checksum = -word_sum % 0xFFFF  # the one's complement checksum of RFC 1071
    return struct.pack("!BBH", icmp_type, 0, checksum) + body


async def _ping_with_program(address: str, timeout_s: float) -> None:
    """Runs the host's `ping` program, which may send ICMP where ordinary users can't, as on Debian 12."""
    seconds = int(timeout_s) + 1
    try:
        status, output = await run_program(
            ["ping", "-nq", "-c", "1", "-w", str(seconds), address], seconds + 1
        )
    except START_ERRORS as error:
        raise ProbeFailed("unable", NO_RIGHT) from error
    if status != 0:
        is_denied = "permi" in output.lower()  # "Operation not permitted", or BusyBox's "permission denied"
        raise ProbeFailed("unable", NO_RIGHT) if is_denied else ProbeFailed("unreachable", "no response")
