"""Tests of `qd confirm` for a change that may have locked the operator out."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.unconfirmed import ListedUnconfirmed
from tui.ops import confirm

CHANGE = {"node": "web", "node_id": "a1" * 8, "mesh": "alpha", "id": "k3", "op": "run"}


@pytest.mark.parametrize(
    ("is_open", "force", "code"), [(True, False, None), (False, False, "locked_out"), (False, True, None)]
)
def test_change_that_closed_a_port_is_kept_only_by_force(monkeypatch, is_open, force, code):
    async def reachable(endpoints, timeout_s):
        return list(endpoints) if is_open else []

    send = AsyncMock(return_value={"result": "done", "reason": None, "code": None})
    monkeypatch.setattr(confirm, "reachable_endpoints", reachable)
    monkeypatch.setattr(confirm, "exec_on", send)
    client = Mock(in_mesh=AsyncMock(return_value=Mock()))
    pending = [decode_row(ListedUnconfirmed, {**CHANGE, "ways_in": [["sshd", "192.0.2.1", 22]]})]

    (row,) = asyncio.run(confirm.confirm_changes(client, pending, Mock(), force=force))
    assert row["code"] == code
    assert send.called == (code is None)
