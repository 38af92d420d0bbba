"""Tests who may read the services' past usage from the copies of other nodes' journals."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from agent.protocol.lists.listing import Query
from agent.protocol.tickets import Requester, requester
from agent.rpc.history import past_usage

OWN_ID = 1
OFFLINE_ID = 2


@pytest.mark.parametrize(("mesh_role", "nodes"), [("observe", [OWN_ID]), ("operate", [OWN_ID, OFFLINE_ID])])
def test_copy_of_an_offline_node_is_read_only_for_an_operator_of_the_mesh(
    monkeypatch: pytest.MonkeyPatch, mesh_role: str, nodes: list[int]
) -> None:
    anything: Any = MagicMock(id=OWN_ID)
    usage = past_usage.PastUsage(anything, anything, anything, anything, anything, str)
    read = AsyncMock(return_value=[])
    monkeypatch.setattr(usage, "_read", read)
    monkeypatch.setattr(past_usage, "departed_feeds", lambda swim, store: [(OFFLINE_ID, anything)])

    async def run() -> None:
        requester.set(Requester("admin", mesh_role))
        await usage.own(Query(at_ms=0))

    asyncio.run(run())
    assert [call.args[0] for call in read.await_args_list] == nodes
