"""Runs the job of `qd heartbeat` as its shell would have, and keeps the end of its output.

The output passes through a process of its own, the relay. So the job goes on if `qd` is killed, and `qd` ends with the job
also if that leaves a program behind which still writes.

This module uses the standard library only: it runs the job also if the rest of `qd` is damaged.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys
import termios
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from agent.process.masking import without_first_line

TAIL_BYTES = 8192
READ_BYTES = 65536
DRAIN_READS = 32
"""Reads that empty the largest pipe, and end although a program that the job left behind keeps writing."""
PASSED_ON = (
    "SIGHUP",
    "SIGINT",
    "SIGQUIT",
    "SIGTERM",
    "SIGUSR1",
    "SIGUSR2",
    "SIGALRM",
    "SIGABRT",
    "SIGCONT",
    "SIGWINCH",
)
SI_KERNEL = 0x80
"""Origin of a terminal's signals, which the job gets by itself."""
RELAY_ENDS, RELAY_STAYS = b"e", b"s"
NOT_FOUND, NOT_EXECUTABLE = 127, 126


def exec_job(words: Sequence[str]) -> NoReturn:
    """Replaces this process by the job, and undoes what Python has changed at its start."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    environment = _first_environment()
    try:
        try:
            os.execvpe(words[0], list(words), environment)
        except OSError as error:
            if error.errno != errno.ENOEXEC:
                raise
        os.execve("/bin/sh", ["sh", "-c", 'exec "$0" "$@"', *words], environment)  # a script without #!
    except (OSError, ValueError) as error:
        missing = isinstance(error, FileNotFoundError | ValueError)
        reason = "command not found" if missing else getattr(error, "strerror", error)
        with contextlib.suppress(OSError):
            os.write(2, os.fsencode(f"qd: {words[0]}: {reason}\n"))
        os._exit(NOT_FOUND if missing else NOT_EXECUTABLE)


def _first_environment() -> dict[bytes, bytes]:
    """Returns the environment that this process was started with. Python adds LC_CTYPE under cron's locale, and that of
    `qd deploy` adds SSL_CERT_FILE."""
    try:
        entries = [each.partition(b"=") for each in Path("/proc/self/environ").read_bytes().split(b"\0")]
    except OSError:
        return dict(os.environb)
    return {name: value for name, mark, value in entries if name and mark}


class WatchedJob:
    """A job that runs. If the constructor raises an error, the job has not started and may be run without it."""

    def __init__(self, words: Sequence[str]) -> None:
        self._signals = {signal.Signals[name] for name in PASSED_ON} | {signal.SIGCHLD}
        self._next_signal = signal.sigwaitinfo  # other systems than Linux lack it
        with contextlib.ExitStack() as ours, contextlib.ExitStack() as undo:
            sources, sinks = _open_outputs(ours)
            self._relay, theirs = socket.socketpair()
            undo.enter_context(self._relay)
            ours.enter_context(theirs)
            on_child = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, self._signals)
            undo.callback(signal.signal, signal.SIGCHLD, on_child)
            undo.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            self._relay_pid = os.fork()
            if self._relay_pid == 0:
                try:
                    _close_all_but({theirs.fileno(), *sources, *sources.values()})
                    _Relay(sources).run(theirs)
                finally:
                    os._exit(0)
            self._pid = os.fork()
            if self._pid == 0:
                try:
                    for target, sink in sinks.items():
                        os.dup2(sink, target)
                    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
                        signal.signal(signal.SIGINT, signal.SIG_DFL)
                    undo.close()
                    exec_job(words)
                finally:
                    os._exit(NOT_EXECUTABLE)
            undo.pop_all()

    def wait(self) -> int:
        """Passes signals on until the job has ended. Returns its exit status, or minus the number of its signal."""
        leads_session = os.getsid(0) == os.getpid()
        while True:
            pid, status = os.waitpid(self._pid, os.WNOHANG)
            if pid:
                return os.waitstatus_to_exitcode(status)
            got = self._next_signal(self._signals)
            only_ours = got.si_code != SI_KERNEL or (got.si_signo == signal.SIGHUP and leads_session)
            if got.si_signo != signal.SIGCHLD and only_ours:
                with contextlib.suppress(OSError):
                    os.kill(self._pid, got.si_signo)

    def tail(self) -> bytes:
        """Returns the end of the job's output, once all of it has been passed on."""
        tail = b""
        with contextlib.suppress(OSError):
            self._relay.shutdown(socket.SHUT_WR)
            while more := self._relay.recv(TAIL_BYTES):
                tail += more
            if tail.startswith(RELAY_ENDS):
                os.waitpid(self._relay_pid, 0)
        output = tail[1:]
        is_truncated = len(output) == TAIL_BYTES
        return without_first_line(output) if is_truncated else output


