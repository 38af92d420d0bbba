"""Runs the console of one SSH session as a child process, connected to the client's terminal.

The child has none of the agent's keys. It requests links to the agent over an inherited socket, and each link carries
the client's login, so the child has exactly the client's rights. It is terminated when the client disconnects, or when
the client's key loses access.
"""

import asyncio
import fcntl
import logging
import os
import signal
import socket
import struct
import termios
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from agent.system.processes.program import Program
from agent.system.processes.run_program import START_ERRORS, Child, release_process, start_program, status_of
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.links import Link, StockSession, Terminal

logger = logging.getLogger(__name__)


LINKS_MAX = 16
"""Maximum number of open links per console process."""
INPUT_BUFFER_BYTES = 64 * 1024
"""Amount of buffered input above which reading from the client is paused."""
READ_BYTES = 64 * 1024
HANGUP_TIMEOUT_S = 2.0
SIGNAL_STATUS = 128
IUTF8 = 0o40000
"""Input flag of Linux terminals: a backspace deletes a whole character."""


class Pty(NamedTuple):
    """The file descriptors of a session's pseudo-terminal, or of its pipes if it has no terminal."""

    input_fd: int
    """The descriptor to which the agent writes the client's input."""
    output_fds: dict[int, bool]
    """The descriptors from which the agent reads the console's output. The value is True for stderr."""
    child_fds: tuple[int, int, int]
    """The console process's stdin, stdout and stderr."""

    def close_child_fds(self) -> None:
        """Closes the agent's copies of the file descriptors that the child process has inherited."""
        for fd in set(self.child_fds):
            os.close(fd)

    def close(self) -> None:
        for fd in {self.input_fd, *self.output_fds}:
            os.close(fd)


def open_pty(terminal: Terminal | None) -> Pty:
    """Opens a pseudo-terminal, or pipes if `terminal` is None. Raises OSError if the system has none left."""
    if terminal is not None:
        master, child = os.openpty()
        os.set_blocking(master, False)
        with log_and_ignore(logger, "enabling UTF-8 input", termios.error):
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
    stdin, stdin_writer, stdout_reader, stdout, stderr_reader, stderr = pipes
    for fd in (stdin_writer, stdout_reader, stderr_reader):
        os.set_blocking(fd, False)
    return Pty(stdin_writer, {stdout_reader: False, stderr_reader: True}, (stdin, stdout, stderr))


def resize(master: int, columns: int, lines: int) -> None:
    """Sets the terminal's size. The kernel then sends SIGWINCH to its foreground processes."""
    size = struct.pack("HHHH", min(lines, 0xFFFF), min(columns, 0xFFFF), 0, 0)
    with log_and_ignore(logger, "resizing a terminal", OSError):
        fcntl.ioctl(master, termios.TIOCSWINSZ, size)


class SessionInfo(msgspec.Struct, frozen=True):
    """The first message from the agent to the console process."""

    words: str | None
    """The command line that the SSH client sent, if any."""
    private: tuple[str, ...]
    """Folders that the console process must not access."""


