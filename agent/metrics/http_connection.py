"""Reads one HTTP request and writes its response, on the `--metrics` port.

The port needs no login, so each step does little work before yielding to the event loop.
"""

import asyncio
import contextlib
import socket
import struct
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import unquote

lazy import h11

from discovery.tcp_info import last_received

HEAD_MAX_BYTES = 16 * 1024
HEADERS_MAX = 100
HEAD_TIMEOUT_S = 5.0
BODY_TIMEOUT_S = 30.0
RESPONSE_TIMEOUT_S = 10.0
READ_BYTES = 64 * 1024
DISCARD_READS_MAX = 256
"""Maximum number of reads to discard an unused body. Many clients read the response only after sending everything."""
PLAIN_TEXT = "text/plain; charset=utf-8"
_RESET_AT_CLOSE = struct.pack("ii", 1, 0)


class Request(NamedTuple):
    method: str
    path: str
    query: str
    headers: dict[str, str]
    """Header values by lowercase name."""


class Response(NamedTuple):
    status: HTTPStatus
    content: bytes = b""
    """The response body. If empty, the status phrase is sent."""
    kind: str = PLAIN_TEXT
    """The value of the Content-Type header."""
    headers: tuple[str, ...] = ()


class BadRequest(Exception):
    def __init__(self, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> None:
        self.status = status


class Connection:
    """One client's HTTP connection. The methods raise OSError or EOFError if the client disconnects or is too slow.

    `address` is the client's key for rate limits, as returned by `address_key`.
    """

    def __init__(self, client: socket.socket, address: str) -> None:
        self.address = address
        self._socket = client
        self._loop = asyncio.get_running_loop()
        self._body_start = b""
        self._is_head_only = False
        self._is_complete = False

    async def request(self) -> Request:
        """Reads the request line and headers. Raises BadRequest if they are malformed or too large.

        h11 isn't used here, because it rejects requests that small devices send: without `Host`, or with UTF-8 in the
        query.
        """
        data = b""
        async with asyncio.timeout(HEAD_TIMEOUT_S):
            while b"\r\n\r\n" not in data:
                if len(data) >= HEAD_MAX_BYTES:
                    raise BadRequest(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
                data += await self._read(HEAD_MAX_BYTES - len(data))
        head, _, self._body_start = data.partition(b"\r\n\r\n")
        request_line, *fields = head.decode(errors="replace").split("\r\n")
        if len(fields) > HEADERS_MAX:
            raise BadRequest(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
        headers: dict[str, list[str]] = {}
        for name, _, value in (field.partition(":") for field in fields):
            headers.setdefault(name.lower(), []).append(value.strip())
        match request_line.split(" "):
            case [method, target, "HTTP/1.0" | "HTTP/1.1"]:
                self._is_head_only = method == "HEAD"
                path, _, query = _origin_form(target).partition("?")
                joined = {name: ",".join(values) for name, values in headers.items()}
                return Request(method, unquote(path), query, joined)
        raise BadRequest

    async def read_body_tail(self, request: Request, max_bytes: int) -> bytes:
        """Reads the whole body, and returns its last `max_bytes`. Raises BadRequest if its framing is invalid."""
        framing = [
            (name, value)
            for name, value in request.headers.items()
            if name in ("content-length", "transfer-encoding")
        ]
        if not framing:
            return b""

        parser = h11.Connection(h11.SERVER)
        tail = bytearray()
        # h11 only decodes the body, so it gets a synthetic request with just the framing headers.
        head = "".join(f"{name}: {value}\r\n" for name, value in framing)
        parser.receive_data(f"POST / HTTP/1.1\r\nHost: -\r\n{head}\r\n".encode() + self._body_start)
        async with asyncio.timeout(BODY_TIMEOUT_S):
            if request.headers.get("expect", "").lower() == "100-continue":
                await self._loop.sock_sendall(self._socket, b"HTTP/1.1 100 Continue\r\n\r\n")
            try:
                while not isinstance(event := parser.next_event(), h11.EndOfMessage):
                    if event is h11.NEED_DATA:
                        parser.receive_data(await self._read(READ_BYTES))
                    elif isinstance(event, h11.Data):
                        tail += event.data
                        del tail[:-max_bytes]
                        await asyncio.sleep(0)  # one read may have thousands of chunks
            except h11.RemoteProtocolError:
                raise BadRequest from None
        return bytes(tail)

    def waited_ms(self) -> int:
        """Returns how long ago the kernel received the client's last byte.

        This shows when a request really arrived, even if the agent was stalled and read it much later.
        """
        return last_received(self._socket).data_ms

    async def respond(self, response: Response) -> None:
        """Sends the response, and waits for the client to close its side."""
        status = response.status
        content = response.content or f"{response.status.phrase}\n".encode()
        lines = (
            f"HTTP/1.1 {status.value} {status.phrase}",
            f"Content-Type: {response.kind}",
            f"Content-Length: {len(content)}",
            *response.headers,
            "Connection: close\r\n\r\n",
        )
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            await self._loop.sock_sendall(self._socket, "\r\n".join(lines).encode())
            if not self._is_head_only:  # sent separately, so that clients share one copy of the page
                await self._loop.sock_sendall(self._socket, content)
            self._socket.shutdown(socket.SHUT_WR)
            try:
                for _ in range(DISCARD_READS_MAX):
                    await self._read(READ_BYTES)
            except EOFError:
                self._is_complete = True

    def close(self) -> None:
        """Closes the socket. An incomplete exchange is reset, so that the kernel discards the unsent data."""
        with self._socket, contextlib.suppress(OSError):
            if not self._is_complete:
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)

    async def _read(self, max_bytes: int) -> bytes:
        await asyncio.sleep(0)  # `sock_recv` doesn't yield to the event loop while data is available
        data = await self._loop.sock_recv(self._socket, max_bytes)
        if not data:
            raise EOFError
        return data


def _origin_form(target: str) -> str:
    """Returns path and query of a request's target, which may be a complete URL (RFC 9112, 3.2.2)."""
    scheme, _, rest = target.partition("://")
    return f"/{rest.partition('/')[2]}" if scheme.lower() in ("http", "https") else target
