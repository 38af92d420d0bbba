"""Tests of one command on many hosts: a busy host is tried again, and a silent one is given up."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from discovery.errors import Unreachable
from tui.ops import exec_many
from tui.ops.exec_many import exec_on_all


def test_busy_host_is_tried_again_after_another_one_ended() -> None:
    free = 2
    ended: list[int] = []

    async def one(at: int) -> dict[str, Any]:
        nonlocal free
        if not free:
            return {"code": "busy"}
        free -= 1
        await asyncio.sleep(0.01)
        free += 1
        return {"code": None, "at": at}

    reported = asyncio.run(exec_on_all(7, one, 7, lambda at, reported: ended.append(at)))
    assert [each["at"] for each in reported] == list(range(7)) == sorted(ended)


def test_host_that_is_busy_with_others_is_told_as_such() -> None:
    async def one(at: int) -> dict[str, Any]:
        return {"code": "busy"}

    assert asyncio.run(exec_on_all(3, one, 3)) == [{"code": "busy"}] * 3


def test_silent_host_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exec_many, "IDLE_TIMEOUT_S", 0.05)

    async def items() -> AsyncIterator[dict[str, Any]]:
        yield {"begun": True}
        await asyncio.sleep(30)

    async def main() -> None:
        heard = []
        with pytest.raises(Unreachable, match="no response for"):
            async for item in exec_many._with_idle_timeout(items()):
                heard.append(item)
        assert heard == [{"begun": True}]

    asyncio.run(main())
