"""A fork server, which imports a program once and then forks a process for each start.

A forked process shows its own command line in the process table.
"""

import contextlib
import gc
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO

from agent.system.processes.descriptors import wait_readable

STATUS = struct.Struct("i")
REQUEST_BYTES = 128 * 1024
ARGV_PADDING_BYTES = 4096
"""Padding that reserves space for a child's command line, which must fit into the fork server's argv memory."""
_STAT_ARG_START = 45
_STAT_ARG_END = 46
"""Indexes of the argv memory's bounds among the fields of /proc/PID/stat that follow the process name."""


class ForkedProcess:
    """A process that the fork server started. Implements a subset of `subprocess.Popen`."""

    def __init__(self, args: Sequence[str], status_fd: int, stdin: IO[bytes] | None) -> None:
        self.args = list(args)
        self.stdin = stdin
        self._status_fd = status_fd
        self.returncode: int | None = None
        # The fork server writes the pid to the pipe, and later the wait status.
        pid_bytes = os.read(status_fd, STATUS.size)
        if not pid_bytes:
            raise OSError("the fork server has stopped")
        (self.pid,) = STATUS.unpack(pid_bytes)

    def __del__(self) -> None:
        os.close(self._status_fd)

    def poll(self) -> int | None:
        if self.returncode is None and wait_readable([self._status_fd], 0):
            status_bytes = os.read(self._status_fd, STATUS.size)
            if status_bytes:
                self.returncode = os.waitstatus_to_exitcode(STATUS.unpack(status_bytes)[0])
            elif not Path(f"/proc/{self.pid}").exists():
                self.returncode = 0  # the fork server ended first, so the status is unknown
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        deadline = None if timeout is None else time.monotonic() + timeout
        while (status := self.poll()) is None:
            remaining_s = None if deadline is None else deadline - time.monotonic()
            if remaining_s is not None and remaining_s <= 0:
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
            if wait_readable([self._status_fd], remaining_s):
                time.sleep(0.001)
        return status

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """Starts a fork server and requests processes from it.

    `command` runs the server, which must call `serve` with the socket whose descriptor is appended to the command.
    """

    def __init__(self, command: Sequence[str], env: Mapping[str, str], folder: Path | None = None) -> None:
        self._socket, server_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with server_socket:
            self._process = subprocess.Popen(
                [*command, str(server_socket.fileno()), " " * ARGV_PADDING_BYTES],
                pass_fds=(server_socket.fileno(),),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                env=dict(env),
                cwd=folder,
                start_new_session=True,
            )

    def start(
        self,
        args: Sequence[str],
        env: Mapping[str, str],
        *,
        stdout: int,
        stderr: int,
        stdin: int | None = None,
    ) -> ForkedProcess:
        """Forks a process with the command line `args` in the current directory. Raises OSError on failure.

        If `stdin` is None, the process reads from a pipe that closes when the caller exits.
        """
        # Uses json, because msgspec rejects text that is not UTF-8.
        request = json.dumps([list(args), dict(env), str(Path.cwd())]).encode()
        if len(request) > REQUEST_BYTES:
            raise OSError("too long for one message")
        status_read, status_write = os.pipe()
        stdin_write = None
        if stdin is None:
            stdin_read, stdin_write = os.pipe()
        else:
            stdin_read = stdin
        try:
            socket.send_fds(self._socket, [request], [stdin_read, stdout, stderr, status_write])
        finally:
            os.close(status_write)
            if stdin_write is not None:
                os.close(stdin_read)
        stdin_pipe = None if stdin_write is None else os.fdopen(stdin_write, "wb", buffering=0)
        return ForkedProcess(args, status_read, stdin_pipe)

    def close(self) -> None:
        """Stops the fork server. The processes that it started keep running."""
        self._socket.close()
        self._process.wait()


def serve(requests: socket.socket, child_main: Callable[[list[str]], object]) -> None:
    """Forks a child that calls `child_main(argv)` for each request, until the client closes the socket."""
    wake_read, wake_write = os.pipe()
    os.set_blocking(wake_write, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
    children: dict[int, int] = {}  # the status pipe of each pid
    gc.freeze()
    while True:
        readable = wait_readable([requests.fileno(), wake_read])
        if wake_read in readable:
            os.read(wake_read, 512)
            _report_exited_children(children)
            continue

        request, fds, _, _ = socket.recv_fds(requests, REQUEST_BYTES, 4)
        if not request:
            return
        *streams, status_write = fds
        pid = os.fork()
        if pid == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for fd in (wake_read, wake_write, requests.detach(), status_write, *children.values()):
                os.close(fd)
            _apply_request(streams, *json.loads(request))
            sys.exit(child_main(list(sys.orig_argv)))  # type: ignore[arg-type]

        for fd in streams:
            os.close(fd)
        children[pid] = status_write
        _send_status(status_write, pid)


def _report_exited_children(children: dict[int, int]) -> None:
    while children:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        status_write = children.pop(pid)
        _send_status(status_write, status)
        os.close(status_write)


def _send_status(status_write: int, status: int) -> None:
    with contextlib.suppress(BrokenPipeError):
        os.write(status_write, STATUS.pack(status))


def _apply_request(streams: list[int], args: list[str], env: dict[str, str], folder: str) -> None:
    """Gives the forked process the streams, arguments, environment and folder that were requested."""
    os.setsid()
    for number, fd in enumerate(streams):
        os.dup2(fd, number)
        os.close(fd)
    os.environ.clear()
    os.environ.update(env)
    os.chdir(folder)
    sys.orig_argv = args
    show_command_line(args)


def show_command_line(args: Sequence[str]) -> None:
    """Sets the command line that `ps` shows for this process, truncated to the size of the original."""
    import ctypes

    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start = int(fields[_STAT_ARG_START])
    end = int(fields[_STAT_ARG_END])
    text = b"\0".join(os.fsencode(argument) for argument in args)[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)
