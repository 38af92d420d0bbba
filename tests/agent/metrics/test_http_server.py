"""The server of `--metrics` answers bad requests, and keeps answering beside idle, slow and many clients."""

import asyncio
import contextlib
import select
import socket
from collections.abc import AsyncIterator, Callable
from http import HTTPStatus

import pytest

from agent.metrics import http_connection, http_server
from agent.metrics.http_connection import HEAD_MAX_BYTES, Connection, Request, Response
from agent.metrics.http_server import CLIENTS_MAX, SLOW_READERS_MAX, Admit, PageServer
from discovery.errors import LocalError
from discovery.member import Addr
from tests.waiting import async_wait_until

POST = b"POST /in/x HTTP/1.1\r\n"
CHUNKED = POST + b"Transfer-Encoding: chunked\r\n\r\n"


@contextlib.asynccontextmanager
async def serving(content: Callable[[], bytes] | None = None) -> AsyncIterator[Addr]:
    async def page(accepted: str) -> tuple[str, bytes]:
        return "text/plain", content() if content else f"for {accepted}".encode()

    async def echo(connection: Connection, request: Request, admit: Admit) -> Response:
        admit(request.path)
        return Response(HTTPStatus.OK, b"got " + await connection.read_body_tail(request, 5))

    server = PageServer({"/metrics": page}, {"/in/": echo})
    try:
        yield await server.start(("127.0.0.1", 0))
    finally:
        await server.close()


async def http_request(addr: Addr, request: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*addr)
    writer.write(request)
    try:
        return await asyncio.wait_for(reader.read(), 60)
    finally:
        writer.close()


