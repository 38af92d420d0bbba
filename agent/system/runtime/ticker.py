"""Aligns the periodic work of all components to shared ticks, because a wake-up costs more than most idle work.

Ticks are counted from the start of each process, so processes on the same host don't wake up together.

A node is *idle* while its mesh is stable, and *quiet* if nothing has happened on its host either. `agent.node.idle_mode`
decides both.
"""

import asyncio
import os
import time
from functools import lru_cache
from math import ceil

_BEGAN = time.monotonic()
os.register_at_fork(after_in_child=lambda: globals().update(_BEGAN=time.monotonic()))
_SOONEST = 0.9
"""Minimum time until the next tick, as a fraction of the interval. Work that ran late therefore skips a tick."""
_SOONEST_AFTER_EVENT = 0.1
"""The same for work that events start too. An event shortly before a tick must not nearly double the next interval."""
IDLE_MULTIPLIER = 3
QUIET_EVERY_S = 60.0
"""Interval of fallback polls on a quiet node, in case the kernel hasn't reported a change."""
_is_idle = False
_is_quiet = False
_quiet_sleepers: set[asyncio.Event] = set()


def set_idle(is_idle: bool) -> None:
    global _is_idle  # like the ticks, the idle state is shared by the whole process
    _is_idle = is_idle


def set_quiet(is_quiet: bool) -> None:
    global _is_quiet
    if _is_quiet and not is_quiet:
        for sleeper in _quiet_sleepers:
            sleeper.set()
    _is_quiet = is_quiet


def is_node_idle() -> bool:
    return _is_idle


def is_node_quiet() -> bool:
    return _is_quiet


def longer_when_idle(every_s: float) -> float:
    """Returns the interval for a fallback poll: `every_s`, or a multiple of it while the node is idle."""
    return every_s * IDLE_MULTIPLIER if _is_idle else every_s


def next_tick_at(now: float, every_s: float, soonest: float = _SOONEST) -> float:
    """Returns the monotonic time of the next shared wake-up (tick) for work that repeats every `every_s`.

    Ticks are multiples of `every_s` since the process started. The result is at least `soonest * every_s` after `now`.
    """
    return _BEGAN + ceil((now - _BEGAN) / every_s + soonest) * every_s


async def tick(every_s: float) -> None:
    """Sleeps for about `every_s`, aligned so that all tasks with the same interval wake up together."""
    loop = asyncio.get_running_loop()
    sleeper: asyncio.Future[None] = loop.create_future()
    _sleepers_until(loop, next_tick_at(loop.time(), every_s)).append(sleeper)
    await sleeper


@lru_cache(maxsize=32)
def _sleepers_until(loop: asyncio.AbstractEventLoop, tick_at: float) -> list[asyncio.Future[None]]:
    """Returns the list of futures that are completed at `tick_at`. It is cached, so that many tasks share one timer."""
    sleepers: list[asyncio.Future[None]] = []
    loop.call_at(tick_at, _wake, sleepers)
    return sleepers


def _wake(sleepers: list[asyncio.Future[None]]) -> None:
    for sleeper in sleepers:
        if not sleeper.cancelled():
            sleeper.set_result(None)


async def tick_or_event(every_s: float, event: asyncio.Event, soonest: float = _SOONEST) -> bool:
    """Sleeps until the next shared wake-up (tick) or until `event` is set. Returns True if the event came first.

    The tick also sets the event, which is cheaper than a timeout, so the event is always set on return.
    """
    loop = asyncio.get_running_loop()
    tick_at = next_tick_at(loop.time(), every_s, soonest)
    timer = loop.call_at(tick_at, event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()
    return loop.time() < tick_at


async def tick_unless_quiet(
    every_s: float, event: asyncio.Event | None = None, quiet_s: float = QUIET_EVERY_S
) -> bool:
    """Sleeps like `tick_or_event`. A quiet node uses the interval `quiet_s`, but wakes up as soon as the quiet ends."""
    event = event or asyncio.Event()
    _quiet_sleepers.add(event)
    try:
        return await tick_or_event(quiet_s if _is_quiet else every_s, event, _SOONEST_AFTER_EVENT)
    finally:
        _quiet_sleepers.discard(event)


async def fallback_tick(every_s: float, event: asyncio.Event | None = None) -> bool:
    """Sleeps between two fallback polls: for `every_s`, longer on an idle node, and longest on a quiet one."""
    return await tick_unless_quiet(longer_when_idle(every_s), event)
