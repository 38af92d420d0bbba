"""Servers on the loopback address that give the answers of a test."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

from agent.mesh.network.probe import Expectation, ProbeResult, probe
from agent.protocol.ops.endpoint import parse_check_url

Answer = bytes | Callable[[bytes], Iterable[bytes | None]] | None
"""The bytes, or a function of the request that yields them. At None the server stays silent."""
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


@contextlib.asynccontextmanager
async def served(answer: Answer, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Yields the port of a server."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            request = await reader.read(2**16)
            for part in answer(request) if callable(answer) else [answer]:
                if part is None:
                    await reader.read()
                    return
                writer.write(part)
                await writer.drain()
                await asyncio.sleep(0)

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()


def probed(
    url: str, answer: Answer, tls: ssl.SSLContext | None = None, timeout_s: float = 30.0, **expected: Any
) -> ProbeResult:
    """Returns the result of one probe. `{}` in the URL stands for the port."""

    async def run() -> ProbeResult:
        async with served(answer, tls) as port:
            return await probe(parse_check_url(url.format(port)), timeout_s, Expectation(**expected))

    return asyncio.run(run())