@pytest.mark.parametrize(
    ("request_", "status", "content"),
    [
        (b"GET /metrics HTTP/1.1\r\nHost: x\r\naccept: a\r\n\r\n", b"200 OK", b"for a"),
        (b"GET /metrics?x=1 HTTP/1.0\r\n\r\n", b"200 OK", b"for "),
        (b"GET http://10.0.0.1:9090/metrics HTTP/1.1\r\nHost: x\r\n\r\n", b"200 OK", b"for "),
        (b"GET HTTP://host/%6Detrics?a=/b HTTP/1.1\r\nHost: x\r\n\r\n", b"200 OK", b"for "),
        (
            b"GET http://host HTTP/1.1\r\nHost: x\r\n\r\n",
            b"404 Not Found",
            b"available paths: /metrics, /in/TOKEN\n",
        ),
        (
            b"GET ftp://host/metrics HTTP/1.1\r\nHost: x\r\n\r\n",
            b"404 Not Found",
            b"available paths: /metrics, /in/TOKEN\n",
        ),
        (b"HEAD /metrics HTTP/1.1\r\n\r\n", b"200 OK", b""),
        (b"GET / HTTP/1.1\r\n\r\n", b"404 Not Found", b"available paths: /metrics, /in/TOKEN\n"),
        (b"POST /metrics HTTP/1.1\r\n\r\n", b"405 Method Not Allowed", b"Method Not Allowed\n"),
        (b"HEAD /other HTTP/1.1\r\n\r\n", b"404 Not Found", b""),
        (POST + b"\r\n", b"200 OK", b"got "),
        (POST + b"Content-Length: 8\r\n\r\n12345678", b"200 OK", b"got 45678"),
        (CHUNKED + b"4\r\n1234\r\n3;a=b\r\n567\r\n0\r\n\r\n", b"200 OK", b"got 34567"),
        (CHUNKED + b"many\r\n", b"400 Bad Request", b"Bad Request\n"),
        (POST + b"Content-Length: -1\r\n\r\n", b"400 Bad Request", b"Bad Request\n"),
        (POST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n12", b"400 Bad Request", b"Bad Request\n"),
        (b"nonsense\r\n\r\n", b"400 Bad Request", b"Bad Request\n"),
        (b"\xff\x00 \r\n\r\n", b"400 Bad Request", b"Bad Request\n"),
    ],
)
def test_http_request_gets_expected_response(request_: bytes, status: bytes, content: bytes) -> None:
    async def run() -> None:
        async with serving() as addr:
            head, _, body = (await http_request(addr, request_)).partition(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 " + status + b"\r\n") and body == content

    asyncio.run(run())


def test_port_in_use_fails_with_one_line() -> None:
    async def run() -> None:
        async with serving() as addr:
            with pytest.raises(LocalError, match=r"metrics 127\.0\.0\.1:\d+: .*in use.*; choose another"):
                await PageServer({}, {}).start(addr)

    asyncio.run(run())


@pytest.mark.parametrize(
    "request_",
    [b"GET /" + bytes(2 * HEAD_MAX_BYTES), b"GET / HTTP/1.1\r\n" + b"a:\r\n" * 101 + b"\r\n"],
    ids=["long", "many"],
)
def test_endless_head_gets_431(request_: bytes) -> None:
    async def run() -> None:
        async with serving() as addr:
            assert (await http_request(addr, request_)).startswith(b"HTTP/1.1 431")

    asyncio.run(run())


def test_idle_connections_shut_out_no_client_and_end_no_report(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_connection, "HEAD_TIMEOUT_S", 600)

    async def run() -> None:
        async with serving() as addr:
            reader, writer = await asyncio.open_connection(*addr)
            writer.write(POST + b"Content-Length: 4\r\nExpect: 100-continue\r\n\r\n")
            assert b"100 Continue" in await reader.readuntil(b"\r\n\r\n")
            neighbour = await asyncio.open_connection(*addr, local_addr=("127.0.0.2", 0))
            with contextlib.ExitStack() as stack:
                idle = [stack.enter_context(socket.create_connection(addr)) for _ in range(CLIENTS_MAX + 20)]
                assert b"200 OK" in await http_request(addr, b"GET /metrics HTTP/1.1\r\n\r\n")
                await async_wait_until(lambda: dropped(idle) > 20, timeout_s=30, step_s=0.02)
                writer.write(b"done")
                neighbour[1].write(b"GET /metrics HTTP/1.1\r\n\r\n")
                assert (await reader.read()).endswith(b"got done") and b"200 OK" in await neighbour[0].read()
            writer.close()
            neighbour[1].close()

    asyncio.run(run())


def dropped(clients: list[socket.socket]) -> int:
    """Returns the number of connections that the server has reset."""
    poll = select.poll()
    for client in clients:
        poll.register(client, select.POLLERR)
    return len(poll.poll(0))


@pytest.mark.parametrize("size", [30_000, 6_000_000], ids=["fits the kernel's buffer", "larger"])
@pytest.mark.parametrize(("timeout_s", "kept"), [(0.3, 0), (600, SLOW_READERS_MAX)])
def test_readers_that_stall_are_reset(
    monkeypatch: pytest.MonkeyPatch, size: int, timeout_s: float, kept: int
) -> None:
    monkeypatch.setattr(http_connection, "RESPONSE_TIMEOUT_S", timeout_s)
    monkeypatch.setattr(http_server, "SLOW_FROM_S", 0.1)

    async def run() -> None:
        async with serving(lambda: bytes(size)) as addr:
            with contextlib.ExitStack() as stack:
                stalled = [stack.enter_context(socket.socket()) for _ in range(SLOW_READERS_MAX + 4)]
                for client in stalled:
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
                    client.connect(addr)
                    client.sendall(b"GET /metrics HTTP/1.1\r\n\r\n")
                await async_wait_until(
                    lambda: dropped(stalled) == len(stalled) - kept, timeout_s=30, step_s=0.02
                )
                assert len(await http_request(addr, b"GET /metrics HTTP/1.1\r\n\r\n")) > size

    asyncio.run(run())


def test_clients_that_wait_together_share_a_page_and_a_later_one_gets_a_new_one() -> None:
    async def run() -> None:
        numbers = iter(range(1000))

        async def number() -> int:
            return int((await http_request(addr, b"GET /metrics HTTP/1.1\r\n\r\n")).rpartition(b"\n")[2])

        async with serving(lambda: b"%d" % next(numbers)) as addr:
            seen = set(await asyncio.gather(*(number() for _ in range(100))))
            assert len(seen) < 20 and await number() > max(seen)

    asyncio.run(run())
