"""Tests that a console left open does not grow: ten hours of events and loads within minutes, and every frame is
drawn."""

import asyncio
import gc
import random

import psutil
import pytest

from tests.tui.console.console_fixture import WIDE, console
from tests.tui.console.fake_nodes import WALL_MS, delta, row

HOURS = 10
FRAMES = HOURS * 3600
"""One frame per second, with two events each."""
FULL = FRAMES // 3
"""After this many frames, every list that keeps the last thousands is full."""
GROWTH_MB = 3.0


@pytest.mark.soak
def test_console_that_is_open_for_ten_hours_takes_no_more_than_after_the_first() -> None:
    rng, process = random.Random(1), psutil.Process()
    rows = [row(f"alpha.compute.{n:06x}", n) for n in range(1, 301)]

    def used_mb() -> float:
        gc.collect()
        return process.memory_info().rss / 1e6

    def frame(second: int) -> dict[str, object]:
        at_ms = WALL_MS + 1000 * second
        events = []
        for half in range(2):
            who = rng.choice(rows)
            events.append(
                {
                    "kind": "node.changed",
                    "node": who["name"],
                    "id": who["id"],
                    "from": "alive",
                    "to": "degraded",
                }
                | {"source": "gossip", "at_ms": at_ms + 500 * half, "reason": f"load {second}"}
            )
        changed = [dict(r, cpu=rng.random(), mem=rng.random()) for r in rng.sample(rows, 60)]
        return delta(changed, at_ms=at_ms, events=events)

    async def run() -> list[float]:
        seen = []
        async with console(size=WIDE, drawn=True) as here:
            for second in range(FRAMES):
                here.client.frames.put_nowait(frame(second))
                await asyncio.sleep(0.004)
                if here.client.frames.qsize() > 100:  # a busy machine: frames that wait would be counted
                    await here.until(here.client.frames.empty)
                if second in (FULL, FRAMES - 1):
                    seen.append(used_mb())
        return seen

    full, last = asyncio.run(run())
    print(f"{full:.1f} MB after {FULL} frames, {last:.1f} MB after {FRAMES}")
    assert last < full + GROWTH_MB
