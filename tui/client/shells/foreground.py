"""Runs a program, such as ssh, in the foreground of the console's terminal."""

import contextlib
import logging
import os
import signal
import subprocess
import sys
import termios
from collections.abc import Iterator, Sequence

from discovery.errors import LocalError

logger = logging.getLogger(__name__)


def run_in_terminal(command: Sequence[str]) -> int:
    """Runs a program in the foreground of the terminal, so that keys and signals reach it, and restores the terminal
    afterwards.

    Returns its exit status, or 128 plus the signal that killed it.
    """
    fd = sys.__stdin__.fileno() if sys.__stdin__ is not None else 0
    saved_attributes = termios.tcgetattr(fd)
    try:
        process = subprocess.Popen(list(command), process_group=0)
    except OSError as error:
        raise LocalError(f"{command[0]}: {error.strerror}; install it on this machine") from error

    try:
        with _sigttou_blocked():
            os.tcsetpgrp(fd, process.pid)
        while True:
            # The child is suspended if it uses the terminal before `tcsetpgrp`, and no shell is there to resume it.
            os.killpg(process.pid, signal.SIGCONT)
            _, status = os.waitpid(process.pid, os.WUNTRACED)
            if not os.WIFSTOPPED(status):
                break
        process.returncode = os.waitstatus_to_exitcode(status)
        logger.debug("foreground process %d exited with status %d", process.pid, process.returncode)
    finally:
        with _sigttou_blocked():
            os.tcsetpgrp(fd, os.getpgrp())
            termios.tcsetattr(fd, termios.TCSADRAIN, saved_attributes)
    return process.returncode if process.returncode >= 0 else 128 - process.returncode


@contextlib.contextmanager
def _sigttou_blocked() -> Iterator[None]:
    """Blocks SIGTTOU, with which the kernel would suspend this process for changing the terminal from the
    background."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
