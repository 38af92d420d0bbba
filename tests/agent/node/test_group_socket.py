"""Tests of the socket over which users of a host look at the fleet: who may open it, and with which rights."""

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.mesh.access.guard import Guard
from agent.node.group_socket import LINKS_MAX, GroupSocket
from discovery.errors import Refused
from discovery.links import Link
from discovery.versions import LEVEL
from tests.raw_rpc import raw
from tui.client.dial.host_agent import attach_to_host, can_access_host_agent


def test_user_of_the_host_may_look_without_a_key_and_nothing_else(socket_folder: Path) -> None:
    async def hello(link: Link, params) -> Any:
        return {"name": "web-1", "level": LEVEL, "role": link.login.role, "user": link.login.fingerprint}

    async def run() -> None:
        context: Any = SimpleNamespace(id=1)
        folder = socket_folder / "run"
        serving = GroupSocket(context, folder)
        assert await attach_to_host(folder) is None
        methods = Guard(1, "web-1").protect({"hello": hello, "daemon_log": hello})
        serving.open(methods, os.getgid())
        (path,) = folder.iterdir()
        assert (folder.stat().st_mode & 0o777, path.stat().st_mode & 0o777) == (0o750, 0o660)
        client = await attach_to_host(folder)
        assert can_access_host_agent(folder)
        assert client is not None and client.hello["role"] == "observe"
        assert client.hello["user"].startswith("user ")
        with pytest.raises(Refused, match="needs role operate"):
            await client.call(raw("daemon_log"), {})
        await serving.close()
        await asyncio.wait_for(client.link.wait_closed(), 60)
        assert (
            not path.exists() and not can_access_host_agent(folder) and await attach_to_host(folder) is None
        )

    asyncio.run(run())


def test_connection_beyond_the_limit_is_dropped(socket_folder: Path) -> None:
    async def run() -> None:
        context: Any = SimpleNamespace(id=1)
        serving = GroupSocket(context, socket_folder / "run")
        serving.open({}, os.getgid())
        (path,) = (socket_folder / "run").iterdir()
        streams = [await asyncio.open_unix_connection(path) for _ in range(LINKS_MAX + 1)]
        await asyncio.sleep(1)
        assert [reader.at_eof() for reader, _ in streams] == [False] * LINKS_MAX + [True]
        for _, writer in streams:
            writer.close()
        await serving.close()

    asyncio.run(run())
