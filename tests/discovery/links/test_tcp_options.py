"""The kernel's timeout for a link: long while the link is idle, short while it sends or is watched."""

import asyncio
import contextlib
import socket
from collections.abc import Iterator

import pytest

from discovery.links import tcp_options
from discovery.links.tcp_options import TcpTimeout, set_tcp_options
from tests.discovery.links.loopback_links import linked
from tests.raw_rpc import raw
from tests.waiting import async_wait_until


@pytest.fixture
def sock(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Yields a connection whose peer never reads."""
    monkeypatch.setattr(tcp_options, "IDLE_CHECK_S", 0.001)
    monkeypatch.setattr(tcp_options, "WATCH_GRACE_S", 0.001)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        client.setblocking(False)
        set_tcp_options(client)
        yield client


def timeout_s(sock: socket.socket) -> float:
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) / 1000


def test_idle_connection_survives_three_lost_probes(sock: socket.socket) -> None:
    idle_s = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
    interval_s = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL)
    assert idle_s + 3 * interval_s < timeout_s(sock) <= 70


def test_idle_timeout_returns_before_the_first_probe() -> None:
    assert tcp_options.SEND_TIMEOUT_S < tcp_options.IDLE_CHECK_S < tcp_options.KEEPALIVE_IDLE_S


def test_link_has_the_short_timeout_only_after_a_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp_options, "IDLE_CHECK_S", 0.001)

    async def run() -> None:
        async with linked() as (link, _, _):
            sock = link._wire._conn.get_extra_info("socket")
            await link.call(raw("echo"), 1)
            await async_wait_until(lambda: timeout_s(sock) == 70)
            monkeypatch.setattr(tcp_options, "IDLE_CHECK_S", 3600)
            await link.call(raw("echo"), 2)
            assert timeout_s(sock) == 20

    asyncio.run(run())


def test_unacknowledged_data_keeps_the_short_timeout(sock: socket.socket) -> None:
    async def run() -> None:
        TcpTimeout(sock).before_write()
        with contextlib.suppress(BlockingIOError):
            while True:
                sock.send(bytes(65536))
        await asyncio.sleep(10 * tcp_options.IDLE_CHECK_S)
        assert timeout_s(sock) == 20

    asyncio.run(run())


def test_watched_host_has_the_short_timeout_after_the_first_probes(sock: socket.socket) -> None:
    async def run() -> None:
        timeout = TcpTimeout(sock)
        timeout.watch_host(True)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 1
        assert timeout_s(sock) == 70
        await async_wait_until(lambda: timeout_s(sock) == 20)
        timeout.watch_host(False)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 60
        assert timeout_s(sock) == 70

    asyncio.run(run())
