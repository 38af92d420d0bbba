"""Tests that a key rotation which excludes a node waits until no view shows that node any more."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from agent.core.api.admission import KEYS
from discovery.rpc import Empty
from tui.cli.commands.access import admission
from tui.exit_codes import Fail

ALIVE = {"id": "1" * 16, "name": "web-1", "state": "alive"}
DEAD = {"id": "2" * 16, "name": "web-2", "state": "dead"}


class FakeAgent:
    """A fake agent that reports these states of its members' keys, one per question."""

    def __init__(self, *states: list[dict[str, str]]) -> None:
        self.states = [*states]

    async def ask(self, method: object, request: Empty) -> dict[str, Any]:
        assert method is KEYS
        return {"members": self.states.pop(0)}


def wait_for_dead_members(monkeypatch: pytest.MonkeyPatch, agent: FakeAgent) -> Any:
    monkeypatch.setattr(admission, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(admission, "VIEW_LAG_S", 0.0)
    client: Any = agent

    async def main() -> Any:
        return await admission._wait_for_dead_to_expire(client, await client.ask(KEYS, Empty()))

    return asyncio.run(main())


def test_excluding_rotation_waits_until_dead_member_is_off_the_list(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    agent = FakeAgent([ALIVE], [ALIVE])
    assert wait_for_dead_members(monkeypatch, agent) == {"members": [ALIVE]} and len(agent.states) == 1
    assert capsys.readouterr().err == ""
    agent = FakeAgent([ALIVE, DEAD], [ALIVE, DEAD], [ALIVE])
    assert wait_for_dead_members(monkeypatch, agent) == {"members": [ALIVE]} and not agent.states
    assert "web-2: stopped less than a minute ago" in capsys.readouterr().err


def test_excluding_rotation_is_not_sent_if_dead_member_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(Fail, match=r"web-2: is back, .*nothing was sent"):
        wait_for_dead_members(monkeypatch, FakeAgent([ALIVE, DEAD], [ALIVE, {**DEAD, "state": "alive"}]))
