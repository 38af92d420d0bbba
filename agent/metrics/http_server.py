"""The HTTP server of `--metrics`, which renders pages and receives heartbeat pings. It has no login.

At its connection limit the server drops old connections instead of new ones, so idle clients can't lock others out.
"""

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from math import inf
from typing import Any

from agent.metrics.http_connection import BadRequest, Connection, Request, Response
from agent.system.runtime.tasks import Tasks
from discovery.errors import LocalError
from discovery.links.limits import address_key
from discovery.member import Addr, addr_text

logger = logging.getLogger(__name__)


CLIENTS_MAX = 256
"""Connection limit, applied separately to clients with and without a valid ping token."""
SLOW_READERS_MAX = 16
SLOW_FROM_S = 1.0
BACKLOG = 1024
ACCEPTS_PER_TURN = 16
ACCEPT_PAUSE_S = 0.1
RENDER_TIMEOUT_S = 10.0
RENDER_PAUSE_FACTOR = 4
"""The pause after rendering a page, as a multiple of the CPU time that the rendering took."""
RENDER_PAUSE_MIN_S = 0.05
RENDER_PAUSE_MAX_S = 2.0

type Page = Callable[[str], Awaitable[tuple[str, bytes]]]
"""Takes the client's Accept header and returns the page's content type and content."""
type Admit = Callable[[str], None]
"""Protects a connection with a valid token from eviction by anonymous clients. Takes the heartbeat's name."""
type PingHandler = Callable[[Connection, Request, Admit], Awaitable[Response]]
"""Handles a request to a ping URL."""


class _TaskLimiter:
    """Limits the number of tasks. Adding a task at the limit cancels the oldest task of the largest group."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._groups: dict[str, list[asyncio.Task[Any]]] = {}
        self._group_of: dict[asyncio.Task[Any], str] = {}

    def add(self, task: asyncio.Task[Any], group: str) -> None:
        if len(self._group_of) >= self._limit:
            oldest = max(self._groups.values(), key=len)[0]
            self.remove(oldest)
            oldest.cancel()
        self._groups.setdefault(group, []).append(task)
        self._group_of[task] = group
        task.add_done_callback(self.remove)

    def remove(self, task: asyncio.Task[Any]) -> None:
        group = self._group_of.pop(task, None)
        if group is not None:
            self._groups[group].remove(task)
            if not self._groups[group]:
                del self._groups[group]


class _ThrottledPage:
    """Renders a page for one client at a time, with a pause in between. Clients that waited together share the result."""

    def __init__(self, render: Page) -> None:
        self._render = render
        self._lock = asyncio.Lock()
        self._next_render_s = -inf
        self._last = (-inf, "", Response(HTTPStatus.SERVICE_UNAVAILABLE))
        """The start of the last rendering, its Accept header, and its result."""

    async def response(self, accept_header: str) -> Response:
        requested_s = time.monotonic()
        async with self._lock:
            started_s, last_accept_header, response = self._last
            # A rendering that started after this request arrived is fresh enough.
            if started_s > requested_s and last_accept_header == accept_header:
                return response
            await asyncio.sleep(self._next_render_s - time.monotonic())
            started_s = time.monotonic()
            cpu_start_s = time.process_time()
            try:
                content_type, content = await self._render(accept_header)
            finally:
                pause_s = RENDER_PAUSE_FACTOR * (time.process_time() - cpu_start_s)
                self._next_render_s = time.monotonic() + min(
                    RENDER_PAUSE_MAX_S, max(RENDER_PAUSE_MIN_S, pause_s)
                )
            response = Response(HTTPStatus.OK, content, content_type)
            self._last = started_s, accept_header, response
            return response


class PageServer:
    """An HTTP server that routes to `pages` by exact path, and to `ping_handlers` by path prefix."""

    def __init__(self, pages: Mapping[str, Page], ping_handlers: Mapping[str, PingHandler]) -> None:
        self._pages = {path: _ThrottledPage(render) for path, render in pages.items()}
        self._ping_handlers = ping_handlers
        self._sockets = contextlib.ExitStack()
        self._tasks = Tasks("metrics", expected=(OSError, EOFError))
        self._anonymous = _TaskLimiter(CLIENTS_MAX)
        self._authenticated = _TaskLimiter(CLIENTS_MAX)
        self._slow_readers = _TaskLimiter(SLOW_READERS_MAX)

    async def start(self, addr: Addr) -> Addr:
        """Starts listening, and returns the bound address. Port 0 picks a free port. Raises LocalError on failure."""
        try:
            # asyncio only binds the name's addresses. Its own server would accept the whole backlog without yielding.
            bound = await asyncio.get_running_loop().create_server(
                asyncio.Protocol, *addr, start_serving=False
            )
            with contextlib.closing(bound):
                listeners = [self._sockets.enter_context(sock.dup()) for sock in bound.sockets]
            for sock in listeners:
                sock.listen(BACKLOG)
        except OSError as error:
            raise LocalError(
                f"metrics {addr_text(addr)}: {error.strerror or error}; choose another address with "
                f"--metrics [HOST:]PORT"
            ) from error
        for sock in listeners:
            self._tasks.keep_running(partial(self._accept, sock))
        return addr[0], listeners[0].getsockname()[1]

    async def close(self) -> None:
        """Stops listening and disconnects all clients."""
        with self._sockets:
            await self._tasks.close()

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            for _ in range(ACCEPTS_PER_TURN):
                try:
                    client, peer = await asyncio.get_running_loop().sock_accept(listener)
                except OSError as error:  # no descriptor is left, or the client is gone
                    logger.debug("accepting a connection failed: %s", type(error).__name__)
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                else:
                    self._start_serving(Connection(client, address_key(peer[0])[0]))
            await asyncio.sleep(0)

    def _start_serving(self, connection: Connection) -> None:
        task = self._tasks.spawn(self._serve(connection))
        task.add_done_callback(lambda _: connection.close())  # also if it is cancelled before its start
        self._anonymous.add(task, connection.address)

    async def _serve(self, connection: Connection) -> None:
        task = asyncio.current_task()
        assert task is not None
        try:
            request = await connection.request()
            for prefix, handler in self._ping_handlers.items():
                if request.path.startswith(prefix):
                    await connection.respond(await handler(connection, request, partial(self._admit, task)))
                    return
            response = await self._page(request)
        except BadRequest as error:
            response = Response(error.status)
        slow_timer = asyncio.get_running_loop().call_later(
            SLOW_FROM_S, self._slow_readers.add, task, connection.address
        )
        try:
            await connection.respond(response)
        finally:
            slow_timer.cancel()

    def _admit(self, task: asyncio.Task[Any], heartbeat: str) -> None:
        self._anonymous.remove(task)
        self._authenticated.add(task, heartbeat)

    async def _page(self, request: Request) -> Response:
        if request.method not in ("GET", "HEAD"):
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, headers=("Allow: GET, HEAD",))
        page = self._pages.get(request.path)
        if page is None:
            paths = [*self._pages, *(f"{prefix}TOKEN" for prefix in self._ping_handlers)]
            return Response(HTTPStatus.NOT_FOUND, f"available paths: {', '.join(paths)}\n".encode())
        try:
            async with asyncio.timeout(RENDER_TIMEOUT_S):
                return await page.response(request.headers.get("accept", ""))
        except TimeoutError:
            logger.debug("rendering a page timed out")
            return Response(HTTPStatus.SERVICE_UNAVAILABLE)
