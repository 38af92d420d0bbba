"""One HTTP request of a probe, and its answer. Nothing of the body is kept."""

from __future__ import annotations

import contextlib
import re
import zlib
from functools import cached_property
from http import HTTPStatus

import h11

from agent.core.ops.endpoint import Endpoint
from agent.mesh.network.probe.connection import Connection
from agent.mesh.network.probe.failure import ProbeFailed
from agent.mesh.network.probe.visit import Request

BODY_MAX = 2**20
HEAD_MAX = 100 * 1024
"""Bytes before the body, those of answers with a status of 1xx included. curl allows as much for one header."""
META_MAX = 4096
"""Bytes of a body within which it may name its character set."""
NO_HTTP = "the response is not HTTP"
_HEAD_END = re.compile(rb"\n\r?\n")
_NEEDED_HEADER = re.compile(
    rb"(?im)^(?:location:|content-length:|transfer-encoding:(?=[ \t]*chunked\s*$))[^\n]*\n"
)
"""The headers that h11 gets. It refuses an answer for any odd header, and curl and browsers don't."""
_SET_COOKIE = re.compile(rb"(?im)^set-cookie:([^\n]*)")
_ZIPPED = re.compile(rb"(?im)^content-encoding:[ \t]*(?:(?:x-)?gzip|deflate)\s*$")
_UNREADABLE = re.compile(rb"(?im)^content-encoding:[ \t]*(br|zstd)\s*$")
_CHARSETS = rb"""["']?(iso-8859-\d\d?|latin-?1|windows-125\d|koi8-[ru]|shift_jis|euc-jp|euc-kr|gbk|gb2312|gb18030|big5)\b"""
_CHARSET = re.compile(rb"(?im)^content-type:[^\n]*?charset=" + _CHARSETS)
_META_CHARSET = re.compile(rb"(?i)<(?:meta|\?xml)\s[^<>]{0,200}?(?:charset|encoding)=" + _CHARSETS)


