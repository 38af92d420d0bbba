"""Calls on paths that may hang. A named pipe without a writer is such a path."""

import asyncio
import os
import subprocess
import threading
from pathlib import Path

import pytest

from agent.system.files import path_calls
from agent.system.files.path_calls import SPARE_THREADS_MAX, PathHangs, announce_path, call_on_path
from tests.waiting import wait_until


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


def test_consecutive_calls_share_one_thread(tmp_path: Path) -> None:
    async def play() -> set[threading.Thread]:
        return {await call_on_path(tmp_path, threading.current_thread) for _ in range(10)}

    assert len(asyncio.run(play())) == 1


def test_concurrent_calls_each_get_a_thread_and_few_threads_remain(tmp_path: Path) -> None:
    barrier = threading.Barrier(10)

    def meet() -> threading.Thread:
        barrier.wait()
        return threading.current_thread()

    async def play() -> list[threading.Thread]:
        return await asyncio.gather(*(call_on_path(tmp_path, meet) for _ in range(barrier.parties)))

    threads = asyncio.run(play())
    wait_until(
        lambda: sum(each.is_alive() for each in threads) <= SPARE_THREADS_MAX, "the other threads exit"
    )


@pytest.mark.real_time
def test_timeout_spares_the_process_of_an_earlier_call(tmp_path: Path) -> None:
    release = threading.Event()

    async def play() -> subprocess.Popen[bytes]:
        process = await call_on_path(tmp_path, lambda: subprocess.Popen(["cat"], stdin=subprocess.PIPE))
        with pytest.raises(PathHangs):
            await call_on_path(tmp_path, release.wait, timeout_s=0.05)
        release.set()
        return process

    process = asyncio.run(play())
    process.communicate()
    assert process.returncode == 0


def test_error_of_the_work_reaches_the_caller(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        asyncio.run(call_on_path(tmp_path, (tmp_path / "missing").read_bytes))
