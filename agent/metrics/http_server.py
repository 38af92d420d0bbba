"""Minimal HTTP server for text pages, each rendered on request. It has no login and no page that changes anything."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from urllib.parse import unquote

from discovery.errors import LocalError
from discovery.member import Addr, addr_text

REQUEST_MAX_BYTES = 16 * 1024
REQUEST_TIMEOUT_S = 5.0
RESPONSE_TIMEOUT_S = 10.0
CLIENTS_MAX = 16
PLAIN_TEXT = "text/plain; charset=utf-8"

Page = Callable[[str], Awaitable[tuple[str, bytes]]]
"""Takes the client's Accept header and returns the page's content type and content."""


class PageServer:
    """Serves `pages` by their paths."""

    def __init__(self, pages: Mapping[str, Page]) -> None:
        self._pages = pages
        self._server: asyncio.Server | None = None
        self._clients: set[asyncio.Task[None]] = set()

    async def start(self, addr: Addr) -> Addr:
        """Starts to listen and returns the address; port 0 chooses a free port. LocalError if that fails."""
        try:
            self._server = await asyncio.start_server(self._serve, *addr, limit=REQUEST_MAX_BYTES)
        except OSError as why:
            raise LocalError(
                f"metrics {addr_text(addr)}: {why.strerror or why}; choose another address with "
                f"--metrics [HOST:]PORT"
            ) from why
        return addr[0], self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        """Stops listening and disconnects all clients."""
        if self._server is not None:
            self._server.close()
        for task in self._clients:
            task.cancel()
        await asyncio.gather(*self._clients, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._clients.add(task)
        try:
            if len(self._clients) > CLIENTS_MAX:
                return
            writer.write(await self._respond(reader))
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await writer.drain()
        except (OSError, EOFError, TimeoutError):
            pass
        finally:
            self._clients.discard(task)
            writer.close()

    async def _respond(self, reader: asyncio.StreamReader) -> bytes:
        """Complete response to one request."""
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        except asyncio.LimitOverrunError:
            return _build_response(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
        first, *fields = head.split("\r\n")
        match first.split(" "):
            case ["GET" | "HEAD" as method, target, "HTTP/1.0" | "HTTP/1.1"]:
                page = self._pages.get(_path_of(target))
            case [_, _, "HTTP/1.0" | "HTTP/1.1"]:
                return _build_response(HTTPStatus.METHOD_NOT_ALLOWED, more="Allow: GET, HEAD\r\n")
            case _:
                return _build_response(HTTPStatus.BAD_REQUEST)
        if page is None:
            return _build_response(HTTPStatus.NOT_FOUND, f"there are {', '.join(self._pages)}\n".encode())
        headers = (field.partition(":") for field in fields)
        accepted = ",".join(value for name, _, value in headers if name.lower() == "accept")
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                kind, content = await page(accepted)
        except TimeoutError:
            return _build_response(HTTPStatus.SERVICE_UNAVAILABLE)
        return _build_response(HTTPStatus.OK, content, kind, body=method == "GET")


def _path_of(target: str) -> str:
    """Returns the path of a request's target, which may be a complete URL (RFC 9112, 3.2.2)."""
    if not target.startswith("/"):
        scheme, _, rest = target.partition("://")
        target = f"/{rest.partition('/')[2]}" if scheme.lower() in ("http", "https") else target
    return unquote(target.partition("?")[0])


def _build_response(
    status: HTTPStatus, content: bytes = b"", kind: str = PLAIN_TEXT, *, more: str = "", body: bool = True
) -> bytes:
    content = content or f"{status.phrase}\n".encode()
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {kind}\r\nContent-Length: "
        f"{len(content)}\r\n"
    )
    return f"{head}{more}Connection: close\r\n\r\n".encode() + (content if body else b"")
