"""Times at which a host is looked at for changes."""

import asyncio
import contextlib
from typing import Any, cast

import pytest

from agent.host.changes.tracker import ChangeTracker
from agent.system.runtime import ticker


class TimedTracker(ChangeTracker):
    """Notes when each check begins. A check takes `takes_s`."""

    def __init__(self, takes_s: float) -> None:
        super().__init__(cast(Any, None), is_reporter=lambda: True, containers=cast(Any, None))
        self.takes_s = takes_s
        self.began_at: list[float] = []

    async def check(self) -> None:
        self.began_at.append(asyncio.get_running_loop().time())
        await asyncio.sleep(self.takes_s)


@pytest.mark.parametrize("takes_s", [0.0, 0.6, 4.0])
def test_check_that_takes_long_does_not_delay_the_next_one(takes_s: float) -> None:
    tracker = TimedTracker(takes_s)

    async def run_for_a_minute() -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(60):
                await tracker.run()

    asyncio.run(run_for_a_minute())
    gaps = [after - before for before, after in zip(tracker.began_at, tracker.began_at[1:], strict=False)]
    assert 10 <= len(gaps) <= 13 and max(gaps) < 6


def test_quiet_node_sleeps_until_there_is_activity_and_reports_no_stuck_scan(monkeypatch):
    tracker = TimedTracker(0.0)
    changes = []
    monkeypatch.setattr(tracker, "_may_have_changed", lambda: bool(changes))

    async def play():
        ticker.set_idle(True)
        ticker.set_quiet(True)
        tracking = asyncio.create_task(tracker.run())
        for _ in range(200):
            await asyncio.sleep(1)
            assert not tracker.unread()
        assert not tracker.began_at
        changes.append("/etc/hosts")
        ticker.set_quiet(False)
        await asyncio.sleep(0.1)
        assert tracker.began_at
        tracking.cancel()

    asyncio.run(play())
