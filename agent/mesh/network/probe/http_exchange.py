"""One HTTP request of a probe, and its answer. Nothing of the body is kept."""

from __future__ import annotations

import contextlib
import re
import zlib
from collections.abc import Iterable
from http import HTTPStatus

import h11

from agent.core.ops.endpoint import Endpoint
from agent.mesh.network.probe.connection import Connection
from agent.mesh.network.probe.failure import ProbeFailed

BODY_MAX = 2**20
HEAD_MAX = 100 * 1024
"""Bytes before the body, those of answers with a status of 1xx included. curl allows as much for one header."""
NO_HTTP = "answers, but not in HTTP"
_HEAD_END = re.compile(rb"\n\r?\n")
_NEEDED_HEADER = re.compile(
    rb"(?im)^(?:location:|content-length:|transfer-encoding:(?=[ \t]*chunked\s*$))[^\n]*\n"
)
"""The headers that h11 gets. It refuses an answer for any odd header, and curl and browsers don't."""
_GZIP = re.compile(rb"(?im)^content-encoding:[ \t]*(?:x-)?gzip\s*$")
_CHARSET = re.compile(
    rb'(?im)^content-type:[^\n]*?charset="?'
    rb"(iso-8859-\d\d?|windows-125\d|koi8-[ru]|shift_jis|euc-jp|euc-kr|gbk|gb2312|gb18030|big5)\b"
)


class Exchange:
    """Sends a GET, and reads as much of the answer as the caller asks for. Its methods raise ProbeFailed."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._parser = h11.Connection(h11.CLIENT)
        self._unread = b""
        self._head = b""
        self._received = 0

    async def ask(
        self, endpoint: Endpoint, headers: Iterable[tuple[str, str | bytes]]
    ) -> tuple[int, bytes | None]:
        """Returns the status of the final answer, and its `Location`."""
        request = self._request(endpoint, headers)
        try:
            await self._connection.send(request)
        except OSError:
            pass  # a server may answer and close before it has read the request
        while True:
            head = self._head = await self._next_head()
            status_line = head[: head.index(b"\n") + 1]
            self._parser.receive_data(b"".join([status_line, *_NEEDED_HEADER.findall(head), b"\r\n"]))
            try:
                event = self._parser.next_event()
            except h11.RemoteProtocolError as why:
                raise ProbeFailed("http", NO_HTTP) from why
            if isinstance(event, h11.Response):
                return event.status_code, dict(event.headers).get(b"location")

    async def body_contains(self, text: str) -> bool:
        """Returns True as soon as the first MiB of the body has shown this text. Some servers compress unasked."""
        left, tail, wanted = BODY_MAX, b"", _encodings(text, self._head)
        unzip = zlib.decompressobj(16 + zlib.MAX_WBITS) if _GZIP.search(self._head) else None
        if self._unread:
            self._parser.receive_data(self._unread)
        while left > 0:
            try:
                event = self._parser.next_event()
                if unzip and isinstance(event, h11.Data):
                    event = h11.Data(data=unzip.decompress(event.data, left))
            except (h11.RemoteProtocolError, zlib.error) as why:
                raise ProbeFailed("http", "the answer is cut off or damaged") from why
            if isinstance(event, h11.Data):
                tail = tail[-max(map(len, wanted)) :] + event.data[:left]
                left -= len(event.data)
                if any(each in tail for each in wanted):
                    return True
            elif event is h11.NEED_DATA and self._received < BODY_MAX + HEAD_MAX:
                self._parser.receive_data(await self._receive())
            else:
                break
        return False

    def _request(self, endpoint: Endpoint, headers: Iterable[tuple[str, str | bytes]]) -> bytes:
        own = {
            "Host": endpoint.host_header,
            "User-Agent": "quarterdeck",
            "Accept": "*/*",
            "Connection": "close",
        }
        lines = {name.lower(): (name, value) for name, value in (*own.items(), *headers)}
        try:
            sent = [
                (name.encode(), (value.encode() if isinstance(value, str) else value).strip())
                for name, value in lines.values()
            ]
            request = h11.Request(method="GET", target=endpoint.path, headers=sent)
            return self._parser.send(request) + self._parser.send(h11.EndOfMessage())
        except (h11.LocalProtocolError, UnicodeError):
            raise ProbeFailed("http", "a secret can't be sent as a header; it has to be one line") from None

    async def _next_head(self) -> bytes:
        """Returns the status line and the headers of the next answer."""
        searched = 0
        while not (end := _HEAD_END.search(self._unread, searched)):
            if not b"HTTP/".startswith(self._unread[:5]):
                raise ProbeFailed("http", NO_HTTP)
            if self._received > HEAD_MAX:
                raise ProbeFailed("http", f"the headers of the answer are longer than {HEAD_MAX // 1024} KiB")
            searched = max(0, len(self._unread) - 2)
            more = await self._receive()
            if not more and not self._unread.endswith(b"\n"):
                raise ProbeFailed(
                    "http", NO_HTTP if self._unread else "closed the connection without an answer"
                )
            self._unread += more or b"\r\n"  # small scripts leave out the empty line, and curl accepts that
        head, self._unread = self._unread[: end.end()], self._unread[end.end() :]
        if not head.startswith(b"HTTP/"):
            raise ProbeFailed("http", NO_HTTP)
        return head

    async def _receive(self) -> bytes:
        try:
            data = await self._connection.receive()
        except OSError as why:
            # With TLS 1.3 a server that wants a client's certificate says so only after the handshake.
            if "ALERT" in (reason := str(getattr(why, "reason", ""))):
                raise ProbeFailed("tls", reason.replace("_", " ").lower()) from why
            return b""
        self._received += len(data)
        return data


def _encodings(text: str, head: bytes) -> set[bytes]:
    """Returns a text in UTF-8, and in the character set that the headers of an answer name."""
    found = {text.encode()}
    if named := _CHARSET.search(head):
        with contextlib.suppress(LookupError, UnicodeError):
            found.add(text.encode(named[1].decode()))
    return found


def status_text(status: int) -> str:
    """Returns a status with its standard phrase: that of the answer could say anything."""
    try:
        return f"{status} {HTTPStatus(status).phrase}"
    except ValueError:
        return str(status)
