"""Calls on paths that may hang. A named pipe without a writer is such a path."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path

import pytest

from agent.process.system import path_calls
from agent.process.system.path_calls import PathHangs, announce_path, call_on_path


def test_path_that_hangs_keeps_one_thread_and_works_again_once_it_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(path_calls, "PATH_TIMEOUT_S", 0.0)
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    threads: list[threading.Thread] = []

    def read() -> bytes:
        threads.append(threading.current_thread())
        return pipe.read_bytes()

    async def play() -> None:
        late: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        for _ in range(20):
            with pytest.raises(PathHangs, match=f"{pipe} does not respond"):
                await call_on_path(pipe, read, timeout_s=0.05, discard=late.set_result)
        with pytest.raises(PathHangs, match=f"{pipe} does not respond"):
            await call_on_path(tmp_path, lambda: announce_path(pipe))
        assert await call_on_path(tmp_path, tmp_path.is_dir)
        pipe.write_bytes(b"late")
        assert await late == b"late"
        assert len(threads) == 1 and threads[0].daemon
        assert await call_on_path(pipe, pipe.is_fifo)

    asyncio.run(play())


def test_error_of_the_work_reaches_the_caller(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        asyncio.run(call_on_path(tmp_path, (tmp_path / "missing").read_bytes))
