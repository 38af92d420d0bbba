"""A `tcp` check sees through the proxy with which a container engine publishes a port."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from agent.checks.check_loop import CheckLoop
from agent.checks.probers import Target
from agent.core.ops.probe_result import ProbeResult
from agent.spec.spec_file import CheckSpec


@pytest.mark.parametrize(
    ("server", "is_published", "result"),
    [
        ("closes", True, "refused"),
        ("closes", False, "open"),
        ("greets", True, "open"),
        ("waits", True, "open"),
    ],
)
def test_published_port_that_closes_at_once_is_down(server: str, is_published: bool, result: str) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if server == "greets":
            writer.write(b"hello")
        elif server == "waits":
            await reader.read()
        writer.close()

    async def published(port: int) -> bool:
        return is_published

    async def run() -> ProbeResult:
        context = SimpleNamespace(folder=SimpleNamespace(secrets=None))
        loop = SimpleNamespace(
            _context=context, _is_published=published, me="", node=SimpleNamespace(views={})
        )
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as listening:
            port = listening.sockets[0].getsockname()[1]
            return await CheckLoop.probe(loop, Target.of(CheckSpec(name="db", url=f"tcp://127.0.0.1:{port}")))

    probed = asyncio.run(run())
    assert probed.result == result and probed.took_ms < 100, "the wait is no part of the response time"
