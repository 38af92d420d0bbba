"""Tests probes of a name server on the loopback address."""

import asyncio
import contextlib
import ipaddress
import struct
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.mesh.network.probe import Expectation, ProbeResult, probe
from agent.mesh.network.probe.dns_query import AAAA, A, addresses_in
from agent.mesh.network.probe.failure import ProbeFailed
from agent.protocol.ops.endpoint import parse_check_url
from tests.agent.mesh.network.probe.servers import served

CNAME = b"\xc0\x0c" + struct.pack("!HHIH", 5, 1, 60, 6) + b"\x03cdn\xc0\x0c"


def reply(query: bytes, *addresses: str, flags: int = 0) -> bytes:
    """Returns an answer with a CNAME, and those of the addresses that the query asks for."""
    assert query[12:-4] == b"\x04shop\x07example\x00"
    kind = int.from_bytes(query[-4:-2])
    packed = [ipaddress.ip_address(each).packed for each in addresses if (":" in each) == (kind == AAAA)]
    records = [b"\x03cdn\xc0\x0c" + struct.pack("!HHIH", kind, 1, 60, len(each)) + each for each in packed]
    head = query[:2] + struct.pack("!5H", 0x8180 | flags, 1, 1 + len(records), 0, 0)
    return b"".join([head, query[12:], CNAME, *records])


def asked(answer: Callable[[bytes], bytes], contains: str = "") -> ProbeResult:
    """Returns the result from a server that answers 10.0.0.7 over TCP."""

    class Server(asyncio.DatagramProtocol):
        def connection_made(self, transport: Any) -> None:
            self.transport = transport

        def datagram_received(self, data: bytes, addr: Any) -> None:
            self.transport.sendto(answer(data), addr)

    def over_tcp(query: bytes) -> list[bytes]:
        whole = reply(query[2:], "10.0.0.7")
        return [len(whole).to_bytes(2), whole]

    async def run() -> ProbeResult:
        while True:
            async with served(over_tcp) as port:
                try:
                    udp, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                        Server, ("127.0.0.1", port)
                    )
                except OSError:
                    continue  # another program has this port for UDP
                with contextlib.closing(udp):
                    endpoint = parse_check_url(f"dns://127.0.0.1:{port}/shop.example")
                    return await probe(endpoint, 30, Expectation(contains=contains))

    return asyncio.run(run())


@pytest.mark.parametrize(
    ("addresses", "flags", "contains", "result", "detail"),
    [
        (["10.0.0.1", "10.0.0.2"], 0, "10.0.0.2", "open", "10.0.0.1, 10.0.0.2"),
        (["10.0.0.11"], 0, "10.0.0.1", "content", "the name resolves to a different address: 10.0.0.11"),
        (["10.0.0.1", "fd00::1"], 0, "FD00:0::1", "open", "fd00::1"),
        (["fd00::1"], 0, "", "open", "fd00::1"),
        ([], 0, "", "no_name", "the name has no address"),
        ([], 3, "", "no_name", "no such name (NXDOMAIN)"),
        ([], 0x0200, "", "open", "10.0.0.7"),
    ],
)
def test_answer_gives_the_result(
    addresses: list[str], flags: int, contains: str, result: str, detail: str
) -> None:
    found = asked(lambda query: reply(query, *addresses, flags=flags), contains)
    assert (found.result, found.detail, found.address) == (result, detail, "127.0.0.1")


@given(st.binary(max_size=60))
def test_damaged_answer_is_a_failure_or_has_addresses(rest: bytes) -> None:
    with contextlib.suppress(ProbeFailed):
        found = addresses_in(b"id\x81\x80\x00\x01\x00\x01" + rest, A)
        assert all(ipaddress.IPv4Address(each) for each in found)
