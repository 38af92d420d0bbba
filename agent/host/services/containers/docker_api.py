"""Client for the Docker API over its Unix socket, for Docker and Podman: HTTP/1.1 with one request per connection."""

import asyncio
import contextlib
import json
import os
import re
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from agent.host.log_query import ALL_LINES
from agent.host.services.containers.container_state import error_cause
from agent.host.services.containers.engine_sockets import access_denied_message, status_hint
from agent.text.host_json import host_json
from discovery.errors import Refused, Unreachable
lazy from agent.system.network.http_client import HttpExchange, InvalidRequest, NotHttp, Truncated

CONNECT_TIMEOUT_S = 5.0
"""Timeout for connecting to an engine's socket. The first connection has to wait for Podman's service to start."""
RESPONSE_TIMEOUT_S = 30.0
"""Timeout for an engine's response to a query. Commands and streams have no timeout: a container may take minutes to
stop, and Podman sends no response to a log request until there is a first line.
"""
BODY_MAX_BYTES = 16 << 20
HEAD_MAX_BYTES = 64 << 10
ERROR_MAX_BYTES = 64 << 10
"""An error of Podman can quote a whole manifest."""
READ_BYTES = 64 << 10
FRAME_HEADER_BYTES = 8
FRAME_MAX_BYTES = 1 << 20
PIECE_BYTES = 16 << 10
"""Size of the pieces in which Docker stores a long line."""
_HEADERS = {"Host": "localhost", "Connection": "close"}
_TIME = re.compile(rb"\A\d{4}-\d\d-\d\dT[\d:.]+(?:Z|[+-]\d\d:\d\d) ")


class EngineRefused(Refused):
    """Raised for an error status of an engine. `message` is the engine's complete text, and isn't masked."""

    def __init__(self, engine: str, status: int, message: str) -> None:
        cause = error_cause(message) if message else f"HTTP status {status}"
        # An engine explains its own refusals, so one without a message comes from a proxy.
        if status == 403 and not message and os.environ.get("DOCKER_HOST"):
            cause += " from the proxy in DOCKER_HOST; remove that variable with `systemctl edit quarterdeck`"
        super().__init__("unknown" if status == 404 else "failed", f"{engine}: {cause}")
        self.status = status
        self.message = message


