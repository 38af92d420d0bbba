"""Terminal of a console process: a pseudo-terminal with the size of the client's, or pipes if the client has no
terminal.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import termios
from typing import NamedTuple

from discovery.links import Terminal

IUTF8 = 0o40000
"""Input flag of Linux terminals: a backspace deletes a whole character."""


class Pty(NamedTuple):
    """File descriptors: `input_fd` for the client's input, `output_fds` with True for error output, and `child_fds` for
    the console process.
    """

    input_fd: int
    output_fds: dict[int, bool]
    child_fds: tuple[int, int, int]

    def close_child_fds(self) -> None:
        """Closes the descriptors of the console process, which has its own copies now."""
        for fd in set(self.child_fds):
            os.close(fd)

    def close(self) -> None:
        for fd in {self.input_fd, *self.output_fds}:
            os.close(fd)


def open_pty(terminal: Terminal | None) -> Pty:
    """Opens a new terminal or new pipes. OSError if the system has none left."""
    if terminal is not None:
        master, child = os.openpty()
        os.set_blocking(master, False)
        with contextlib.suppress(termios.error):
            flags = termios.tcgetattr(child)
            flags[0] |= IUTF8
            termios.tcsetattr(child, termios.TCSANOW, flags)
        resize(master, terminal.columns, terminal.lines)
        return Pty(master, {master: False}, (child, child, child))
    pipes: list[int] = []
    try:
        for _ in range(3):
            pipes += os.pipe()
    except OSError:
        for fd in pipes:
            os.close(fd)
        raise
    stdin, input, output, stdout, errors, stderr = pipes
    for fd in (input, output, errors):
        os.set_blocking(fd, False)
    return Pty(input, {output: False, errors: True}, (stdin, stdout, stderr))


def resize(master: int, columns: int, lines: int) -> None:
    """Sets the size of the terminal, which its processes are notified of."""
    size = struct.pack("HHHH", min(lines, 0xFFFF), min(columns, 0xFFFF), 0, 0)
    with contextlib.suppress(OSError):
        fcntl.ioctl(master, termios.TIOCSWINSZ, size)
