"""Parallel attempts: one result is used, and nothing is left over from the others."""

import asyncio
import gc
from typing import Any

import pytest

from agent.mesh.network.happy_eyeballs import AllFailed, first_success, shared_task
from discovery.errors import Unreachable
from tests.waiting import async_wait_until


def test_first_success_prefers_first_attempt_and_disposes_of_others() -> None:
    disposed: list[str] = []

    async def run() -> None:
        async def way(name: str, after_s: float, fails: bool = False) -> str:
            await asyncio.sleep(after_s)
            if fails:
                raise Unreachable(name)
            return name

        async def stubborn() -> str:
            try:
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                return "stubborn"
            return "never"

        async def race(*ways: Any) -> str:
            return await first_success(ways, head_start_s=0.05, dispose=disposed.append)

        assert await race(lambda: way("a", 0.02), lambda: way("b", 0)) == "a"
        assert await race(lambda: way("a", 5), lambda: way("b", 0)) == "b"
        failing = (lambda: way("a", 0, True), lambda: way("b", 0))
        assert (
            await asyncio.wait_for(first_success(failing, head_start_s=3600, dispose=disposed.append), 60)
            == "b"
        )
        assert disposed == []
        assert await race(stubborn, lambda: way("b", 0)) == "b"
        assert disposed == ["stubborn"]
        with pytest.raises(AllFailed) as why:
            await race(lambda: way("a", 0, True), lambda: way("b", 0, True))
        assert [str(e) for e in why.value.errors] == ["a", "b"]

    asyncio.run(run())


def test_shared_task_failing_without_waiters_is_no_defect() -> None:
    async def fail(go: asyncio.Event) -> None:
        await go.wait()
        raise Unreachable("nobody there")

    async def run() -> None:
        reported: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: reported.append(context))
        tries: dict[int, asyncio.Task[None]] = {}
        go = asyncio.Event()
        shared_task(tries, 1, fail(go))
        go.set()
        await async_wait_until(lambda: not tries)
        gc.collect()
        assert reported == []

    asyncio.run(run())


@pytest.mark.parametrize(("error", "is_bug"), [(KeyError("bug"), True), (Unreachable("no route"), False)])
def test_bug_in_losing_attempt_is_logged(
    error: Exception, is_bug: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def loser() -> str:
        try:
            return await asyncio.Future()
        finally:
            raise error

    async def winner() -> str:
        return "link"

    assert asyncio.run(first_success([loser, winner], head_start_s=0, dispose=lambda link: None)) == "link"
    logged = [record.exc_info[1] for record in caplog.records if record.exc_info]
    assert logged == ([error] if is_bug else [])
