"""Tunnels: byte streams in both directions inside a link, besides its calls and streams.

Each side may only send the bytes that the other has granted. So a side that doesn't read costs the other one window of
memory, and delays nothing else. Closing either end closes both; bytes sent before the close can still be read. `splice`
connects two such streams, or a tunnel and a socket.
"""

import asyncio
import logging
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Protocol

from discovery.error_log import log_gathered_errors
from discovery.errors import LocalError, QuarterdeckError, Unreachable
from discovery.links.flow import Window
from discovery.links.frames import BadFrame, Kind, decode_error, encode_error

logger = logging.getLogger(__name__)

PIECE_BYTES = 32 * 2**10
"""Maximum number of bytes in one frame, so that a call on the same link waits for no more than this."""
GRANT_MAX_BYTES = 2**32
PACE_SLACK_S = 0.05
"""Time by which a rate-limited direction may run ahead before it waits; shorter sleeps would cost more than they
smooth."""

type Send = Callable[[Kind, int, object], None]
"""`(kind, id, body)`: writes one frame of the link."""


class Stream(Protocol):
    """A byte stream in both directions.

    `read` returns b"" at the end; both methods raise QuarterdeckError or OSError after a failure.
    """

    async def read(self) -> bytes: ...
    async def write(self, data: bytes) -> None: ...
    def close(self) -> None: ...


class Tunnel:
    """One end of a tunnel. At most one task reads, and at most one writes, at a time."""

    def __init__(
        self, call: int, send: Send, ready: Callable[[], Awaitable[None]], *, served: bool, window: Window
    ) -> None:
        self.served = served
        """True if the peer opened this tunnel."""
        self.accepted = False
        self.response: object = None
        """The value with which the peer accepted the tunnel."""
        self._id = call
        self._send = send
        self._ready = ready
        self._window = window
        self._data_kind = Kind.DATA_BACK if served else Kind.DATA
        self._grant_kind = Kind.GRANT_BACK if served else Kind.GRANT
        self._shut_kind = Kind.SHUT_BACK if served else Kind.SHUT
        self._unread = bytearray()
        self._credit = 0
        self._closed = self._shut_sent = self._discard = False
        self._error: QuarterdeckError | None = None
        self._arrival = asyncio.Event()
        self._granted = asyncio.Event()

    def __repr__(self) -> str:
        return f"<Tunnel {self._id}{' served' if self.served else ''}{' closed' if self.closed else ''}>"

    @property
    def closed(self) -> bool:
        """True if nothing more can be sent. Received bytes can still be read, unless this side closed the tunnel."""
        return self._closed

    @property
    def unread(self) -> int:
        """The number of received bytes that haven't been read yet. The flow-control window limits it."""
        return len(self._unread)

    def accept(self, response: object = None) -> None:
        """Accepts a requested tunnel, and sends the plain value `response` to the peer. Only the server calls this."""
        if not self.served:
            raise LocalError("a tunnel that was asked for here is accepted by the other side")
        if not self.accepted and not self._closed:
            self.accepted = True
            self._send(Kind.RESULT, self._id, response)
            self.grant_window()

    async def read(self) -> bytes:
        """Waits for data from the peer and returns it. Returns b"" at the end of the stream.

        Raises Unreachable if the link was lost, or the error that the peer sent.
        """
        while not self._unread:
            if self._discard or (self._closed and self._error is None):
                return b""
            if self._error is not None:
                raise self._error
            self._arrival.clear()
            await self._arrival.wait()
        data = bytes(self._unread)
        self._unread.clear()
        if not self._closed and (credit := self._window.consume(len(data))):
            self._send(self._grant_kind, self._id, credit)
        return data

    async def write(self, data: bytes) -> None:
        """Sends all bytes, as fast as the peer accepts them. Raises Unreachable once either side has closed."""
        rest = memoryview(data)
        while rest:
            while self._credit <= 0 and not self._closed:
                self._granted.clear()
                await self._granted.wait()
            await self._ready()
            if self._closed:
                raise self._error or Unreachable("the tunnel is closed", maybe_arrived=True)
            size = min(self._credit, PIECE_BYTES)
            piece = rest[:size]
            rest = rest[size:]
            self._credit -= len(piece)
            self._send(self._data_kind, self._id, piece)

    def close(self) -> None:
        """Closes the tunnel for both sides. Written bytes are still delivered; unread ones are dropped."""
        self._discard = True
        self._unread.clear()
        self.shut(None)

    def fail(self, error: QuarterdeckError) -> None:
        """Closes the tunnel for both sides, and sends the error to the peer."""
        self.shut(encode_error(error))

    # --- for the link

    def grant_window(self) -> None:
        """Grants the peer its initial flow-control credit."""
        self._send(self._grant_kind, self._id, self._window.size)

    def shut(self, error: dict[str, str | bool] | None) -> None:
        """Closes the tunnel, and sends the SHUT frame with the optional error unless that frame was already sent."""
        self._closed = True
        self._window.close()
        if not self._shut_sent:
            self._shut_sent = True
            self._send(self._shut_kind, self._id, error)
        self._arrival.set()
        self._granted.set()

    def data_received(self, data: object) -> None:
        """Buffers bytes from the peer for `read`.

        Raises BadFrame if `data` is invalid, arrives before the tunnel is accepted, or exceeds the flow-control window.
        """
        if not isinstance(data, bytes) or not data:
            raise BadFrame("bad_frame", "data of a tunnel that are not bytes")
        if not (self.accepted or self._shut_sent):
            raise BadFrame("bad_frame", "data for a tunnel that is not open yet")
        self._window.outstanding_bytes += len(data)
        if self._window.outstanding_bytes > self._window.size:
            raise BadFrame("overrun", "a tunnel sent beyond its window")
        if not self._discard:
            self._unread += data
            self._arrival.set()

    def credit_received(self, credit: object) -> None:
        """Handles a flow-control message, in which the peer allows this side to send `credit` more bytes."""
        if not isinstance(credit, int) or not 0 < credit <= GRANT_MAX_BYTES - self._credit:
            raise BadFrame("bad_frame", "a grant that is not a number of bytes")
        self._credit += credit
        self._granted.set()

    def shut_received(self, error: object) -> None:
        """Closes this end of the tunnel after the peer has closed its end, which frees the tunnel's id.

        `error` is the peer's encoded error, or None for a normal close.
        """
        if not self._closed:
            self._error = decode_error(error) if error is not None else None
        self.shut(None)

    def link_lost(self, error: Unreachable) -> None:
        """Closes the tunnel because the link is lost."""
        if not self._closed:
            self._error = error
            self._shut_sent = True
            self.shut(None)


