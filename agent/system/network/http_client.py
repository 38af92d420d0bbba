"""The HTTP/1.1 client of probes, webhooks and the Docker API. The caller owns the connection and the timeouts.

Small devices and home-made scripts send heads that curl accepts and h11 rejects. So the head of a response is read
here, and h11 only encodes the request and decodes the body.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from http import HTTPStatus

import h11

HEAD_MAX_BYTES = 100 * 1024
"""Maximum bytes before the body, including 1xx responses. curl has the same limit for a single header."""
_STATUS_LINE = re.compile(rb"\s*HTTP/\S*\s+([1-9]\d\d)(?!\S)")


class InvalidRequest(ValueError):
    """Raised if a request's path or header isn't valid HTTP. The message omits the value, which may be secret."""


class BadResponse(ValueError):
    """Base class of the errors in a response."""


class NotHttp(BadResponse):
    """Raised if a response's status line or headers are malformed."""


class HeadTooLong(NotHttp):
    """Raised if a response's status line and headers exceed the size limit."""


class Truncated(BadResponse):
    """Raised if a response ends early, or if the end of its body can't be determined."""


class NoResponse(Truncated):
    """Raised if the server closes the connection before its response begins."""


class HttpExchange:
    """One HTTP request and its response. Call the methods in the order of definition; you can stop after any of them.

    `receive` returns the next bytes from the connection, or empty bytes at its end.
    """

    def __init__(self, receive: Callable[[], Awaitable[bytes]], head_max_bytes: int = HEAD_MAX_BYTES) -> None:
        self._receive = receive
        self._head_bytes_left = head_max_bytes
        self._parser = h11.Connection(h11.CLIENT)
        self._unread = bytearray()
        self._status = 0
        self._ends_within_line = False
        self._headers: dict[str, list[bytes]] = {}

    def encode_request(
        self, method: str, target: str, headers: Sequence[tuple[str, bytes]], body: bytes = b""
    ) -> bytes:
        """Returns the bytes to send. `headers` must have `Host`, and `Content-Length` if there is a body."""
        try:
            encoded = [(name.encode(), value) for name, value in headers]
            head = h11.Request(method=method, target=target.encode(), headers=encoded)
            return self._parser.send(head) + self._parser.send(h11.Data(data=body))
        except h11.LocalProtocolError:
            raise InvalidRequest from None

    async def read_status(self) -> int:
        """Returns the status as soon as its line has arrived. Skips interim (1xx) responses."""
        while True:
            line = await self._read_line(start=b"HTTP/")
            if not line:
                raise NoResponse
            found = _STATUS_LINE.match(line)
            if found is None:
                raise Truncated if self._ends_within_line else NotHttp
            self._status = int(found[1])
            if self._status == HTTPStatus.SWITCHING_PROTOCOLS:
                raise NotHttp
            if self._status >= HTTPStatus.OK:
                return self._status
            while (await self._read_line()).strip():
                pass

    async def read_headers(self, *, needs_empty_line: bool = False) -> None:
        """Reads the headers. Unless `needs_empty_line` is set, a disconnect may end them, as happens with small scripts."""
        while (line := await self._read_line()).rstrip(b"\r\n"):
            name, _, value = line.partition(b":")
            self._headers.setdefault(name.decode("latin-1").lower(), []).append(value.strip())
        if self._ends_within_line or (needs_empty_line and not line):
            raise Truncated

        framing = [b"Content-Length: %b\r\n" % length for length in self.headers("content-length")]
        if self.header("transfer-encoding").lower() == b"chunked":
            framing.append(b"Transfer-Encoding: chunked\r\n")
        self._parser.receive_data(
            b"HTTP/1.1 %d\r\n%b\r\n%b" % (self._status, b"".join(framing), bytes(self._unread))
        )
        try:
            self._parser.next_event()
        except h11.RemoteProtocolError:
            raise NotHttp from None

    def headers(self, name: str) -> list[bytes]:
        """Returns all values of the response header with this lowercase name."""
        return self._headers.get(name, [])

    def header(self, name: str) -> bytes:
        """Returns the last value of the response header with this lowercase name, or empty bytes."""
        values = self.headers(name)
        return values[-1] if values else b""

    async def read_body(self) -> AsyncIterator[bytes]:
        """Yields the parts of the body as they arrive."""
        while True:
            try:
                event = self._parser.next_event()
            except h11.RemoteProtocolError:
                raise Truncated from None
            if event is h11.NEED_DATA:
                self._parser.receive_data(await self._receive())
            elif isinstance(event, h11.Data):
                yield bytes(event.data)
            else:
                return

    async def _read_line(self, start: bytes = b"") -> bytes:
        """Returns the next status or header line with its line break, or the remaining bytes if the connection ends.

        Raises NotHttp as soon as a partial line can't begin with `start`, since other protocols may send no line break.
        """
        searched = 0
        while not (end := self._unread.find(b"\n", searched) + 1):
            if not start.startswith(self._unread[: len(start)].lstrip()):
                raise NotHttp
            if self._head_bytes_left < 0:
                raise HeadTooLong
            searched = len(self._unread)
            data = await self._receive()
            if not data:
                self._ends_within_line |= searched > 0
                end = searched
                break
            self._head_bytes_left -= len(data)
            self._unread += data
        line = bytes(self._unread[:end])
        del self._unread[:end]
        return line
