"""Tests which check a port gets, and what its server receives for that."""

import asyncio
import contextlib
import select
import socket
import ssl
from pathlib import Path

import pytest

from agent.checks import port_trial
from agent.checks.port_trial import own_address, speaks_no_http, try_port
from agent.host.services.listeners import SYSTEMD, Listener
from agent.protocol.lists.suggestions import Suggestion
from tests.agent.mesh.network.probe.test_tls import issue, server_with


@pytest.fixture(autouse=True)
def short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_trial, "GREETING_S", 0.1)


def tried(
    answer: bytes = b"",
    *,
    greeting: bytes = b"",
    service: str = "shop.service",
    address: str = "127.0.0.1",
    tls: ssl.SSLContext | None = None,
) -> tuple[Suggestion, list[bytes]]:
    """Returns the suggestion for a server, and the first bytes of each connection to it."""
    received: list[asyncio.Future[bytes]] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.append(data := asyncio.get_running_loop().create_future())
        request = b""
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(greeting)
            request = await reader.read(4096)
            writer.write(answer)
        data.set_result(request)

    async def run() -> tuple[Suggestion, list[bytes]]:
        async with await asyncio.start_server(serve, address, 0, ssl=tls) as server:
            found = await try_port(Listener(service, server.sockets[0].getsockname()[1], (address,)))
            for _ in range(10):  # the server accepts what waits
                await asyncio.sleep(0)
            return found, await asyncio.gather(*received)

    return asyncio.run(run())


@pytest.mark.parametrize(
    ("status", "scheme", "named"),
    [(200, "http", None), (302, "http", 302), (401, "http", 401), (400, "tcp", None), (502, "tcp", None)],
)
def test_web_server_gets_the_check_that_is_up_and_no_redirect_is_followed(
    status: int, scheme: str, named: int | None
) -> None:
    found, received = tried(f"HTTP/1.1 {status} X\r\nLocation: /login\r\n\r\n".encode())
    assert (found.url.partition(":")[0], found.status, found.off, found.service) == (
        scheme,
        named,
        "",
        "shop",
    )
    assert len(received) <= 3 and [data[:6] for data in received if data.startswith(b"GET")] == [b"GET / "]
    assert (str(status) in found.note) == (status >= 400)


def test_server_with_a_certificate_of_its_own_gets_https(tmp_path: Path) -> None:
    found, _ = tried(b"HTTP/1.1 200 OK\r\n\r\n", tls=server_with(tmp_path, issue("shop")))
    assert (found.url, found.off) == (f"https://127.0.0.1:{found.port}/", "")


def test_server_of_another_protocol_gets_tcp_after_three_connections() -> None:
    found, received = tried(b"-ERR\r\n")
    assert (found.url, found.off, len(received)) == (f"tcp://127.0.0.1:{found.port}", "", 3)


def test_server_that_never_responds_to_http_gets_no_tls_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_trial, "RESPONSE_TIMEOUT_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        found = asyncio.run(try_port(Listener("shop.service", port, ("127.0.0.1",))))
        received = []
        while select.select([server], [], [], 0)[0]:
            with server.accept()[0] as connection, contextlib.suppress(OSError):
                received.append(connection.recv(3))
    assert (found.url, found.off) == (f"tcp://127.0.0.1:{port}", "")
    assert [data for data in received if data] == [b"GET"]


def test_program_that_speaks_first_gets_no_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_trial, "GREETING_S", 30.0)
    found, received = tried(service="git", greeting=b"SSH-2.0-Go\r\n")
    assert (found.url, found.off, received) == (f"tcp://127.0.0.1:{found.port}", "", [b""])


def test_known_program_is_proposed_on_any_address() -> None:
    found, received = tried(service="mariadb.service", address="127.0.0.2")
    assert (found.url, found.off) == (f"tcp://127.0.0.2:{found.port}", "") and not any(received)


def test_service_on_demand_is_commented_out_and_not_started() -> None:
    found, received = tried(service=SYSTEMD)
    assert "on demand" in found.off and received == []


@pytest.mark.parametrize(
    ("listener", "is_quiet"),
    [
        (Listener("tunnel.service", 443, (), frozenset({"sshd"})), True),
        (Listener("db", 15432, (), inner_port=5432), True),
        (Listener("haproxy.service", 3306, ()), True),
        (Listener("labels.service", 9100, (), frozenset({"socat"})), True),
        (Listener("metrics", 9100, (), frozenset({"node_exporter"})), False),
        (Listener("postgres-exporter", 9187, ()), False),
        (Listener("nginx.service", 80, (), frozenset({"nginx"})), False),
    ],
)
def test_program_is_known_by_its_name_or_port(listener: Listener, is_quiet: bool) -> None:
    assert speaks_no_http(listener) == is_quiet


@pytest.mark.parametrize(
    ("addresses", "chosen"),
    [(("::",), "127.0.0.1"), (("10.0.0.5", "::1"), "::1"), (("fd00::5", "10.0.0.5"), "10.0.0.5")],
)
def test_loopback_comes_before_other_addresses(addresses: tuple[str, ...], chosen: str) -> None:
    assert own_address(Listener("shop", 80, addresses)) == chosen


def test_name_server_gets_a_dns_check(monkeypatch):
    monkeypatch.setattr(port_trial, "RESPONSE_TIMEOUT_S", 100)

    class Resolver(asyncio.DatagramProtocol):
        def connection_made(self, transport):
            self.transport = transport

        def datagram_received(self, query, sender):
            header = query[:2] + bytes.fromhex("8180 0001 0001 0000 0000")
            record = bytes.fromhex("c00c 0001 0001 00000000 0004 7f000001")
            self.transport.sendto(header + query[12:] + record, sender)

    async def run():
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Resolver, ("127.0.0.1", 0))
        with contextlib.closing(transport):
            port = transport.get_extra_info("sockname")[1]
            return await try_port(Listener("pihole", port, ("127.0.0.1",), inner_port=53))

    found = asyncio.run(run())
    assert (found.url, found.off) == (f"dns://127.0.0.1:{found.port}/localhost", "")
