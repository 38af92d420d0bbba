"""Tests of finding a node whose process hangs."""

import os
import signal
import socket
import subprocess
import threading

import psutil
import pytest

from agent.system.home import RunEntry
from agent.system.home.hanging import hanging_text, is_hanging, kill_and_restart
from discovery.errors import LocalError

pytestmark = pytest.mark.real_time


def entry(process: psutil.Process, port: int) -> RunEntry:
    return RunEntry(
        process.pid, process.create_time(), "1" * 16, "", "web-1", "lab", "compute", f"127.0.0.1:{port}"
    )


@pytest.mark.parametrize(("greeting", "expected"), [(b"SSH-2.0-x\r\n", False), (b"", True)])
def test_process_that_greets_nobody_hangs(greeting: bytes, expected: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        if greeting:
            threading.Thread(target=lambda: server.accept()[0].sendall(greeting), daemon=True).start()
        assert (
            is_hanging(entry(psutil.Process(), server.getsockname()[1]), 5.0 if greeting else 0.05)
            is expected
        )


def test_process_that_does_not_listen_yet_or_has_ended_does_not_hang() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    assert not is_hanging(entry(psutil.Process(), port))
    with subprocess.Popen(["sleep", "60"]) as ended:
        gone = entry(psutil.Process(ended.pid), port)
        ended.kill()
    assert not is_hanging(gone)


def test_stopped_process_hangs_and_is_not_ended_if_it_is_no_agent() -> None:
    with subprocess.Popen(["sleep", "60"]) as stopped:
        of_sleep = entry(psutil.Process(stopped.pid), 1)
        os.kill(stopped.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, stopped.pid, os.WSTOPPED)
        try:
            assert is_hanging(of_sleep)
            with pytest.raises(LocalError, match="is no longer an agent"):
                kill_and_restart(of_sleep, log=None)  # type: ignore[arg-type]
            assert stopped.poll() is None
        finally:
            stopped.kill()


@pytest.mark.parametrize(("env", "cure"), [({"NOTIFY_SOCKET": "/run/x"}, "`kill -9 "), ({}, "`qd spawn ")])
def test_cure_for_an_agent_depends_on_who_starts_it(env: dict[str, str], cure: str) -> None:
    with subprocess.Popen(["/bin/cat"], env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as cat:
        cat.stdin.write(b"started\n")
        cat.stdin.flush()
        cat.stdout.readline()
        assert cure in hanging_text(entry(psutil.Process(cat.pid), 1))
