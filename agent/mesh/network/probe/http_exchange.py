"""Sends a probe's HTTP request, and examines the response. Bodies are searched as they arrive, and never stored."""

import contextlib
import logging
import re
import zlib
from collections.abc import AsyncIterator
from http import HTTPStatus

from agent.mesh.network.probe.connection import Connection
from agent.mesh.network.probe.failure import ProbeFailed
from agent.mesh.network.probe.redirect_session import Request
from agent.protocol.ops.endpoint import Endpoint
from agent.system.network.http_client import (
    HEAD_MAX_BYTES,
    BadResponse,
    HeadTooLong,
    HttpExchange,
    InvalidRequest,
    NoResponse,
)

logger = logging.getLogger(__name__)

BODY_MAX = 2**20
RECEIVED_MAX = BODY_MAX + HEAD_MAX_BYTES
"""Limit on the bytes from the connection. Chunks and compression can make them far more than the body."""
META_MAX = 4096
"""Number of bytes at the start of a body that are searched for a character set declaration."""
CHARACTER_MAX_BYTES = 4
_ZLIB_ENCODINGS = (b"gzip", b"x-gzip", b"deflate")
_UNSUPPORTED_ENCODINGS = (b"br", b"zstd")
_CHARSETS = rb"""["']?(iso-8859-\d\d?|latin-?1|windows-125\d|koi8-[ru]|shift_jis|euc-jp|euc-kr|gbk|gb2312|gb18030|big5)\b"""
_CHARSET = re.compile(rb"(?i)charset=" + _CHARSETS)
_META_CHARSET = re.compile(rb"(?i)<(?:meta|\?xml)\s[^<>]{0,200}?(?:charset|encoding)=" + _CHARSETS)


class _ReceivedEnough(Exception):
    """Raised instead of reading past RECEIVED_MAX."""


class _Reader:
    """Reads a response from a connection, up to RECEIVED_MAX bytes."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.received_bytes = 0

    async def receive(self) -> bytes:
        """Returns the next bytes, or empty bytes at the end of the response."""
        if self.received_bytes >= RECEIVED_MAX:
            raise _ReceivedEnough
        try:
            data = await self._connection.receive()
        except OSError as error:
            # With TLS 1.3 the alert about a missing client certificate arrives after the handshake.
            reason = str(getattr(error, "reason", ""))
            if "ALERT" in reason:
                raise ProbeFailed("tls", reason.replace("_", " ").lower()) from error
            logger.debug("treating %s as the end of the response", type(error).__name__)
            return b""
        self.received_bytes += len(data)
        return data


class Exchange:
    """One HTTP request and its response, which is read only as far as needed. The methods raise ProbeFailed."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._reader = _Reader(connection)
        self._http = HttpExchange(self._reader.receive)

    async def send_request(self, endpoint: Endpoint, request: Request) -> tuple[int, bytes]:
        """Sends the request, and returns the response's (status, `Location` header). Skips 1xx responses."""
        encoded = self._encode_request(endpoint, request)
        try:
            await self._connection.send(encoded)
        except OSError as error:
            # A server may respond and close before it has read the request.
            logger.debug("sending the request failed: %s; reading the response anyway", type(error).__name__)
        try:
            status = await self._http.read_status()
            await self._http.read_headers()
        except NoResponse as error:
            raise ProbeFailed("http", "closed the connection without a response") from error
        except HeadTooLong as error:
            raise ProbeFailed(
                "http", f"the response headers are longer than {HEAD_MAX_BYTES // 1024} KiB"
            ) from error
        except BadResponse as error:
            raise ProbeFailed("http", "the response is not HTTP") from error
        return status, self._http.header("location")

    def cookies(self) -> list[bytes]:
        """Returns the values of the response's `Set-Cookie` headers."""
        return self._http.headers("set-cookie")

    async def find_body_problem(self, contains: str, absent: str) -> str:
        """Returns an error message if the body's first MiB lacks `contains` or has `absent`; otherwise an empty string."""
        if not contains and not absent:
            return ""
        encoding = self._http.header("content-encoding").lower()
        if encoding in _UNSUPPORTED_ENCODINGS:
            return f"compressed with {encoding.decode()}, which a check can't read"
        # Some servers compress even without `Accept-Encoding`.
        body = self._read_body(is_compressed=encoding in _ZLIB_ENCODINGS)
        return await self._search_body(body, contains, absent)

    async def _search_body(self, body: AsyncIterator[bytes], contains: str, absent: str) -> str:
        charset = _CHARSET.search(self._http.header("content-type"))
        overlap_bytes = CHARACTER_MAX_BYTES * max(len(contains), len(absent))
        size = 0
        window = b""
        is_missing = bool(contains)
        async for data in body:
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
        if body_bytes >= BODY_MAX or self._reader.received_bytes >= RECEIVED_MAX:
            return "without the expected text in its first MiB; no more is read"
        if contains.isascii():
            return "without the expected text"
        return "without the expected text; the page may use a different encoding, so try ASCII text"

    async def _read_body(self, *, is_compressed: bool) -> AsyncIterator[bytes]:
        """Yields the first BODY_MAX bytes of the decompressed body, in parts."""
        decompressor = zlib.decompressobj(32 + zlib.MAX_WBITS) if is_compressed else None
        bytes_left = BODY_MAX
        try:
            async for part in self._http.read_body():
                data = decompressor.decompress(part, bytes_left) if decompressor else part[:bytes_left]
                yield data
                bytes_left -= len(data)
                if not bytes_left:
                    return
        except _ReceivedEnough:
            return
        except (BadResponse, zlib.error) as error:
            raise ProbeFailed("http", "the response is truncated or malformed") from error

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
        lines = {name.lower(): (name, value.strip()) for name, value in headers}
        try:
            return self._http.encode_request(
                request.method, endpoint.path, list(lines.values()), request.body
            )
        except InvalidRequest:
            raise ProbeFailed("unable", "a header can't be sent; it has to be one line") from None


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
