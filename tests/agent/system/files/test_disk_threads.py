"""Writes run in order outside the event loop, and a stuck disk holds up nothing else."""

import asyncio
import threading
from functools import partial
from pathlib import Path

import pytest

from agent.system.files import disk_threads
from agent.system.files.disk_threads import (
    is_stalled,
    refuse_if_stalled,
    run_on_disk,
    write_in_order,
    write_later,
    writes_done,
)
from discovery.errors import Refused
from tests.stuck_writer import stuck_writer


def test_waiting_writes_keep_their_order_and_only_the_newest_of_a_key() -> None:
    written: list[str] = []

    async def scenario() -> None:
        with stuck_writer():
            write_later("a", partial(written.append, "old a"))
            write_in_order(written.append, "b").cancel()
            write_later("a", partial(written.append, "new a"))
            write_later("c", partial(written.append, "c"))
            await asyncio.sleep(1)
            assert written == []
        await writes_done()

    asyncio.run(scenario())
    assert written == ["new a", "b", "c"]


def test_error_of_a_background_write_is_reported_on_the_event_loop(tmp_path: Path) -> None:
    reports: list[tuple[type, threading.Thread]] = []

    def report(error: OSError) -> None:
        reports.append((type(error), threading.current_thread()))

    async def scenario() -> None:
        write_later("key", (tmp_path / "missing").unlink, report)
        await writes_done()

    asyncio.run(scenario())
    assert reports == [(FileNotFoundError, threading.current_thread())]


def test_stuck_disk_leaves_the_default_executor_free() -> None:
    released = threading.Event()

    async def scenario() -> None:
        stuck = [queue(released.wait) for queue in (run_on_disk, write_in_order) for _ in range(40)]
        try:
            assert await asyncio.wait_for(asyncio.to_thread(lambda: "resolved"), 10) == "resolved"
        finally:
            released.set()
        await asyncio.gather(*stuck)

    asyncio.run(scenario())


def test_disk_is_stalled_from_the_limit_until_the_write_ends() -> None:
    async def scenario() -> None:
        with stuck_writer():
            await asyncio.sleep(disk_threads.STALLED_AFTER_S - 1)
            refuse_if_stalled()
            await asyncio.sleep(2)
            with pytest.raises(Refused, match="doesn't respond"):
                refuse_if_stalled()
        await writes_done()
        assert not is_stalled()

    asyncio.run(scenario())
