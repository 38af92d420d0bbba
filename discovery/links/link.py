"""One link: calls, streams and tunnels in both directions over one SSH channel.

A received call is completed even if its caller is gone, so that no operation stops half-way; its response is dropped. A
stream ends with its consumer. It sends at most one `Window` ahead of the consumer, so a slow consumer delays
only its own stream and costs little memory. A side that doesn't read at all is disconnected at `max_unsent_bytes`.
Tunnels have a module of their own.
"""

import asyncio
import itertools
import logging
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Protocol

from discovery.error_log import log_and_continue, log_and_ignore, log_error
from discovery.errors import LinkClosed, LocalError, Refused, Unreachable
from discovery.links.call_log import log_call
from discovery.links.flow import Inbound, Outbound, RoundTrip, StreamEnded, Window
from discovery.links.frames import (
    ITEM_COST_BYTES,
    LENGTH_BYTES,
    BadFrame,
    Frame,
    FrameSplitter,
    Kind,
    decode,
    decode_error,
    encode,
    encode_error,
)
from discovery.links.limits import Limits, Login
from discovery.links.tunnel import GRANT_MAX_BYTES, Tunnel
from discovery.member import Addr, addr_text
from discovery.rpc import Method, StreamMethod, TunnelHandler, TunnelMethod, to_wire

type _CallOrStreamHandler = Callable[["Link", object], Awaitable[object] | AsyncIterator[object]]

type Handler = _CallOrStreamHandler | TunnelHandler["Link", Tunnel]
"""`async def (link, params) -> result`, an async generator `(link, params)` of a stream's items, or a TunnelHandler.

Params and results are plain values: dict, list, str, bytes, int, float, bool, None.
"""

_CLOSE_FLUSH_S = 1.0
_YIELD_AFTER_BYTES = 16 * 2**10
"""Bytes after which a generator that never waits lets other tasks run."""
logger = logging.getLogger(__name__)


class Wire(Protocol):
    """The transport that carries an RPC connection, such as an SSH channel or a socket."""

    def write(self, data: bytes | bytearray) -> None: ...
    def unsent(self) -> int: ...
    def watch_host(self, on: bool) -> None: ...
    def silent_s(self) -> float: ...
    def session_id(self) -> bytes | None: ...
    def close(self, code: str) -> None: ...
    def abort(self) -> None: ...


async def let_sockets_close() -> None:
    """Yields to the event loop a few times, so that asyncio can finish closing sockets."""
    for _ in range(4):
        await asyncio.sleep(0)


