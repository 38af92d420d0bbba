"""Tests of the delay for requests that follow the cursor."""

import asyncio

from tests.waiting import async_wait_until
from tui.console.polls.debounce import Debouncer


def test_only_the_last_selection_settles_and_a_cancelled_one_does_not() -> None:
    async def main() -> None:
        calls: list[str] = []
        cancelled = Debouncer(lambda: calls.append("cancelled"))
        cancelled.select("web-1")
        cancelled.cancel()
        moving = Debouncer(lambda: calls.append("moving"))
        assert [moving.select(row) for row in "abb"] == [True, True, False]
        assert not moving.is_settled
        await async_wait_until(lambda: moving.is_settled, "the delay")
        assert calls == ["moving"]

    asyncio.run(main())
