"""A `tcp` check sees through the proxy with which a container engine publishes a port."""

import asyncio
import os
import socket
from types import SimpleNamespace

import pytest

from agent.checks.check_loop import CheckLoop, _listens_behind
from agent.checks.probers import Target
from agent.host.services.service import Service
from agent.protocol.ops.probe_result import ProbeResult
from agent.spec.spec_file import CheckSpec


async def probe_port(port: int, containers: list[Service]) -> ProbeResult:
    loop = CheckLoop.__new__(CheckLoop)
    loop._context = SimpleNamespace(id=1, folder=SimpleNamespace(secrets=None))
    loop._services = SimpleNamespace(containers=SimpleNamespace(publishing=containers))
    loop.me = ""
    loop.node = SimpleNamespace(views={})
    return await loop.probe(Target.of(CheckSpec(name="db", url=f"tcp://127.0.0.1:{port}")))


@pytest.mark.parametrize(("address", "needs_connection"), [("0.0.0.0", False), ("127.0.0.1", True)])
def test_container_that_listens_behind_its_port_gets_no_connection(
    address: str, needs_connection: bool
) -> None:
    with socket.create_server((address, 0)) as inner:
        published = {f"{inner.getsockname()[1]}/tcp": "127.0.0.1:3306"}
        container = Service(
            name="db", kind="container", state="running", pid=os.getpid(), published=published
        )
        assert _listens_behind(container, 3306) != needs_connection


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

    async def run() -> ProbeResult:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as listening:
            port = listening.sockets[0].getsockname()[1]
            container = Service(name="db", kind="container", state="running", ports=(port,))
            return await probe_port(port, [container] if is_published else [])

    probed = asyncio.run(run())
    assert probed.result == result and probed.took_ms < 100, "the wait is no part of the response time"
