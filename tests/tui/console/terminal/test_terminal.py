"""Tests of the console on a real terminal: it restores the terminal, however it ends."""

import fcntl
import os
import pty
import re
import select
import signal
import struct
import sys
import termios
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

pytestmark = pytest.mark.real_time

ROOT = Path(__file__).resolve().parents[4]
LIMIT_S = 60.0
CONSOLE = """
import asyncio, sys
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_nodes import first_frame
from tests.tui.console.fake_client import send_done
from tui.console.app import QuarterdeckApp
client = FakeClient(first_frame())
async def connect():
    return client
app = QuarterdeckApp(connect, send_done)
{more}
app.run()
print("SENT", len(app.ctx.sent_ops.entries))
sys.exit(app.return_code or 0)
"""
STYLES = re.compile(rb"\x1b\[[0-9;?]*[a-zA-Z]")
LEFT_ALTERNATE, SHOWS_CURSOR = b"\x1b[?1049l", b"\x1b[?25h"


class Terminal:
    """A console on a pseudo-terminal of 80×24."""

    def __init__(self, pid: int, fd: int) -> None:
        self.pid, self.fd, self.seen = pid, fd, b""
        self.before = termios.tcgetattr(fd)
        self.status: int | None = None

    def read(self) -> None:
        if select.select([self.fd], [], [], 0.05)[0]:
            try:
                self.seen += os.read(self.fd, 65536)
            except OSError:  # the console has closed the terminal and is about to end
                time.sleep(0.005)

    def until_shown(self, text: bytes) -> None:
        end = time.monotonic() + LIMIT_S
        while text not in (plain := STYLES.sub(b"", self.seen)):
            assert time.monotonic() < end, plain[-2000:].decode()
            self.read()

    def types(self, *parts: bytes, apart_s: float = 0.12) -> None:
        """Sends bytes in parts, like a slow connection. Forgets the output so far."""
        self.seen = b""
        for at, part in enumerate(parts):
            time.sleep(apart_s if at else 0)
            os.write(self.fd, part)

    def until_ended(self) -> int:
        end = time.monotonic() + LIMIT_S
        while self.status is None:
            assert time.monotonic() < end, "still running"
            self.read()
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.status = os.waitstatus_to_exitcode(status)
        for _ in range(20):
            self.read()
        return self.status