class Exchange:
    """Sends a request, and reads as much of the answer as the caller asks for. Its methods raise ProbeFailed."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._parser = h11.Connection(h11.CLIENT)
        self._unread = b""
        self._head = b""
        self._received = 0

    async def ask(self, endpoint: Endpoint, request: Request) -> tuple[int, bytes | None]:
        """Returns the status of the final answer, and its `Location`."""
        encoded = self._encoded(endpoint, request)
        try:
            await self._connection.send(encoded)
        except OSError:
            pass  # a server may answer and close before it has read the request
        while True:
            head = self._head = await self._next_head()
            status_line = head[: head.index(b"\n") + 1]
            self._parser.receive_data(b"".join([status_line, *_NEEDED_HEADER.findall(head), b"\r\n"]))
            try:
                event = self._parser.next_event()
            except h11.RemoteProtocolError as error:
                raise ProbeFailed("http", NO_HTTP) from error
            if isinstance(event, h11.Response):
                return event.status_code, dict(event.headers).get(b"location")

    def cookies(self) -> list[bytes]:
        """Returns the values of the answer's `Set-Cookie` headers."""
        return _SET_COOKIE.findall(self._head)

    async def fault_in_body(self, contains: str, absent: str) -> str:
        """Returns why the first MiB of the body is bad; empty if it is good. Reads no more than that takes."""
        if not contains and not absent:
            return ""
        if packing := _UNREADABLE.search(self._head):
            return f"compressed with {packing[1].decode().lower()}, which a check can't read"
        named = _CHARSET.search(self._head)
        size, tail, is_missing = 0, b"", bool(contains)
        while data := await self._next_data(BODY_MAX - size):
            # the start stays until it may have named a character set; no character has more than 4 bytes
            tail = (tail if size < META_MAX else tail[-4 * max(len(contains), len(absent)) :]) + data
            named = named or (_META_CHARSET.search(tail) if size < META_MAX else None)
            size += len(data)
            if absent and _has_text(tail, absent, named):
                return "with the text that must be absent"
            is_missing = is_missing and not _has_text(tail, contains, named)
            if not is_missing and not absent:
                break
        if not is_missing:
            return ""
        if size >= BODY_MAX or self._received >= BODY_MAX + HEAD_MAX:
            return "without the expected text in its first MiB; no more is read"
        hint = "; the page may use a different encoding, so try ASCII text"
        return "without the expected text" + hint * (not contains.isascii())

    async def _next_data(self, left: int) -> bytes:
        """Returns up to so many further bytes of the body; none at its end. Some servers compress unasked."""
        while left > 0:
            try:
                event = self._parser.next_event()
                if isinstance(event, h11.Data):
                    data = self._unzip.decompress(event.data, left) if self._unzip else event.data
                    if data:
                        return bytes(data[:left])
                    continue
            except (h11.RemoteProtocolError, zlib.error) as error:
                raise ProbeFailed("http", "the response is truncated or malformed") from error
            if event is not h11.NEED_DATA or self._received >= BODY_MAX + HEAD_MAX:
                break
            unread, self._unread = self._unread, b""
            self._parser.receive_data(unread or await self._receive())
        return b""

    @cached_property
    def _unzip(self) -> zlib._Decompress | None:
        return zlib.decompressobj(32 + zlib.MAX_WBITS) if _ZIPPED.search(self._head) else None

    def _encoded(self, endpoint: Endpoint, request: Request) -> bytes:
        own = {
            "Host": endpoint.host_header,
            "User-Agent": "quarterdeck",
            "Accept": "*/*",
            "Connection": "close",
        }
        if request.body or request.method in ("POST", "PUT"):
            own["Content-Length"] = str(len(request.body))
        given = (*((name, value.encode()) for name, value in own.items()), *request.headers)
        lines = {name.lower(): (name.encode(), value.strip()) for name, value in given}
        try:
            head = h11.Request(method=request.method, target=endpoint.path, headers=list(lines.values()))
            return self._parser.send(head) + self._parser.send(h11.Data(data=request.body))
        except h11.LocalProtocolError:
            raise ProbeFailed("unable", "a header can't be sent; it has to be one line") from None

    async def _next_head(self) -> bytes:
        """Returns the status line and the headers of the next answer."""
        searched = 0
        while not (end := _HEAD_END.search(self._unread, searched)):
            if not b"HTTP/".startswith(self._unread[:5]):
                raise ProbeFailed("http", NO_HTTP)
            if self._received > HEAD_MAX:
                raise ProbeFailed("http", f"the response headers are longer than {HEAD_MAX // 1024} KiB")
            searched = max(0, len(self._unread) - 2)
            more = await self._receive()
            if not more and not self._unread.endswith(b"\n"):
                raise ProbeFailed(
                    "http", NO_HTTP if self._unread else "closed the connection without a response"
                )
            self._unread += more or b"\r\n"  # small scripts leave out the empty line, and curl accepts that
        head, self._unread = self._unread[: end.end()], self._unread[end.end() :]
        if not head.startswith(b"HTTP/"):
            raise ProbeFailed("http", NO_HTTP)
        return head

    async def _receive(self) -> bytes:
        try:
            data = await self._connection.receive()
        except OSError as error:
            # With TLS 1.3 a server that wants a client's certificate says so only after the handshake.
            if "ALERT" in (reason := str(getattr(error, "reason", ""))):
                raise ProbeFailed("tls", reason.replace("_", " ").lower()) from error
            return b""
        self._received += len(data)
        return data


def _has_text(data: bytes, text: str, charset: re.Match[bytes] | None) -> bool:
    """Returns True if the data has this text in UTF-8, or in the character set that the answer names."""
    with contextlib.suppress(LookupError, UnicodeError):
        if charset and text.encode(charset[1].decode()) in data:
            return True
    return text.encode() in data


def status_text(status: int) -> str:
    """Returns a status with its standard phrase: that of the answer could say anything."""
    try:
        return f"{status} {HTTPStatus(status).phrase}"
    except ValueError:
        return str(status)
