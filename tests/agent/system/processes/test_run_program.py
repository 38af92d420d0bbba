"""Short programs with a time limit."""

import asyncio
import signal
from pathlib import Path

import psutil
import pytest

from agent.system.processes.process_id import is_any_group_running, stat_of
from agent.system.processes.program import Program
from agent.system.processes.run_program import run_program, run_to_end
from tests.waiting import wait_until

pytestmark = pytest.mark.real_time


def test_status_and_output_with_errors_are_returned_and_no_descriptor_stays() -> None:
    async def play() -> None:
        before = psutil.Process().num_fds()
        assert await run_program(["sh", "-c", "echo a; echo b >&2; exit 3"], 60) == (3, "a\nb\n")
        assert await run_program(["sh", "-c", "kill $$"], 60) == (-signal.SIGTERM, "")
        with pytest.raises(FileNotFoundError):
            await run_program(["/no/such"], 60)
        with pytest.raises(TimeoutError):
            await run_program(["sleep", "600"], 0.01)
        while psutil.Process().num_fds() > before:  # noqa: ASYNC110 - a killed child is reaped later
            await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(play(), 60))


@pytest.mark.parametrize(("script", "errors"), [("echo out; wc -c >&2", "1000000"), ("true", "")])
def test_input_larger_than_a_pipe_is_delivered_or_ignored(script: str, errors: str) -> None:
    work = run_to_end(Program(["sh", "-c", script]), 60, stdin_data=bytes(1_000_000), errors_only=True)
    end, output = asyncio.run(work)
    assert (end.status, output.strip()) == (0, errors)


def test_cancelled_program_is_killed_with_its_children(tmp_path: Path) -> None:
    file = tmp_path / "pids"

    async def play() -> None:
        script = f"sleep 600 & echo $$ $! >{file}.new; mv {file}.new {file}; wait"
        task = asyncio.create_task(run_program(["sh", "-c", script], 600))
        while not file.exists():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        task.cancel()
        await asyncio.wait([task])
        for pid in map(int, file.read_text().split()):
            while (found := stat_of(pid)) is not None and found.state != "Z":  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert task.cancelled()

    asyncio.run(asyncio.wait_for(play(), 60))


def test_timeout_kills_a_child_in_a_new_session(tmp_path: Path) -> None:
    file = tmp_path / "pid"
    with pytest.raises(TimeoutError):
        asyncio.run(run_program(["sh", "-c", f"setsid sleep 600 & echo $! >{file}; wait"], 1))
    wait_until(lambda: not is_any_group_running([int(file.read_text())]), "the child has ended")