class SocketStream:
    """A connected stream socket as a `Stream`, which owns and closes the socket."""

    def __init__(self, sock: socket.socket, first: bytes = b"") -> None:
        sock.setblocking(False)
        self._sock = sock
        self._first = first
        self._loop = asyncio.get_running_loop()

    async def read(self) -> bytes:
        if self._first:
            first = self._first
            self._first = b""
            return first
        return await self._loop.sock_recv(self._sock, 2 * PIECE_BYTES)

    async def write(self, data: bytes) -> None:
        await self._loop.sock_sendall(self._sock, data)

    def close(self) -> None:
        self._sock.close()


class IdleTimeout(QuarterdeckError):
    """Raised by `splice` if neither stream has sent data within the idle timeout."""


async def splice(
    one: Stream,
    other: Stream,
    *,
    idle_s: float | None = None,
    bytes_per_s: float | None = None,
    failed: Callable[[QuarterdeckError], None] = lambda error: None,
) -> None:
    """Copies bytes in both directions between two streams until one ends, and then closes both.

    If a stream raises QuarterdeckError, as for a lost connection, `failed` is called before the streams are closed.
    `bytes_per_s` limits the rate of each direction. Raises IdleTimeout if neither stream sends data for `idle_s`.
    """
    loop = asyncio.get_running_loop()
    idle_timeout = asyncio.timeout(idle_s)

    async def copy(source: Stream, sink: Stream) -> None:
        due = time.monotonic()
        try:
            while data := await source.read():
                # Data can arrive just after the timeout, which then can't be rescheduled.
                if idle_s is not None and not idle_timeout.expired():
                    idle_timeout.reschedule(loop.time() + idle_s)
                await sink.write(data)
                if bytes_per_s is not None:
                    due = max(due, time.monotonic()) + len(data) / bytes_per_s
                    ahead_s = due - time.monotonic()
                    if ahead_s > PACE_SLACK_S:
                        await asyncio.sleep(ahead_s)
        except OSError as error:
            logger.debug("copying tunnel data failed: %s", type(error).__name__)
        except QuarterdeckError as error:
            failed(error)

    tasks = [loop.create_task(copy(one, other)), loop.create_task(copy(other, one))]
    try:
        async with idle_timeout:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    except TimeoutError as error:
        raise IdleTimeout(f"nothing was sent for {idle_s:g} s") from error
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        log_gathered_errors(logger, "copying tunnel data", results)
        one.close()
        other.close()
