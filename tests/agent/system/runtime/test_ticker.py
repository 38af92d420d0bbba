"""Rooms that do something every so often do it at the same moments."""

import asyncio
import time
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.system.runtime import ticker
from agent.system.runtime.ticker import fallback_tick, next_tick_at, tick, tick_or_event


@given(st.floats(0, 1e6), st.sampled_from([0.5, 1.0, 3.0, 5.0, 60.0]))
def test_late_work_is_delayed_and_never_early(later: float, every_s: float) -> None:
    now = time.monotonic() + later
    wait = next_tick_at(now, every_s) - now
    assert 0.89 * every_s < wait < 1.91 * every_s


def test_punctual_work_keeps_its_period_and_the_common_moments() -> None:
    at = next_tick_at(time.monotonic(), 5.0)
    assert round(next_tick_at(at + 0.01, 5.0) - at, 6) == 5.0
    assert any(abs(moment - next_tick_at(at, 5.0)) < 1e-6 for moment in moments(at, 0.5, 12))


def moments(at: float, every_s: float, count: int) -> list[float]:
    found = [at]
    for _ in range(count):
        found.append(next_tick_at(found[-1] + 0.001, every_s))
    return found


def test_tasks_share_one_timer_which_survives_the_cancellation_of_its_creator() -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        due = next_tick_at(loop.time(), 5.0)
        with patch.object(loop, "call_at", wraps=loop.call_at) as call_at:
            first, *others = (asyncio.create_task(tick(5.0)) for _ in range(20))
            await asyncio.sleep(0)
            first.cancel()
            await asyncio.gather(*others)
        assert call_at.call_count == 1
        assert round(loop.time() - due, 2) == 0

    asyncio.run(run())


def test_event_ends_the_sleep_before_its_time() -> None:
    async def run() -> tuple[bool, bool]:
        event = asyncio.Event()
        timed_out = not await tick_or_event(0.01, event)
        event.clear()
        asyncio.get_running_loop().call_soon(event.set)
        return timed_out, await tick_or_event(3600.0, event)

    assert asyncio.run(run()) == (True, True)


@pytest.mark.parametrize(
    ("is_idle", "is_quiet", "every_s"), [(False, False, 5), (True, False, 15), (True, True, 60)]
)
def test_fallback_poll_slows_down_with_the_node(is_idle, is_quiet, every_s):
    async def interval_s():
        ticker.set_idle(is_idle)
        ticker.set_quiet(is_quiet)
        await fallback_tick(5.0)
        began = time.monotonic()
        await fallback_tick(5.0)
        return time.monotonic() - began

    assert round(asyncio.run(interval_s())) == every_s


def test_fallback_poll_wakes_only_when_the_quiet_ends():
    async def slept_s(was_quiet):
        ticker.set_quiet(was_quiet)
        began = time.monotonic()
        asyncio.get_running_loop().call_later(1, ticker.set_quiet, False)
        await ticker.tick_unless_quiet(60.0)
        return time.monotonic() - began

    assert round(asyncio.run(slept_s(was_quiet=True))) == 1
    assert asyncio.run(slept_s(was_quiet=False)) > 50
