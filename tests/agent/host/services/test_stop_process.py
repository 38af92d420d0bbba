"""Tests of signalling a process that an operator saw in the list of processes."""

import asyncio
import os
import signal
import subprocess
import threading
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from agent.host.services import stop_process as stopping
from agent.host.services.stop_process import open_process, stop_process
from agent.protocol.ops.op_args import StopProcess
from agent.system.processes.process_id import boot_id, stat_of
from discovery.errors import Refused

pytestmark = pytest.mark.real_time


def as_listed(pid: int) -> StopProcess:
    stat = stat_of(pid)
    assert stat is not None
    return StopProcess(pid, stat.start, boot_id()[:8], "TERM")


@pytest.fixture
def stubborn() -> Iterator[subprocess.Popen[bytes]]:
    """A process that ignores SIGTERM."""
    with subprocess.Popen(
        ["sh", "-c", "trap '' TERM; echo; exec sleep 600"], stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        child.stdout.readline()
        yield child
        child.kill()


def test_process_that_ignores_term_is_reported_as_running_and_kill_ends_it(
    stubborn: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    args = as_listed(stubborn.pid)
    with monkeypatch.context() as patch:
        patch.setattr(stopping, "EXIT_WAIT_S", 0.1)
        result, state, reason = asyncio.run(stop_process(args, "web-1"))
    assert (result, state) == ("accepted", "stopping")
    assert "--signal KILL" in str(reason)

    assert asyncio.run(stop_process(replace(args, signal="KILL"), "web-1"))[:2] == ("done", "stopped")
    with pytest.raises(Refused, match="has already exited"):
        open_process(args, "web-1")
    assert stubborn.wait() == -signal.SIGKILL
    with pytest.raises(Refused, match="no such process"):
        open_process(args, "web-1")


def test_other_process_with_the_same_pid_is_not_signalled(stubborn: subprocess.Popen[bytes]) -> None:
    args = replace(as_listed(stubborn.pid), signal="KILL")
    earlier = replace(args, start_ticks=args.start_ticks - 1)
    other_boot = replace(args, boot=f"{int(args.boot, 16) ^ 1:08x}")
    for other in (earlier, other_boot, replace(args, boot="")):
        with pytest.raises(Refused, match=r"isn't the process that was listed|couldn't look up"):
            asyncio.run(stop_process(other, "web-1"))
    assert stubborn.poll() is None


def test_process_1_and_the_agent_with_its_threads_are_refused() -> None:
    for pid in (1, os.getpid()):
        with pytest.raises(Refused) as refusal:
            open_process(replace(as_listed(os.getpid()), pid=pid), "web-1")
        assert refusal.value.code == "off_limits"

    release = threading.Event()
    thread = threading.Thread(target=release.wait)
    thread.start()
    try:
        with pytest.raises(Refused, match="no such process"):
            open_process(as_listed(thread.native_id or 0), "web-1")
    finally:
        release.set()
