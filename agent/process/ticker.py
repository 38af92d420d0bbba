"""Ticker for periodic work: all parts of a process wake up at the same moments, because waking up costs an idle process more
than the work itself.

Each process has its own moments, so processes on the same host don't wake up together.
"""

from __future__ import annotations

import asyncio
import os
import time
from math import ceil

_BEGAN = time.monotonic()
os.register_at_fork(after_in_child=lambda: globals().update(_BEGAN=time.monotonic()))
_SOONEST = 0.9
"""Minimum distance to the next tick, as a share of the period: work that is late delays the next time."""
CALM_MULT = 3
_is_calm = False


def set_idle(is_calm: bool) -> None:
    global _is_calm  # the pace belongs to the process, as its moments do
    _is_calm = is_calm


def is_node_idle() -> bool:
    return _is_calm


def longer_when_idle(every_s: float) -> float:
    """Returns the period of work that only catches up on what nobody has told: longer while the node is calm."""
    return every_s * CALM_MULT if _is_calm else every_s


def due(now: float, every_s: float, soonest: float = _SOONEST) -> float:
    """Returns the next time for work that was done now and has the period `every_s`; by the monotonic clock. It is at least
    `soonest` periods away, and less than one period more."""
    return _BEGAN + ceil((now - _BEGAN) / every_s + soonest) * every_s


async def tick(every_s: float) -> None:
    """Sleeps until the next time for work with this period."""
    now = asyncio.get_running_loop().time()
    await asyncio.sleep(due(now, every_s) - now)


async def tick_or_event(every_s: float, event: asyncio.Event) -> bool:
    """Sleeps until the next time for work with this period, or until the event is set. Returns True if the event came
    first. Afterwards the event is set in both cases, which costs less than a timeout."""
    loop = asyncio.get_running_loop()
    at = due(loop.time(), every_s)
    timer = loop.call_at(at, event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()
    return loop.time() < at