def end_as(status: int) -> NoReturn:
    """Ends this process as the job has ended."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        sys.stderr.flush()
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with contextlib.suppress(OSError, ValueError):
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-status])
    os._exit(status if status >= 0 else 128 - status)


def _open_outputs(stack: contextlib.ExitStack) -> tuple[dict[int, int], dict[int, int]]:
    """Returns the real output for each end that the relay reads, and the job's end for each real output.

    Outputs that are one file share a pipe, so that their lines keep their order. A terminal gets a terminal."""
    files = {}
    for target in (0, 1, 2):
        try:
            found = os.fstat(target)
            files[target] = found.st_dev, found.st_ino
        except OSError:  # it is closed, and stays so for the job; no pipe may get its number
            os.open(os.devnull, os.O_RDWR)
    sources, sinks = dict[int, int](), dict[int, int]()
    for target in sorted(files.keys() - {0}):
        if sinks and files[1] == files[2]:
            sinks[target] = sinks[1]
            continue
        source, sinks[target] = os.openpty() if os.isatty(target) else os.pipe()
        stack.callback(os.close, source)
        stack.callback(os.close, sinks[target])
        os.set_blocking(source, False)
        sources[source] = target
        if os.isatty(target):
            modes = termios.tcgetattr(target)
            modes[1] &= ~termios.OPOST  # the real terminal turns line ends into its own
            termios.tcsetattr(sinks[target], termios.TCSANOW, modes)
            fcntl.ioctl(sinks[target], termios.TIOCSWINSZ, fcntl.ioctl(target, termios.TIOCGWINSZ, bytes(8)))
    return sources, sinks


def _close_all_but(kept: set[int]) -> None:
    """Closes the other descriptors: a lock or an input must not stay open longer than the job keeps it."""
    for descriptor in {int(each.name) for each in Path("/proc/self/fd").iterdir()} - kept:
        with contextlib.suppress(OSError):
            os.close(descriptor)


class _Relay:
    """Copies the job's output until no program has it open any more."""

    def __init__(self, targets: dict[int, int]) -> None:
        self._targets = targets
        self._tail = b""

    def run(self, parent: socket.socket) -> None:
        """Sends the tail when the parent closes its side."""
        waiting = [parent.fileno()]
        while self._targets or waiting:
            ready = select.select([*self._targets, *waiting], [], [])[0]
            for source in self._targets.keys() & ready:
                self._copy(source)
            if waiting and waiting[0] in ready:
                for source in list(self._targets):
                    all(self._copy(source) for _ in range(DRAIN_READS))
                with contextlib.suppress(OSError), parent:
                    parent.sendall((RELAY_STAYS if self._targets else RELAY_ENDS) + self._tail)
                waiting.clear()

    def _copy(self, source: int) -> bool:
        """Passes on what is there. Returns False if there was no data."""
        try:
            data = os.read(source, READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:  # the end of a terminal
            data = b""
        self._tail = (self._tail + data)[-TAIL_BYTES:]
        if data and _write(self._targets[source], data):
            return True
        os.close(source)  # without a reader the job gets SIGPIPE, as it would have
        os.close(self._targets.pop(source))
        return False


def _write(target: int, data: bytes) -> bool:
    """Returns False if the output has no reader any more. What a full disk refuses is dropped."""
    while data:
        try:
            data = data[os.write(target, data) :]
        except BlockingIOError:
            select.select([], [target], [])
        except OSError as error:
            return error.errno != errno.EPIPE
    return True