class ConsoleProcess:
    """Connects one SSH session to its console process.

    `check_access` returns a refusal if the client has lost access, or else None.
    """

    def __init__(
        self,
        session: StockSession,
        info: SessionInfo,
        command: Sequence[str],
        env: Mapping[str, str],
        check_access: Callable[[], Refused | None],
    ) -> None:
        """Opens the session's terminal, and starts `command` on it in the background.

        Raises OSError if no pseudo-terminal is available.
        """
        self._session = session
        self._check_access = check_access
        self._loop = asyncio.get_running_loop()
        self._ended_event = asyncio.Event()
        self._refusal: Refused | None = None
        self._links: set[Link] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._input = bytearray()
        self._input_ended = self._input_paused = False
        pty = open_pty(session.terminal)
        self._input_fd: int | None = pty.input_fd
        self._output_fds = pty.output_fds
        self._control, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._control.setblocking(False)
        self._child: Child | None = None
        self._status = 1
        program = Program([*command, str(child_socket.fileno())], env, "/", pass_fds=(child_socket.fileno(),))
        self._starting = self._loop.create_task(self._start(program, info, pty, child_socket))
        self.resume_writing()

    async def _start(
        self, program: Program, info: SessionInfo, pty: Pty, child_socket: socket.socket
    ) -> None:
        stdin, stdout, stderr = pty.child_fds
        try:
            self._control.send(msgspec.json.encode(info))
            self._child = await start_program(program, stdin=stdin, stdout=stdout, stderr=stderr)
        except START_ERRORS as error:
            logger.debug("the console process can't start: %s", type(error).__name__)
            self._refusal = Refused("failed", f"the console can't start on its host: {error}")
            self._handle_exit()
            return
        finally:
            pty.close_child_fds()
            child_socket.close()
        self._loop.add_reader(self._control, self._handle_link_request)
        self._loop.add_reader(self._child.pidfd, self._handle_exit)
        # The session may have ended while the process was starting.
        if self._refusal is not None or self._session.ended:
            self._hang_up()

    @property
    def running(self) -> bool:
        return not self._ended_event.is_set()

    async def wait_finished(self) -> None:
        await self._ended_event.wait()

    # --- client

    def input_received(self, data: bytes) -> None:
        self._input += data
        self._write_input()

    def input_ended(self) -> None:
        self._input_ended = True
        self._write_input()

    def _write_input(self) -> None:
        """Writes as much buffered input as the process accepts now, and the rest when it is ready."""
        fd = self._input_fd
        if fd is None:
            self._input.clear()
            return
        try:
            while self._input:
                del self._input[: os.write(fd, self._input[:READ_BYTES])]
        except BlockingIOError:
            pass
        except OSError as error:
            logger.debug("dropping console input: %s", type(error).__name__)
            self._input.clear()
        self._loop.remove_writer(fd)
        if self._input:
            self._loop.add_writer(fd, self._write_input)
        elif self._input_ended and fd not in self._output_fds:
            # Closing a pipe signals EOF. A terminal's descriptor stays open, because it also carries the output.
            self._input_fd = None
            os.close(fd)

        is_buffer_full = len(self._input) > INPUT_BUFFER_BYTES
        if self._input_paused != is_buffer_full:
            self._input_paused = is_buffer_full
            self._session.pause_input(self._input_paused)

    def resized(self, columns: int, lines: int) -> None:
        if self._input_fd is not None and self._input_fd in self._output_fds:
            resize(self._input_fd, columns, lines)

    def pause_writing(self) -> None:
        for fd in self._output_fds:
            self._loop.remove_reader(fd)

    def resume_writing(self) -> None:
        for fd in self._output_fds:
            self._loop.add_reader(fd, self._forward_output, fd)

    def connection_lost(self) -> None:
        """Closes the terminal, because the client has disconnected."""
        for fd in list(self._output_fds):
            self._close(fd)
        if self._input_fd is not None:
            self._close(self._input_fd)
        self._hang_up()

    # --- process

    def _forward_output(self, fd: int) -> None:
        try:
            data = os.read(fd, READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""  # no process has the terminal open any more
        if data:
            self._session.write(data, error=self._output_fds[fd])
        else:
            self._close(fd)
            self._finish_session()

    def _close(self, fd: int) -> None:
        self._loop.remove_reader(fd)
        self._loop.remove_writer(fd)
        self._output_fds.pop(fd, None)
        if fd == self._input_fd:
            self._input_fd = None
        os.close(fd)

    def _handle_link_request(self) -> None:
        """Serves the console process's request for an RPC connection to the agent, by passing it a new socket."""
        try:
            link_request = self._control.recv(16)
        except BlockingIOError:
            return
        except OSError:
            link_request = b""
        if not link_request:
            self._loop.remove_reader(self._control)
            return
        if len(self._links) + len(self._tasks) >= LINKS_MAX:
            logger.debug("refusing a link: the console process already has %s", LINKS_MAX)
            self._control.send(b"busy")
            return
        own_socket, child_socket = socket.socketpair()
        with child_socket:
            socket.send_fds(self._control, [b"link"], [child_socket.fileno()])
        task = self._loop.create_task(self._open_link(own_socket))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _open_link(self, sock: socket.socket) -> None:
        link = await self._session.link_over(sock)
        self._links.add(link)

        def handle_close() -> None:
            self._links.discard(link)
            refusal = self._check_access()
            if refusal is not None:
                self.end(refusal)

        link.on_close(handle_close)

    # --- exit

    def end(self, refusal: Refused) -> None:
        """Terminates the console process, and shows the SSH user the message of `refusal` as the reason."""
        if self._refusal is None:
            logger.debug("ending an ssh console session: %s", refusal.code)
            self._refusal = refusal
            self._hang_up()

    def _hang_up(self) -> None:
        """Sends SIGHUP, and SIGKILL if the process is still running after HANGUP_TIMEOUT_S."""
        if not self._ended_event.is_set():
            self._signal(signal.SIGHUP)
            self._loop.call_later(HANGUP_TIMEOUT_S, self._signal, signal.SIGKILL)

    def _signal(self, number: int) -> None:
        if self._child is not None and not self._ended_event.is_set():
            signal.pidfd_send_signal(self._child.pidfd, number)

    def _handle_exit(self) -> None:
        if self._child is not None:
            exit_info = release_process(self._loop, self._child.pidfd)
            if exit_info is not None:
                self._status = status_of(exit_info)
        self._loop.remove_reader(self._control)
        self._control.close()
        self._ended_event.set()
        self._finish_session()

    def _finish_session(self) -> None:
        """Sends the exit status to the client after all output."""
        if self._ended_event.is_set() and not self._output_fds:
            status = self._status
            if self._refusal is not None:
                self._session.write(f"qd: {self._refusal.sentence}\r\n".encode(), error=True)
                status = 1
            self._session.exit(status if status >= 0 else SIGNAL_STATUS - status)