class Link:
    """An authenticated connection to another process. Each side can call the other's methods."""

    def __init__(
        self,
        wire: Wire,
        login: Login,
        addr: Addr,
        methods: Mapping[str, Handler],
        limits: Limits,
        counters: Counter[str],
        *,
        dialled: bool,
    ) -> None:
        self.login = login
        self.addr = addr
        self.dialled = dialled
        self.methods = methods
        self.counters = counters
        self.last_response_at = time.monotonic()
        """Monotonic time of the peer's last response, even a late one. It starts as the time of the login."""
        self.received_bytes = 0
        self.close_reason = ""
        self.access_request: asyncio.Task[object] | None = None
        """The task that serves the peer's latest change of access. It may finish even if it revokes the peer's key."""
        self.on_frame: Callable[[bytes], None] | None = None
        """If set, receives each frame undecoded, instead of this link. `forward` sends such a frame on another link."""
        self._wire = wire
        self._limits = limits
        self._splitter = FrameSplitter(limits.max_frame_bytes)
        self._round_trip = RoundTrip()
        self._ids = itertools.count(1)
        self._pending_calls: dict[int, asyncio.Future[object]] = {}
        self._inbound: dict[int, Inbound] = {}
        self._outbound: dict[int, Outbound] = {}
        self._own_tunnels: dict[int, Tunnel] = {}
        self._served_tunnels: dict[int, Tunnel] = {}
        """Tunnels opened by this side, and by the peer, until both sides have closed them."""
        self._tunnel_tasks: dict[int, asyncio.Task[None]] = {}
        self._serving: set[int] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._writable = asyncio.Event()
        self._writable.set()
        self._closed = asyncio.Event()
        self.broken = False
        """True if the connection ended without a message from either side, as when a process dies."""
        self._on_close: list[Callable[[], None]] = []
        logger.debug("connected to %s, login %s", self._peer_text(), login.kind)

    def __repr__(self) -> str:
        return f"<Link {self.login.kind} {self.addr[0]}:{self.addr[1]}{' closed' if self.closed else ''}>"

    @property
    def closed(self) -> bool:
        return self._closed.is_set()

    @property
    def in_use(self) -> bool:
        """True if either side has an open call, stream or tunnel."""
        return bool(
            self._pending_calls
            or self._inbound
            or self._serving
            or any(not tunnel.closed for tunnel in self._own_tunnels.values())
        )

    def watch_host(self, on: bool) -> None:
        """Turns one-second TCP keepalives on or off, to monitor the peer's host without waking either process."""
        self._wire.watch_host(on)

    def silent_s(self) -> float:
        """Returns the seconds since the peer's host last sent anything, or infinity if that is unknown, as with a relay."""
        return self._wire.silent_s()

    @property
    def session_id(self) -> bytes | None:
        """The id of the link's SSH session, which only its two ends share. None for a link without SSH."""
        return self._wire.session_id()

    def on_close(self, callback: Callable[[], None]) -> None:
        """Registers `callback` to run once when the connection closes, or soon if it is already closed."""
        if self.closed:
            asyncio.get_running_loop().call_soon(callback)
        else:
            self._on_close.append(callback)

    def redirect(self, login: Login, addr: Addr, first_id: int) -> None:
        """Continues with the process to which the peer now forwards all frames. Requests are numbered from `first_id`."""
        self.login = login
        self.addr = addr
        self.methods = {}
        self._ids = itertools.count(first_id)
        self._round_trip = RoundTrip()

    # --- calls to the peer

    async def call[Request, Response](
        self, method: Method[Request, Response], request: Request, timeout_s: float = 10.0
    ) -> Response:
        """Calls a method on the peer, and returns its response.

        Raises Refused or RemoteError if the peer reports one, and Unreachable if no response arrives. A cancelled or
        timed-out call continues on the peer.
        """
        call_id = next(self._ids)
        name = method.name
        frame = self._encode(Kind.CALL, call_id, name, to_wire(request))
        response: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        is_sent = False
        try:
            with log_call("call", name, self.addr):
                async with asyncio.timeout(timeout_s):
                    await self._wait_writable()
                    self._pending_calls[call_id] = response
                    self._write(frame)
                    is_sent = True
                    sent_at = time.monotonic()
                    result = await response
                    self._round_trip.observe(sent_at)
        except TimeoutError as error:
            raise Unreachable(
                f"{self._peer_text()} did not respond to {name!r} within {timeout_s:g} s",
                maybe_arrived=is_sent,
            ) from error
        finally:
            self._pending_calls.pop(call_id, None)
        return method.decode_response(result)

    async def stream[Request, Response](
        self, method: StreamMethod[Request, Response], request: Request
    ) -> AsyncGenerator[Response]:
        """Calls a streaming method on the peer, and yields its items. The request is sent when iteration begins.

        Closing the iterator (`contextlib.aclosing`, or dropping it) closes the generator on the peer.
        """
        call_id = next(self._ids)
        name = method.name
        frame = self._encode(Kind.STREAM, call_id, name, to_wire(request))
        await self._wait_writable()
        inbound = self._inbound[call_id] = Inbound(self._new_window())
        self._write(frame)
        sent_at = time.monotonic()
        try:
            with log_call("stream", name, self.addr):
                while True:
                    item, credit = await inbound.next()
                    self._round_trip.observe(sent_at)
                    if credit:
                        self._write(encode(Kind.CREDIT, call_id, body=credit))
                    yield method.decode_response(item)
        except StreamEnded:
            return
        finally:
            inbound.window.close()
            if self._inbound.pop(call_id, None) and not inbound.ended:
                self._write(encode(Kind.CANCEL, call_id))

    async def tunnel[Request, Response](
        self,
        method: TunnelMethod[Request, Response],
        request: Request,
        timeout_s: float = 10.0,
    ) -> Tunnel:
        """Opens a two-way byte stream (tunnel), and waits for the peer to accept it. `tunnel.response` is not decoded.

        Raises Refused or RemoteError if the peer reports one, and Unreachable if no response arrives in time.
        """
        if len(self._own_tunnels) >= self._limits.max_calls:
            raise Refused(
                "busy",
                f"{self._limits.max_calls} tunnels are already open on the link to {self._peer_text()}",
            )
        call_id = next(self._ids)
        name = method.name
        frame = self._encode(Kind.TUNNEL, call_id, name, to_wire(request))
        tunnel = Tunnel(call_id, self._send, self._wait_writable, served=False, window=self._new_window())
        response: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        is_open = False
        try:
            with log_call("tunnel", name, self.addr):
                async with asyncio.timeout(timeout_s):
                    await self._wait_writable()
                    self._pending_calls[call_id] = response
                    self._own_tunnels[call_id] = tunnel
                    self._write(frame)
                    tunnel.grant_window()
                    tunnel.response = await response
                    is_open = True
                    return tunnel
        except TimeoutError as error:
            raise Unreachable(
                f"{self._peer_text()} did not respond to {name!r} within {timeout_s:g} s"
            ) from error
        finally:
            self._pending_calls.pop(call_id, None)
            if call_id in self._own_tunnels and not is_open:
                tunnel.close()

    # --- closing

    async def close(self) -> None:
        """Flushes unsent data for at most a second, notifies the peer, and closes the connection."""
        if not self.closed:
            with log_and_ignore(logger, "flushing a link", TimeoutError, Unreachable):
                async with asyncio.timeout(_CLOSE_FLUSH_S):
                    await self._wait_writable()
            self._wire.close(self.close_reason or "closed here")
            with log_and_ignore(logger, "closing a link", TimeoutError):
                async with asyncio.timeout(_CLOSE_FLUSH_S):
                    await self._closed.wait()
        self.abort()
        await let_sockets_close()

    def abort(self) -> None:
        """Closes the connection immediately, without flushing unsent data."""
        self._wire.abort()
        self.on_lost("closed here")

    def close_refused(self, error: Refused) -> None:
        """Sends `error` on every stream that the peer is reading, and then closes the connection immediately."""
        for call_id in self._outbound:
            self._write(encode(Kind.ERROR, call_id, body=encode_error(error)))
        self.close_reason = f"{error.code}: {error.sentence}"
        self._wire.close(error.code)
        self.on_lost(self.close_reason)

    async def wait_closed(self) -> None:
        await self._closed.wait()

    def on_lost(self, reason: str, *, broke: bool = False) -> None:
        """Handles the loss of the channel. Outgoing calls fail and streams end, but incoming calls run to completion."""
        if self.closed:
            return
        self.broken = broke
        self.close_reason = self.close_reason or reason
        logger.debug("connection to %s closed: %s", self._peer_text(), self.close_reason)
        self._closed.set()
        self._writable.set()
        for response in self._pending_calls.values():
            if not response.done():
                response.set_exception(self._closed_error(maybe_arrived=True))
        for inbound in self._inbound.values():
            inbound.end(self._closed_error(maybe_arrived=True))
        for outbound in self._outbound.values():
            outbound.task.cancel()
        for tunnel in (*self._own_tunnels.values(), *self._served_tunnels.values()):
            tunnel.link_lost(self._closed_error(maybe_arrived=True))
        for task in self._tunnel_tasks.values():
            task.cancel()
        self._own_tunnels.clear()
        self._served_tunnels.clear()
        callbacks = self._on_close
        self._on_close = []
        for callback in callbacks:
            try:
                callback()
            except Exception as error:
                self._report_handler_error("closing a connection", error)

    def cancel_served(self) -> None:
        """Cancels all running handlers, including those of calls. Use this when the process shuts down."""
        for task in self._tasks:
            task.cancel()

    # --- events of the channel

    def data_received(self, data: bytes) -> None:
        self.received_bytes += len(data)
        try:
            for frame in self._splitter.feed(data):
                if self.on_frame is None:
                    self._dispatch(decode(frame), LENGTH_BYTES + len(frame))
                else:
                    self.on_frame(frame)
                if self.closed:
                    return
        except BadFrame as error:
            self._disconnect(error.code, str(error))

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    # --- serving the peer

    def _dispatch(self, frame: Frame, size: int) -> None:
        """Routes a received frame. Frames for a call or stream that has already ended are ignored."""
        if frame.kind in (Kind.RESULT, Kind.ERROR):
            self.last_response_at = time.monotonic()
        match frame.kind:
            case Kind.CALL | Kind.STREAM | Kind.TUNNEL:
                self._start_serving(frame)
            case Kind.DATA | Kind.DATA_BACK | Kind.GRANT | Kind.GRANT_BACK | Kind.SHUT | Kind.SHUT_BACK:
                self._dispatch_tunnel(frame)
            case Kind.RESULT | Kind.ERROR if frame.id in self._pending_calls:
                self._complete_call(frame)
            case Kind.ITEM if frame.id in self._inbound:
                self._inbound[frame.id].put(frame.body, size + ITEM_COST_BYTES)
            case Kind.END if frame.id in self._inbound:
                self._inbound[frame.id].end(StreamEnded())
            case Kind.ERROR if frame.id in self._inbound:
                self._inbound[frame.id].end(decode_error(frame.body))
            case Kind.CREDIT if frame.id in self._outbound:
                if not isinstance(frame.body, int) or not 0 < frame.body <= GRANT_MAX_BYTES:
                    raise BadFrame("bad_frame", "credit that is not a number of bytes")
                self._outbound[frame.id].grant(frame.body)
            case Kind.CANCEL if frame.id in self._outbound:
                self._outbound[frame.id].task.cancel()

    def _complete_call(self, frame: Frame) -> None:
        response = self._pending_calls[frame.id]
        if response.done():
            return
        if frame.kind == Kind.ERROR:
            response.set_exception(decode_error(frame.body))
            return
        response.set_result(frame.body)
        if frame.id in self._own_tunnels:
            self._own_tunnels[frame.id].accepted = True

    def _dispatch_tunnel(self, frame: Frame) -> None:
        tunnels = (
            self._served_tunnels if frame.kind in (Kind.DATA, Kind.GRANT, Kind.SHUT) else self._own_tunnels
        )
        tunnel = tunnels.get(frame.id)
        match frame.kind:
            case Kind.DATA | Kind.DATA_BACK:
                if tunnel is None:
                    raise BadFrame("bad_frame", "data for an unknown tunnel")
                tunnel.data_received(frame.body)
            case Kind.GRANT | Kind.GRANT_BACK if tunnel is not None:
                tunnel.credit_received(frame.body)
            case Kind.SHUT | Kind.SHUT_BACK if tunnel is not None:
                del tunnels[frame.id]
                tunnel.shut_received(frame.body)
                if frame.kind == Kind.SHUT_BACK:
                    self.last_response_at = time.monotonic()
                    response = self._pending_calls.get(frame.id)
                    if response is not None and not response.done():
                        response.set_exception(decode_error(frame.body))
                elif not tunnel.accepted and frame.id in self._tunnel_tasks:
                    # The caller gave up before the handler accepted the tunnel.
                    self._tunnel_tasks[frame.id].cancel()

    def _start_serving(self, frame: Frame) -> None:
        if frame.id in self._serving or frame.id in self._served_tunnels:
            raise BadFrame("bad_frame", "an id that is in use")
        handler = self.methods.get(frame.method)
        if handler is None:
            self.counters["unknown_method"] += 1
            return self._refuse(frame, Refused("unknown_method", f"no method {frame.method!r} here"))
        if max(len(self._serving), len(self._served_tunnels)) >= self._limits.max_calls:
            self.counters["calls_full"] += 1
            return self._refuse(
                frame, Refused("busy", f"{self._limits.max_calls} calls are already open on this link")
            )
        if isinstance(handler, TunnelHandler) != (frame.kind == Kind.TUNNEL):
            kind = "a tunnel" if isinstance(handler, TunnelHandler) else "not a tunnel"
            return self._refuse(frame, Refused("wrong_kind", f"{frame.method!r} is {kind}"))
        self._serving.add(frame.id)
        if isinstance(handler, TunnelHandler):
            tunnel = Tunnel(frame.id, self._send, self._wait_writable, served=True, window=self._new_window())
            task = self._tunnel_tasks[frame.id] = asyncio.create_task(
                self._serve_tunnel(frame, handler, tunnel)
            )
            self._served_tunnels[frame.id] = tunnel
        elif frame.kind == Kind.CALL:
            task = asyncio.create_task(self._serve_call(frame, handler))
        else:
            outbound = Outbound(self._limits.stream_window_bytes)
            task = outbound.task = asyncio.create_task(self._serve_stream(frame, handler, outbound))
            self._outbound[frame.id] = outbound
        self._tasks.add(task)
        task.add_done_callback(lambda done: self._on_served(frame.id, done))

    def _on_served(self, call_id: int, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._serving.discard(call_id)
        self._outbound.pop(call_id, None)
        self._tunnel_tasks.pop(call_id, None)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._report_handler_error("serving a request", error)

    async def _serve_call(self, frame: Frame, handler: _CallOrStreamHandler) -> None:
        try:
            with log_call("served call", frame.method, self.addr):
                served = handler(self, frame.body)
                if not isinstance(served, Awaitable):
                    raise Refused("wrong_kind", f"{frame.method!r} is a stream")
                encoded = self._encode(Kind.RESULT, frame.id, "", await served)
        except Exception as error:
            encoded = self._encode_error(frame, error)
        with log_and_ignore(logger, "sending a response", Unreachable):
            await self._wait_writable()
            self._write(encoded)

    async def _serve_stream(self, frame: Frame, handler: _CallOrStreamHandler, outbound: Outbound) -> None:
        items: Any = None
        bytes_since_yield = 0
        try:
            with log_call("served stream", frame.method, self.addr):
                items = handler(self, frame.body)
                if not isinstance(items, AsyncIterator):
                    if hasattr(items, "close"):
                        items.close()  # Avoids the warning about a coroutine that was never awaited.
                    items = None
                    raise Refused("wrong_kind", f"{frame.method!r} is a call, not a stream")
                async for item in items:
                    encoded = self._encode(Kind.ITEM, frame.id, "", item)
                    cost = len(encoded) + ITEM_COST_BYTES
                    await outbound.spend(cost)
                    bytes_since_yield += cost
                    if bytes_since_yield > _YIELD_AFTER_BYTES:
                        bytes_since_yield = 0
                        await asyncio.sleep(0)
                    await self._wait_writable()
                    self._write(encoded)
                encoded = encode(Kind.END, frame.id)
        except Exception as error:
            encoded = self._encode_error(frame, error)
        finally:
            if hasattr(items, "aclose"):
                with log_and_continue(logger, f"method {frame.method}"):
                    await items.aclose()
        with log_and_ignore(logger, "sending a response", Unreachable):
            await self._wait_writable()
            self._write(encoded)

    async def _serve_tunnel(self, frame: Frame, handler: TunnelHandler[Link, Tunnel], tunnel: Tunnel) -> None:
        error_body: dict[str, str | bool] | None = None
        try:
            with log_call("served tunnel", frame.method, self.addr):
                await handler.serve(self, frame.body, tunnel)
        except Exception as error:
            self._count_failure(frame, error)
            error_body = encode_error(error)
        finally:
            tunnel.shut(error_body)

    def _encode_error(self, frame: Frame, error: Exception) -> bytearray:
        self._count_failure(frame, error)
        return encode(Kind.ERROR, frame.id, body=encode_error(error))

    def _count_failure(self, frame: Frame, error: Exception) -> None:
        if not isinstance(error, Refused | Unreachable):
            self._report_handler_error(f"method {frame.method}", error)

    def _refuse(self, frame: Frame, error: Refused) -> None:
        logger.debug("refused %.64s from %s: %s", frame.method, self._peer_text(), error.code)
        kind = Kind.SHUT_BACK if frame.kind == Kind.TUNNEL else Kind.ERROR
        self._write(encode(kind, frame.id, body=encode_error(error)))

    def _report_handler_error(self, activity: str, error: BaseException) -> None:
        self.counters["handler_error"] += 1
        log_error(logger, activity, error)

    # --- bytes

    def _new_window(self) -> Window:
        return Window(self._limits.stream_window_bytes, self._round_trip)

    def _encode(self, kind: Kind, call_id: int, method: str, body: object) -> bytearray:
        try:
            encoded = encode(kind, call_id, method, body)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            if kind in (Kind.RESULT, Kind.ITEM):
                log_error(logger, "encoding a response", error)
            raise LocalError(f"not a plain value to send: {error}") from error
        if len(encoded) - LENGTH_BYTES > self._limits.max_frame_bytes:
            raise LocalError(
                f"{len(encoded)} bytes to send; one frame holds {self._limits.max_frame_bytes}: send it in pieces"
            )
        return encoded

    def forward(self, frame: bytes) -> None:
        self._write(len(frame).to_bytes(LENGTH_BYTES, "big") + frame)

    def _send(self, kind: Kind, call_id: int, body: object) -> None:
        self._write(encode(kind, call_id, body=body))

    def _write(self, frame: bytes | bytearray) -> None:
        if self.closed:
            return
        self._wire.write(frame)
        if self._wire.unsent() > self._limits.max_unsent_bytes:
            self._disconnect("overrun", "the other side is not reading its responses")

    async def _wait_writable(self) -> None:
        while not self._writable.is_set():
            await self._writable.wait()
        if self.closed:
            raise self._closed_error(maybe_arrived=False)

    def _disconnect(self, code: str, reason: str) -> None:
        self.counters[code] += 1
        self.close_reason = reason
        self._wire.close(code)
        self.on_lost(reason)

    def _closed_error(self, *, maybe_arrived: bool) -> LinkClosed:
        return LinkClosed(
            f"the link to {self._peer_text()} is closed ({self.close_reason})", maybe_arrived=maybe_arrived
        )

    def _peer_text(self) -> str:
        """Returns the peer's address as text, for error messages."""
        return addr_text(self.addr) if self.dialled else f"the client at {addr_text(self.addr)}"
