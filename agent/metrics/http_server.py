"""The HTTP server of `--metrics`: pages that are rendered on request, and reports. It has no login.

A full server drops old connections, never the new one. Else idle connections would shut everybody out.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from math import inf
from typing import Any

from agent.metrics.http_connection import BadRequest, Connection, Request, Response
from agent.process.tasks import Tasks
from discovery.errors import LocalError
from discovery.links.limits import address_key
from discovery.member import Addr, addr_text

CLIENTS_MAX = 256
"""Connections without a right token, and as many with one."""
SLOW_READERS_MAX = 16
SLOW_FROM_S = 1.0
BACKLOG = 1024
ACCEPTS_PER_TURN = 16
ACCEPT_PAUSE_S = 0.1
RENDER_TIMEOUT_S = 10.0
REST_FACTOR, REST_MIN_S, REST_MAX_S = 4, 0.05, 2.0
"""After a page was rendered, it rests for so many times the processor time that this took."""

Page = Callable[[str], Awaitable[tuple[str, bytes]]]
"""Takes the client's Accept header and returns the page's content type and content."""
Admit = Callable[[str], None]
"""Moves a connection with a right token out of the reach of all others. Takes the name of its heartbeat."""
Taker = Callable[[Connection, Request, Admit], Awaitable[Response]]
"""Takes a report."""


class _Places:
    """Room for `most` tasks in groups. One more cancels the oldest task of the largest group."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._groups: dict[str, list[asyncio.Task[Any]]] = {}
        self._group_of: dict[asyncio.Task[Any], str] = {}

    def enter(self, task: asyncio.Task[Any], group: str) -> None:
        if len(self._group_of) >= self._most:
            oldest = max(self._groups.values(), key=len)[0]
            self.leave(oldest)
            oldest.cancel()
        self._groups.setdefault(group, []).append(task)
        self._group_of[task] = group
        task.add_done_callback(self.leave)

    def leave(self, task: asyncio.Task[Any]) -> None:
        if (group := self._group_of.pop(task, None)) is not None:
            self._groups[group].remove(task)
            if not self._groups[group]:
                del self._groups[group]


class _PacedPage:
    """Renders a page for one client at a time, with rests. Clients that have waited together get the same content."""

    def __init__(self, render: Page) -> None:
        self._render = render
        self._turn = asyncio.Lock()
        self._rested_s = -inf
        self._last = (-inf, "", Response(HTTPStatus.SERVICE_UNAVAILABLE))
        """The start of the last rendering, its Accept header, and its result."""

    async def response(self, accepted: str) -> Response:
        asked_s = time.monotonic()
        async with self._turn:
            began_s, last_accepted, response = self._last
            if began_s > asked_s and last_accepted == accepted:
                return response
            await asyncio.sleep(self._rested_s - time.monotonic())
            began_s, used_s = time.monotonic(), time.process_time()
            try:
                kind, content = await self._render(accepted)
            finally:
                rest_s = REST_FACTOR * (time.process_time() - used_s)
                self._rested_s = time.monotonic() + min(REST_MAX_S, max(REST_MIN_S, rest_s))
            response = Response(HTTPStatus.OK, content, kind)
            self._last = began_s, accepted, response
            return response


class PageServer:
    """Serves `pages` by their paths, and gives reports to `takers` by the start of their paths."""

    def __init__(self, pages: Mapping[str, Page], takers: Mapping[str, Taker]) -> None:
        self._pages = {path: _PacedPage(render) for path, render in pages.items()}
        self._takers = takers
        self._sockets = contextlib.ExitStack()
        self._tasks = Tasks("metrics", expected=(OSError, EOFError))
        self._strangers = _Places(CLIENTS_MAX)
        self._reporters = _Places(CLIENTS_MAX)
        self._slow_readers = _Places(SLOW_READERS_MAX)

    async def start(self, addr: Addr) -> Addr:
        """Starts to listen and returns the address; port 0 chooses a free port. LocalError if that fails."""
        try:
            # asyncio binds all addresses of a name. It would also accept a whole backlog in one turn, so it doesn't serve.
            bound = await asyncio.get_running_loop().create_server(
                asyncio.Protocol, *addr, start_serving=False
            )
            with contextlib.closing(bound):
                listening = [self._sockets.enter_context(each.dup()) for each in bound.sockets]
            for each in listening:
                each.listen(BACKLOG)
        except OSError as error:
            raise LocalError(
                f"metrics {addr_text(addr)}: {error.strerror or error}; choose another address with "
                f"--metrics [HOST:]PORT"
            ) from error
        for each in listening:
            self._tasks.keep_running(partial(self._accept, each))
        return addr[0], listening[0].getsockname()[1]

    async def close(self) -> None:
        """Stops listening and disconnects all clients."""
        with self._sockets:
            await self._tasks.close()

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            for _ in range(ACCEPTS_PER_TURN):
                try:
                    client, peer = await asyncio.get_running_loop().sock_accept(listening)
                except OSError:  # no descriptor is left, or the client is gone
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                else:
                    self._begin(Connection(client, address_key(peer[0])[0]))
            await asyncio.sleep(0)

    def _begin(self, connection: Connection) -> None:
        task = self._tasks.spawn(self._serve(connection))
        task.add_done_callback(lambda _: connection.close())  # also if it is cancelled before its start
        self._strangers.enter(task, connection.address)

    async def _serve(self, connection: Connection) -> None:
        task = asyncio.current_task()
        assert task is not None
        try:
            request = await connection.request()
            taker = next(
                (each for start, each in self._takers.items() if request.path.startswith(start)), None
            )
            if taker is not None:
                await connection.respond(await taker(connection, request, partial(self._admit, task)))
                return
            response = await self._page(request)
        except BadRequest as error:
            response = Response(error.status)
        slow = asyncio.get_running_loop().call_later(
            SLOW_FROM_S, self._slow_readers.enter, task, connection.address
        )
        try:
            await connection.respond(response)
        finally:
            slow.cancel()

    def _admit(self, task: asyncio.Task[Any], heartbeat: str) -> None:
        self._strangers.leave(task)
        self._reporters.enter(task, heartbeat)

    async def _page(self, request: Request) -> Response:
        if request.method not in ("GET", "HEAD"):
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, headers=("Allow: GET, HEAD",))
        if (page := self._pages.get(request.path)) is None:
            paths = [*self._pages, *(f"{start}TOKEN" for start in self._takers)]
            return Response(HTTPStatus.NOT_FOUND, f"available paths: {', '.join(paths)}\n".encode())
        try:
            async with asyncio.timeout(RENDER_TIMEOUT_S):
                return await page.response(request.headers.get("accept", ""))
        except TimeoutError:
            return Response(HTTPStatus.SERVICE_UNAVAILABLE)
