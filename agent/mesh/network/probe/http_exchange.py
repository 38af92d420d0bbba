"""The HTTP/1.1 client of probes. Response bodies are searched as they arrive, and never stored."""

from __future__ import annotations

import contextlib
import logging
import re
import zlib
from functools import cached_property
from http import HTTPStatus

import h11

from agent.core.ops.endpoint import Endpoint
from agent.mesh.network.probe.connection import Connection
from agent.mesh.network.probe.failure import ProbeFailed
from agent.mesh.network.probe.redirect_session import Request

logger = logging.getLogger(__name__)

BODY_MAX = 2**20
HEAD_MAX = 100 * 1024
"""Maximum bytes before the body, including 1xx responses. curl has the same limit for a single header."""
META_MAX = 4096
"""Number of bytes at the start of a body that are searched for a character set declaration."""
CHARACTER_MAX_BYTES = 4
NO_HTTP = "the response is not HTTP"
_HEAD_END = re.compile(rb"\n\r?\n")
_NEEDED_HEADER = re.compile(
    rb"(?im)^(?:location:|content-length:|transfer-encoding:(?=[ \t]*chunked\s*$))[^\n]*\n"
)
"""Matches the only headers passed to h11, which rejects malformed headers that curl and browsers accept."""
_SET_COOKIE = re.compile(rb"(?im)^set-cookie:([^\n]*)")
_ZIPPED = re.compile(rb"(?im)^content-encoding:[ \t]*(?:(?:x-)?gzip|deflate)\s*$")
_UNSUPPORTED_COMPRESSION = re.compile(rb"(?im)^content-encoding:[ \t]*(br|zstd)\s*$")
_CHARSETS = rb"""["']?(iso-8859-\d\d?|latin-?1|windows-125\d|koi8-[ru]|shift_jis|euc-jp|euc-kr|gbk|gb2312|gb18030|big5)\b"""
_CHARSET = re.compile(rb"(?im)^content-type:[^\n]*?charset=" + _CHARSETS)
_META_CHARSET = re.compile(rb"(?i)<(?:meta|\?xml)\s[^<>]{0,200}?(?:charset|encoding)=" + _CHARSETS)


