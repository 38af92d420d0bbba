"""Tests of log requests that are forwarded to another node."""

import asyncio
from collections.abc import AsyncGenerator
from unittest.mock import AsyncMock, Mock

import pytest

from agent.protocol.api.logs import SERVICE_LOG, LogMessage, ServiceLogRequest
from agent.protocol.tickets import Requester, Ticket, requester
from agent.rpc.logs import remote_logs
from discovery.errors import Unreachable
from discovery.identity import id_text


def test_request_to_a_frozen_agent_ends_when_the_node_is_declared_dead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(remote_logs, "PRESENCE_POLL_S", 0.001)
    member = Mock(id=2, present=True, record=Mock(mesh="lab"))

    async def frozen(*_: object) -> AsyncGenerator[LogMessage]:
        member.present = False
        yield await asyncio.get_running_loop().create_future()

    copies = Mock(find=AsyncMock(return_value=None))
    logs = remote_logs.RemoteLogs(
        Mock(id=1, mesh="lab"),
        Mock(members={2: member}),
        Mock(last_record=lambda node: None),
        Mock(resolve_target=AsyncMock(return_value=member), stream=frozen),
        copies,
    )

    async def read() -> None:
        requester.set(Requester("operate", "operate", Ticket(b"", "")))
        await anext(logs.stream(Mock(), id_text(2), SERVICE_LOG, ServiceLogRequest(name="web"), "web"))

    with pytest.raises(Unreachable, match="stopped responding"):
        asyncio.run(read())
    copies.find.assert_awaited()