class DockerApi:
    """API of one container engine."""

    def __init__(self, socket: Path) -> None:
        self.socket = socket
        self._version: str | None = None
        """API version prefix of each request path, such as `/v1.41`; None before the first request."""
        self._libpod_version: str | None = None

    @property
    def is_libpod(self) -> bool:
        """True if the engine's response headers identify it as Podman. False before the first request."""
        return self._libpod_version is not None

    @property
    def libpod_version(self) -> tuple[int, ...]:
        """Podman's version, such as (5, 4, 2); empty for Docker."""
        return tuple(map(int, re.findall(r"\d+", self._libpod_version or "")[:3]))

    @property
    def is_podman(self) -> bool:
        """True if the socket's path belongs to Podman. Unlike `is_libpod`, this needs no request."""
        return "podman" in str(self.socket)

    @property
    def name(self) -> str:
        return "podman" if self.is_podman else "docker"

    async def get(self, path: str, **query: str) -> Any:
        """Sends a GET request and returns the decoded JSON, or None for an empty body. An error status raises Refused."""
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                return await self.send("GET", path, query)
        except TimeoutError as error:
            raise Unreachable(f"{self.name}: no answer within {RESPONSE_TIMEOUT_S:g} s") from error

    async def post(self, path: str, **query: str) -> None:
        """Sends a command and returns when the engine has carried it out, however long that takes."""
        await self.send("POST", path, query)

    async def send(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] = {},
        *,
        headers: Mapping[str, str] = {},
        document: object = None,
    ) -> Any:
        """Sends a request without a timeout, and returns the decoded JSON. `document` is sent as a JSON body."""
        payload = b"" if document is None else json.dumps(document).encode()
        content = await self.send_raw(method, path, query, headers, payload)
        try:
            return host_json(content) if content.strip() else None
        except ValueError as error:
            raise Unreachable(f"{self.name}: the response is not JSON") from error

    async def send_raw(
        self,
        method: str,
        path: str,
        query: Mapping[str, str],
        headers: Mapping[str, str] = {},
        payload: bytes = b"",
    ) -> bytes:
        """Sends a request without a timeout, and returns the body of the response."""
        content = bytearray()
        async with self._request(method, path, query, headers, payload) as body:
            async for part in body:
                content += part
                if len(content) > BODY_MAX_BYTES:
                    raise Unreachable(f"{self.name}: the response is too long")
        return bytes(content)

    async def read_start(self, path: str, size: int, /, **query: str) -> bytes:
        """Sends a GET request without a timeout, and returns the first `size` bytes of the response."""
        content = b""
        async with self._request("GET", path, query) as body:
            async for part in body:
                content += part
                if len(content) >= size:
                    break
        return content[:size]

    async def events(
        self, since_s: int | None = None, **filters: list[str]
    ) -> AsyncIterator[dict[str, object]]:
        """Streams the engine's events, from now on or from the Unix time `since_s`."""
        query = {"filters": json.dumps(filters)}
        if since_s is not None:
            query["since"] = str(since_s)
        async with self._request("GET", "/events", query) as body:
            incomplete = b""
            async for part in body:
                *lines, incomplete = (incomplete + part).split(b"\n")
                for line in lines:
                    with contextlib.suppress(ValueError):
                        event = host_json(line)
                        if isinstance(event, dict):
                            yield event
                if len(incomplete) > BODY_MAX_BYTES:
                    raise Unreachable(f"{self.name}: an event is too long")

    async def past_events(
        self, container: str, since_s: float, until_s: float, **extra_filters: list[str]
    ) -> list[dict[str, object]]:
        """Returns a container's events between two Unix times, as far as the engine retains them."""
        filters = json.dumps({"type": ["container"], "container": [container], **extra_filters})
        query = {"since": f"{since_s:.3f}", "until": f"{until_s:.3f}", "filters": filters}
        async with self._request("GET", "/events", query) as body:
            lines = b"".join([part async for part in body]).split(b"\n")
        events = (host_json(line) for line in lines if line.strip())
        return [event for event in events if isinstance(event, dict)]

    async def logs(
        self, container: str, limit: int, follow: bool, tty: bool, since_ms: int | None = None
    ) -> AsyncIterator[bytes]:
        """Yields a container's stdout and stderr lines in order, each prefixed with its timestamp."""
        # Podman allocates memory in proportion to a numeric `tail`.
        tail = "all" if limit >= ALL_LINES else str(limit)
        query = {
            "stdout": "1",
            "stderr": "1",
            "timestamps": "1",
            "tail": tail,
            "follow": str(int(follow)),
        }
        if since_ms is not None:
            query["since"] = f"{since_ms / 1000:.3f}"
        async with self._request("GET", f"/containers/{quote(container)}/logs", query) as body:
            async for line in _read_log_lines(body, tty):
                yield _without_inner_times(line) if tty else line

    async def _versioned_path(self, path: str) -> str:
        """Prefixes a request path with the engine's API version, because unversioned requests are deprecated."""
        if self._version is None:
            try:
                async with asyncio.timeout(RESPONSE_TIMEOUT_S), self._exchange("GET", "/_ping") as response:
                    _, exchange = response
                    version = exchange.header("api-version").decode("latin-1")
                    self._libpod_version = exchange.header("libpod-api-version").decode("latin-1") or None
            except TimeoutError as error:
                raise Unreachable(f"{self.name}: no answer within {RESPONSE_TIMEOUT_S:g} s") from error
            self._version = f"/v{version}" if version else ""
        if path.startswith("/libpod/"):
            return f"/v{self._libpod_version}{path}"
        return self._version + path

    @contextlib.asynccontextmanager
    async def _request(
        self,
        method: str,
        path: str,
        query: Mapping[str, str],
        headers: Mapping[str, str] = {},
        payload: bytes = b"",
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Sends a request and yields the response body as a stream. An error status raises Refused."""
        target = await self._versioned_path(path)
        if query:
            target += f"?{urlencode(query)}"
        async with self._exchange(method, target, headers, payload) as (status, exchange):
            body = exchange.read_body()
            # 304 means that the container is already started or stopped.
            if status >= 300 and status != 304:
                text = b"".join([part async for part in body])[:ERROR_MAX_BYTES]
                raise EngineRefused(self.name, status, _error_message(text))
            yield body

    @contextlib.asynccontextmanager
    async def _exchange(
        self, method: str, target: str, extra_headers: Mapping[str, str] = {}, payload: bytes = b""
    ) -> AsyncIterator[tuple[int, HttpExchange]]:
        """Sends a request over a new connection, and yields (HTTP status, exchange) before the response body is read."""

        exchange = HttpExchange(lambda: reader.read(READ_BYTES), HEAD_MAX_BYTES)
        headers = {**_HEADERS, "Content-Length": str(len(payload)), **extra_headers}
        encoded_headers = [(name, value.encode()) for name, value in headers.items()]
        try:
            request = exchange.encode_request(method, target, encoded_headers, payload)
        except InvalidRequest as error:
            raise Refused("failed", f"{self.name}: {target!r} is not a valid request path") from error
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                reader, writer = await asyncio.open_unix_connection(self.socket)
        except PermissionError as error:
            raise Refused("not_permitted", f"{self.name}: {access_denied_message(self.socket)}") from error
        except (OSError, TimeoutError) as error:
            raise Unreachable(
                f"{self.name}: no answer at {self.socket}; {status_hint(self.socket)}"
            ) from error
        try:
            writer.write(request)
            status = await exchange.read_status()
            await exchange.read_headers(needs_empty_line=True)
            yield status, exchange
        except NotHttp as error:
            raise Unreachable("containers: the program at this socket does not speak HTTP") from error
        except (Truncated, OSError) as error:
            raise Unreachable(
                f"{self.name}: the connection closed during the response", maybe_arrived=True
            ) from error
        finally:
            writer.close()


async def _read_log_lines(body: AsyncIterator[bytes], tty: bool) -> AsyncIterator[bytes]:
    """Splits the body of a log response into lines. Without a TTY, stdout and stderr are multiplexed in frames."""
    chunks = ((0, chunk) async for chunk in body) if tty else _read_frames(body)
    incomplete: dict[int, bytes] = {}
    async for stream, chunk in chunks:
        line_start = incomplete.pop(stream, b"")
        if line_start and not tty:
            # The engine stores a long line in pieces, and prefixes each piece with a timestamp.
            chunk = _TIME.sub(b"", chunk, 1)
        *lines, rest = (line_start + chunk).split(b"\n")
        if len(rest) > FRAME_MAX_BYTES:  # bounds the memory for output without newlines
            lines.append(rest)
            rest = b""
        incomplete[stream] = rest
        for line in lines:
            yield line
    for rest in filter(None, incomplete.values()):
        yield rest


def _without_inner_times(line: bytes) -> bytes:
    """Removes the timestamps that Docker inserts every 16 KiB into a long log line of a container with a TTY."""
    if len(line) <= PIECE_BYTES:
        return line
    timestamp = _TIME.match(line)
    if timestamp is None:
        return line
    pieces = [timestamp[0]]
    rest = line
    while rest:
        rest = _TIME.sub(b"", rest, 1)
        pieces.append(rest[:PIECE_BYTES])
        rest = rest[PIECE_BYTES:]
    return b"".join(pieces)


async def _read_frames(body: AsyncIterator[bytes]) -> AsyncIterator[tuple[int, bytes]]:
    """Yields (stream id, payload) for each frame of a Docker log. Header: 1 byte stream id, 3 zeros, 4 bytes length."""
    buffer = b""
    async for part in body:
        buffer += part
        while len(buffer) >= FRAME_HEADER_BYTES:
            end = FRAME_HEADER_BYTES + int.from_bytes(buffer[4:FRAME_HEADER_BYTES], "big")
            if len(buffer) < end:
                break
            yield buffer[0], buffer[FRAME_HEADER_BYTES:end]
            buffer = buffer[end:]


def _error_message(text: bytes) -> str:
    message = None
    with contextlib.suppress(ValueError):
        response = host_json(text)
        if isinstance(response, dict):
            message = response.get("message") or response.get("cause")
    return str(message or "")