class Exchange:
    """One HTTP request and its response, which is read only as far as needed. The methods raise ProbeFailed."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._parser = h11.Connection(h11.CLIENT)
        self._unread = b""
        self._head = b""
        self._received_bytes = 0

    async def send_request(self, endpoint: Endpoint, request: Request) -> tuple[int, bytes | None]:
        """Sends the request, and returns the response's (status, `Location` header). Skips 1xx responses."""
        encoded = self._encode_request(endpoint, request)
        try:
            await self._connection.send(encoded)
        except OSError as error:
            # A server may respond and close before it has read the request.
            logger.debug("sending the request failed: %s; reading the response anyway", type(error).__name__)
        while True:
            head = self._head = await self._read_head()
            status_line = head[: head.index(b"\n") + 1]
            self._parser.receive_data(b"".join([status_line, *_NEEDED_HEADER.findall(head), b"\r\n"]))
            try:
                event = self._parser.next_event()
            except h11.RemoteProtocolError as error:
                raise ProbeFailed("http", NO_HTTP) from error
            if isinstance(event, h11.Response):
                return event.status_code, dict(event.headers).get(b"location")

    def cookies(self) -> list[bytes]:
        """Returns the values of the response's `Set-Cookie` headers."""
        return _SET_COOKIE.findall(self._head)

    async def find_body_problem(self, contains: str, absent: str) -> str:
        """Returns an error message if the body's first MiB lacks `contains` or has `absent`; otherwise an empty string."""
        if not contains and not absent:
            return ""
        compression = _UNSUPPORTED_COMPRESSION.search(self._head)
        if compression:
            return f"compressed with {compression[1].decode().lower()}, which a check can't read"
        return await self._search_body(contains, absent)

    async def _search_body(self, contains: str, absent: str) -> str:
        charset = _CHARSET.search(self._head)
        overlap_bytes = CHARACTER_MAX_BYTES * max(len(contains), len(absent))
        size = 0
        window = b""
        is_missing = bool(contains)
        while data := await self._read_body(BODY_MAX - size):
            if size < META_MAX:
                # Keep the whole start, which is searched again once the page declares its character set.
                window += data
                charset = charset or _META_CHARSET.search(window)
            else:
                window = window[-overlap_bytes:] + data  # The text may span two chunks.
            size += len(data)

            if absent and _has_text(window, absent, charset):
                return "with the text that must be absent"
            is_missing = is_missing and not _has_text(window, contains, charset)
            if not is_missing and not absent:
                break
        return self._missing_text_message(contains, size) if is_missing else ""

    def _missing_text_message(self, contains: str, body_bytes: int) -> str:
        if body_bytes >= BODY_MAX or self._received_bytes >= BODY_MAX + HEAD_MAX:
            return "without the expected text in its first MiB; no more is read"
        if contains.isascii():
            return "without the expected text"
        return "without the expected text; the page may use a different encoding, so try ASCII text"

    async def _read_body(self, limit: int) -> bytes:
        """Returns up to `limit` more bytes of the response body, or empty bytes at its end.

        Decompresses the body, because some servers compress even without `Accept-Encoding`.
        """
        while limit > 0:
            try:
                event = self._parser.next_event()
                if isinstance(event, h11.Data):
                    data = (
                        self._decompressor.decompress(event.data, limit) if self._decompressor else event.data
                    )
                    if data:
                        return bytes(data[:limit])
                    continue
            except (h11.RemoteProtocolError, zlib.error) as error:
                raise ProbeFailed("http", "the response is truncated or malformed") from error
            if event is not h11.NEED_DATA or self._received_bytes >= BODY_MAX + HEAD_MAX:
                break
            unread = self._unread
            self._unread = b""
            self._parser.receive_data(unread or await self._receive())
        return b""

    @cached_property
    def _decompressor(self) -> zlib._Decompress | None:
        return zlib.decompressobj(32 + zlib.MAX_WBITS) if _ZIPPED.search(self._head) else None

    def _encode_request(self, endpoint: Endpoint, request: Request) -> bytes:
        defaults = {
            "Host": endpoint.host_header,
            "User-Agent": "quarterdeck",
            "Accept": "*/*",
            "Connection": "close",
        }
        if request.body or request.method in ("POST", "PUT"):
            defaults["Content-Length"] = str(len(request.body))
        headers = [(name, value.encode()) for name, value in defaults.items()] + request.headers
        # A later header replaces an earlier one with the same name.
        lines = {name.lower(): (name.encode(), value.strip()) for name, value in headers}
        try:
            head = h11.Request(method=request.method, target=endpoint.path, headers=list(lines.values()))
            return self._parser.send(head) + self._parser.send(h11.Data(data=request.body))
        except h11.LocalProtocolError:
            raise ProbeFailed("unable", "a header can't be sent; it has to be one line") from None

    async def _read_head(self) -> bytes:
        """Returns the status line and headers of the next response."""
        searched = 0
        while not (end := _HEAD_END.search(self._unread, searched)):
            if not b"HTTP/".startswith(self._unread[:5]):
                raise ProbeFailed("http", NO_HTTP)
            if self._received_bytes > HEAD_MAX:
                raise ProbeFailed("http", f"the response headers are longer than {HEAD_MAX // 1024} KiB")
            searched = max(0, len(self._unread) - 2)
            chunk = await self._receive()
            if not chunk and not self._unread.endswith(b"\n"):
                raise ProbeFailed(
                    "http", NO_HTTP if self._unread else "closed the connection without a response"
                )
            self._unread += chunk or b"\r\n"  # small scripts leave out the empty line, and curl accepts that
        head = self._unread[: end.end()]
        self._unread = self._unread[end.end() :]
        if not head.startswith(b"HTTP/"):
            raise ProbeFailed("http", NO_HTTP)
        return head

    async def _receive(self) -> bytes:
        try:
            data = await self._connection.receive()
        except OSError as error:
            # With TLS 1.3 the alert about a missing client certificate arrives after the handshake.
            reason = str(getattr(error, "reason", ""))
            if "ALERT" in reason:
                raise ProbeFailed("tls", reason.replace("_", " ").lower()) from error
            logger.debug("treating %s as the end of the response", type(error).__name__)
            return b""
        self._received_bytes += len(data)
        return data


def _has_text(data: bytes, text: str, charset: re.Match[bytes] | None) -> bool:
    """Returns True if `data` contains `text` in UTF-8 or in the response's declared character set."""
    with contextlib.suppress(LookupError, UnicodeError):
        if charset and text.encode(charset[1].decode()) in data:
            return True
    return text.encode() in data


def status_text(status: int) -> str:
    """Returns a status code with its standard reason phrase. The server's own phrase is untrusted text."""
    try:
        return f"{status} {HTTPStatus(status).phrase}"
    except ValueError:
        return str(status)
