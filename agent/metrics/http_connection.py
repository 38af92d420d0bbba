"""One connection to the port of `--metrics`: one request and its response. Anybody may connect, so each step does little
work before it lets the rest of the agent run."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import unquote

from discovery.tcp_info import last_received

HEAD_MAX_BYTES = 16 * 1024
HEADERS_MAX = 100
HEAD_TIMEOUT_S = 5.0
BODY_TIMEOUT_S = 30.0
RESPONSE_TIMEOUT_S = 10.0
READ_BYTES = 64 * 1024
UNWANTED_READS_MAX = 256
"""Reads of a body that is dropped. Many clients look for the response only after they have sent all."""
PLAIN_TEXT = "text/plain; charset=utf-8"
_RESET_AT_CLOSE = struct.pack("ii", 1, 0)


class Request(NamedTuple):
    method: str
    path: str
    query: str
    headers: dict[str, str]
    """By their names in lower case."""


class Response(NamedTuple):
    status: HTTPStatus
    content: bytes = b""
    """If empty, the phrase of the status."""
    kind: str = PLAIN_TEXT
    headers: tuple[str, ...] = ()


class BadRequest(Exception):
    def __init__(self, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> None:
        self.status = status


class Connection:
    """Its methods raise OSError or EOFError if the client is gone or too slow. `address`: as `address_key` has it."""

    def __init__(self, client: socket.socket, address: str) -> None:
        self.address = address
        self._socket = client
        self._loop = asyncio.get_running_loop()
        self._unread = b""
        self._is_head_only = False
        self._is_complete = False

    async def request(self) -> Request:
        """Reads the head. Raises BadRequest. h11 would refuse what small devices send: no `Host`, or UTF-8 in a query."""
        data = b""
        async with asyncio.timeout(HEAD_TIMEOUT_S):
            while b"\r\n\r\n" not in data:
                if len(data) >= HEAD_MAX_BYTES:
                    raise BadRequest(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
                data += await self._read(HEAD_MAX_BYTES - len(data))
        head, _, self._unread = data.partition(b"\r\n\r\n")
        first, *fields = head.decode(errors="replace").split("\r\n")
        if len(fields) > HEADERS_MAX:
            raise BadRequest(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
        headers: dict[str, list[str]] = {}
        for name, _, value in (field.partition(":") for field in fields):
            headers.setdefault(name.lower(), []).append(value.strip())
        match first.split(" "):
            case [method, target, "HTTP/1.0" | "HTTP/1.1"]:
                self._is_head_only = method == "HEAD"
                path, _, query = _origin_form(target).partition("?")
                joined = {name: ",".join(values) for name, values in headers.items()}
                return Request(method, unquote(path), query, joined)
        raise BadRequest

    async def body_end(self, request: Request, most: int) -> bytes:
        """Reads the body, and returns its last `most` bytes. Raises BadRequest."""
        framing = [
            each for each in request.headers.items() if each[0] in ("content-length", "transfer-encoding")
        ]
        if not framing:
            return b""
        import h11  # late: pages have no body

        parser, end = h11.Connection(h11.SERVER), bytearray()
        head = "".join(f"{name}: {value}\r\n" for name, value in framing)
        parser.receive_data(f"POST / HTTP/1.1\r\nHost: -\r\n{head}\r\n".encode() + self._unread)
        async with asyncio.timeout(BODY_TIMEOUT_S):
            if request.headers.get("expect", "").lower() == "100-continue":
                await self._loop.sock_sendall(self._socket, b"HTTP/1.1 100 Continue\r\n\r\n")
            try:
                while not isinstance(event := parser.next_event(), h11.EndOfMessage):
                    if event is h11.NEED_DATA:
                        parser.receive_data(await self._read(READ_BYTES))
                    elif isinstance(event, h11.Data):
                        end += event.data
                        del end[:-most]
                        await asyncio.sleep(0)  # one read may have thousands of chunks
            except h11.RemoteProtocolError:
                raise BadRequest from None
        return bytes(end)

    def waited_ms(self) -> int:
        """Returns the time since the last byte arrived. The kernel takes requests also while the agent hangs."""
        return last_received(self._socket).data_ms

    async def respond(self, response: Response) -> None:
        """Sends the response, and waits for the client to close its side."""
        status, content = response.status, response.content or f"{response.status.phrase}\n".encode()
        lines = (
            f"HTTP/1.1 {status.value} {status.phrase}",
            f"Content-Type: {response.kind}",
            f"Content-Length: {len(content)}",
            *response.headers,
            "Connection: close\r\n\r\n",
        )
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            await self._loop.sock_sendall(self._socket, "\r\n".join(lines).encode())
            if not self._is_head_only:  # apart, so that the readers of a page share its memory
                await self._loop.sock_sendall(self._socket, content)
            self._socket.shutdown(socket.SHUT_WR)
            try:
                for _ in range(UNWANTED_READS_MAX):
                    await self._read(READ_BYTES)
            except EOFError:
                self._is_complete = True

    def close(self) -> None:
        """Resets a connection that hasn't ended in order, so that the kernel drops what the client didn't read."""
        with self._socket, contextlib.suppress(OSError):
            if not self._is_complete:
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)

    async def _read(self, most: int) -> bytes:
        await asyncio.sleep(0)  # `sock_recv` keeps the event loop while there is data
        if data := await self._loop.sock_recv(self._socket, most):
            return data
        raise EOFError


def _origin_form(target: str) -> str:
    """Returns path and query of a request's target, which may be a complete URL (RFC 9112, 3.2.2)."""
    scheme, _, rest = target.partition("://")
    return f"/{rest.partition('/')[2]}" if scheme.lower() in ("http", "https") else target