@contextmanager
def terminal(more: str = "", shell: bool = False, **environment: str) -> Iterator[Terminal]:
    """Starts a console on a terminal; with `shell` a shell runs there instead, which can start the console."""
    argv = [sys.executable, "-c", CONSOLE.format(more=more)]
    pid, fd = pty.fork()
    if pid == 0:
        os.chdir(ROOT)
        os.environ |= {"TERM": "xterm-256color", **environment}
        if shell:
            os.environ |= {"CODE": argv[2], "PS1": "$ "}
            argv = ["/bin/bash", "--norc", "--noprofile", "-i"]
        os.execv(argv[0], argv)
    fcntl.ioctl(fd, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    here = Terminal(pid, fd)
    try:
        yield here
    finally:
        if here.status is None:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        os.close(fd)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_signal_restores_the_terminal(number: int, status: int) -> None:
    with terminal() as here:
        here.until_shown(b"alpha.compute.9e02f1")
        os.kill(here.pid, number)
        assert here.until_ended() == status
        assert LEFT_ALTERNATE in here.seen and SHOWS_CURSOR in here.seen
        assert termios.tcgetattr(here.fd)[3] == here.before[3]


FLOOD = """
import os, signal
from tui.console.terminal import shutdown
shutdown.EXIT_TIMEOUT_S = {timeout_s}
def flood():
    {first}
    for _ in range(1000):
        app._driver.write("x" * 10_000)
    os._exit(7)
app.actions.do_help = flood
"""
"""Makes `?` write more than Textual's output queue holds, without returning to the event loop."""


def test_output_to_a_closed_terminal_does_not_block() -> None:
    close_terminal = "main, side = os.openpty(); os.dup2(side, 2); os.close(main)"
    with terminal(FLOOD.format(timeout_s=600, first=close_terminal)) as here:
        here.until_shown(b"alpha.compute.9e02f1")
        here.types(b"?")
        assert here.until_ended() == 7


def test_sigterm_ends_a_console_that_is_blocked_on_its_output() -> None:
    stop_reading = "os.dup2(os.pipe()[1], 2); os.kill(os.getpid(), signal.SIGTERM)"
    with terminal(FLOOD.format(timeout_s=0.1, first=stop_reading)) as here:
        here.until_shown(b"alpha.compute.9e02f1")
        here.types(b"?")
        assert here.until_ended() == 143


def test_q_leaves_with_status_zero_and_a_whole_terminal() -> None:
    with terminal() as here:
        here.until_shown(b"alpha.compute.9e02f1")
        os.write(here.fd, b"q")
        assert here.until_ended() == 0
        assert LEFT_ALTERNATE in here.seen and SHOWS_CURSOR in here.seen


def test_ctrl_z_goes_to_the_shell_that_started_it_and_fg_comes_back() -> None:
    with terminal(shell=True) as here:
        here.types(f'{sys.executable} -c "$CODE"\n'.encode())
        here.until_shown(b"alpha.compute.9e02f1")
        here.types(b"\x1a")
        here.until_shown(b"Stopped")
        assert LEFT_ALTERNATE in here.seen and SHOWS_CURSOR in here.seen
        here.types(b"echo h''ere\n")
        here.until_shown(b"here")
        here.types(b"fg\n")
        here.until_shown(b"alpha.compute.9e02f1")
        here.types(b"q")
        here.until_shown(b"SENT 0")
        here.types(b"exit\n")
        assert here.until_ended() == 0


def test_ctrl_z_without_a_shell_behind_it_says_so_and_goes_on() -> None:
    with terminal() as here:
        here.until_shown(b"alpha.compute.9e02f1")
        here.types(b"\x1a")
        here.until_shown(b"not started from a shell")
        here.types(b"q")
        assert here.until_ended() == 0


PAGE = b"Overview"


def test_esc_and_a_key_in_one_burst_both_act_and_leave_no_input() -> None:
    with terminal() as here:
        here.until_shown(b"alpha.compute.9e02f1")
        for opened, shown in (
            (b"m", b"Enter to confirm"),
            (b"\x10cordon", b"Cordon the host"),
            (b":op_cordon", b":op_cordon"),
        ):
            here.types(opened)
            here.until_shown(shown)
            here.types(b"\x1b\r")
            here.until_shown(PAGE)
            here.types(b"\x1b4")
            here.until_shown(b"RETRY")
            here.types(b"1")
            here.until_shown(b"alpha.compute.9e02f1")
        here.types(b"m")
        here.until_shown(b"Enter to confirm")
        here.types(b"\x1bm\r")
        here.until_shown(b"press Enter again")
        here.types(b"\x1bq")
        assert here.until_ended() == 0
        assert b"SENT 0" in here.seen


def test_arrows_in_pieces_are_arrows() -> None:
    with terminal() as here:
        here.until_shown(b"alpha.compute.9e02f1")
        pieces = (
            b"\x1b",
            b"[B",
            b"\x1b",
            b"[",
            b"A",
            b"\x1b[",
            b"D",
            b"\x1bO",
            b"C",
            b"\x1b",
            b"[<35;1",
            b"0;5M",
        )
        here.types(*pieces, b"\r")
        here.until_shown(PAGE)
        here.types(b"q")
        assert here.until_ended() == 0
        assert b"SENT 0" in here.seen


def test_terminal_that_is_not_utf8_gets_plain_signs() -> None:
    with terminal(PYTHONIOENCODING="latin-1") as here:
        here.until_shown(b"alpha.compute.9e02f1")
        here.types(b"/caf\xe9")
        here.until_shown(b"/caf\xe9")
        here.types(b"\x1bm")
        here.until_shown(b"+- Put 1")
        assert b"\\u" not in here.seen


def test_bug_in_the_console_ends_with_one_line_and_no_traceback() -> None:
    break_it = "app.chrome.title = lambda cells: 1 / 0"
    with terminal(break_it) as here:
        assert here.until_ended() == 1
        after = here.seen.rpartition(LEFT_ALTERNATE)[2]
        assert b"qd: console: ZeroDivisionError" in after
        assert b"Traceback" not in here.seen and b"locals" not in here.seen
