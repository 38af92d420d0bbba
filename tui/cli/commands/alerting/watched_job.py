"""Runs the job of `qd heartbeat` as a shell would, and captures the end of the job's output.

A separate process, the relay, copies the output. The job therefore survives if `qd` is killed, and `qd` can exit with
the job even if the job leaves a background process that still writes.

This module keeps its imports minimal, because it must run the job even if the rest of `qd` is damaged.
"""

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

from agent.text.masking import without_first_line

TAIL_BYTES = 8192
READ_BYTES = 65536
DRAIN_READS = 32
"""Maximum reads per pipe after the job exits. Empties the largest pipe, but stops if a background process writes on."""
FORWARDED_SIGNALS = (
    "SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGALRM", "SIGABRT", "SIGCONT", "SIGWINCH",
)  # fmt: skip
SI_KERNEL = 0x80
"""The `si_code` of signals from a terminal. The job receives these signals directly, so they aren't forwarded."""

# The first byte of the relay's response. The relay stays if a background process still has the output open.
RELAY_EXITS = b"e"
RELAY_STAYS = b"s"

# The exit statuses that shells use.
NOT_FOUND = 127
NOT_EXECUTABLE = 126


def exec_job(argv: Sequence[str]) -> NoReturn:
    """Replaces this process with `argv`, after undoing Python's changes to signal handlers and the environment."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    environment = _original_environment()
    try:
        try:
            os.execvpe(argv[0], list(argv), environment)
        except OSError as error:
            if error.errno != errno.ENOEXEC:
                raise
        os.execve("/bin/sh", ["sh", "-c", 'exec "$0" "$@"', *argv], environment)  # a script without #!
    except (OSError, ValueError) as error:
        is_missing = isinstance(error, FileNotFoundError | ValueError)
        reason = "command not found" if is_missing else getattr(error, "strerror", error)
        with contextlib.suppress(OSError):
            os.write(2, os.fsencode(f"qd: {argv[0]}: {reason}\n"))
        os._exit(NOT_FOUND if is_missing else NOT_EXECUTABLE)


def _original_environment() -> dict[bytes, bytes]:
    """Returns the environment that this process was started with.

    `os.environ` differs: Python adds LC_CTYPE under cron's locale, and the Python of `qd deploy` adds SSL_CERT_FILE.
    """
    try:
        entries = [each.partition(b"=") for each in Path("/proc/self/environ").read_bytes().split(b"\0")]
    except OSError:
        return dict(os.environb)
    return {name: value for name, separator, value in entries if name and separator}


class WatchedJob:
    """The child process that `qd heartbeat` runs, such as a cron job, with its output captured.

    If the constructor raises an exception, the job has not started, and the caller can safely run it with `exec_job`.
    """

    def __init__(self, argv: Sequence[str]) -> None:
        self._signals = {signal.Signals[name] for name in FORWARDED_SIGNALS} | {signal.SIGCHLD}
        self._next_signal = signal.sigwaitinfo  # On a system without it, fail before the job starts.
        with contextlib.ExitStack() as cleanup, contextlib.ExitStack() as undo:
            sources, sinks = _open_outputs(cleanup)
            self._relay, relay_end = socket.socketpair()
            undo.enter_context(self._relay)
            cleanup.enter_context(relay_end)
            sigchld_handler = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, self._signals)
            undo.callback(signal.signal, signal.SIGCHLD, sigchld_handler)
            undo.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)

            self._relay_pid = os.fork()
            if self._relay_pid == 0:
                try:
                    _close_all_but({relay_end.fileno(), *sources, *sources.values()})
                    _Relay(sources).run(relay_end)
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
                    exec_job(argv)
                finally:
                    os._exit(NOT_EXECUTABLE)
            undo.pop_all()

    def wait(self) -> int:
        """Forwards signals until the job exits. Returns the exit status, or the negated number of a fatal signal."""
        leads_session = os.getsid(0) == os.getpid()
        while True:
            pid, status = os.waitpid(self._pid, os.WNOHANG)
            if pid:
                return os.waitstatus_to_exitcode(status)
            received = self._next_signal(self._signals)
            # A terminal signals the whole process group, except that a hangup goes only to the session leader.
            job_missed_signal = received.si_code != SI_KERNEL or (
                received.si_signo == signal.SIGHUP and leads_session
            )
            if received.si_signo != signal.SIGCHLD and job_missed_signal:
                with contextlib.suppress(OSError):
                    os.kill(self._pid, received.si_signo)

    def tail(self) -> bytes:
        """Waits until the job's output has been forwarded, and returns the end of that output, up to TAIL_BYTES."""
        tail = b""
        with contextlib.suppress(OSError):
            self._relay.shutdown(socket.SHUT_WR)
            while chunk := self._relay.recv(TAIL_BYTES):
                tail += chunk
            if tail.startswith(RELAY_EXITS):
                os.waitpid(self._relay_pid, 0)
        output = tail[1:]
        is_truncated = len(output) == TAIL_BYTES
        return without_first_line(output) if is_truncated else output


def exit_like_job(status: int) -> NoReturn:
    """Exits with the job's exit status. For a negative status, kills this process with the job's fatal signal."""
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
    """Creates the pipes that carry the job's stdout and stderr to the process that forwards them.

    Returns (sources, sinks), where `sources` maps each read end to the real descriptor (1 or 2), and `sinks` maps each
    real descriptor to a write end. If stdout and stderr are the same file, they share a pipe to keep the order of lines.
    An output that is a terminal gets a pseudo-terminal instead of a pipe.
    """
    files = {}
    for target in (0, 1, 2):
        try:
            stat = os.fstat(target)
            files[target] = stat.st_dev, stat.st_ino
        except OSError:
            # The descriptor is closed. Reserve its number so that no pipe gets it; exec closes it again.
            os.open(os.devnull, os.O_RDWR)

    sources: dict[int, int] = {}
    sinks: dict[int, int] = {}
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
            modes[1] &= ~termios.OPOST  # Output flags: the real terminal already translates line endings.
            termios.tcsetattr(sinks[target], termios.TCSANOW, modes)
            fcntl.ioctl(sinks[target], termios.TIOCSWINSZ, fcntl.ioctl(target, termios.TIOCGWINSZ, bytes(8)))
    return sources, sinks


def _close_all_but(keep_open: set[int]) -> None:
    """Closes all file descriptors except `keep_open`.

    The process that forwards a job's output can outlive the job, and must not keep an inherited lock or input open.
    """
    for descriptor in {int(each.name) for each in Path("/proc/self/fd").iterdir()} - keep_open:
        with contextlib.suppress(OSError):
            os.close(descriptor)


class _Relay:
    """Copies the job's output to the real stdout and stderr until all writers have closed their pipes."""

    def __init__(self, targets: dict[int, int]) -> None:
        self._targets = targets
        self._tail = b""

    def run(self, parent: socket.socket) -> None:
        """Copies output until all pipes close. Sends the output's tail to `parent` when that socket reaches EOF."""
        waiting = [parent.fileno()]
        while self._targets or waiting:
            ready, _, _ = select.select([*self._targets, *waiting], [], [])
            for source in self._targets.keys() & ready:
                self._copy(source)
            if waiting and waiting[0] in ready:
                for source in list(self._targets):
                    self._drain(source)
                with contextlib.suppress(OSError), parent:
                    parent.sendall((RELAY_STAYS if self._targets else RELAY_EXITS) + self._tail)
                waiting.clear()

    def _drain(self, source: int) -> None:
        for _ in range(DRAIN_READS):
            if not self._copy(source):
                return

    def _copy(self, source: int) -> bool:
        """Copies one chunk of output. Returns False if no data is available, or if either side has closed."""
        try:
            data = os.read(source, READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:  # A pseudo-terminal reports EOF as an error.
            data = b""
        self._tail = (self._tail + data)[-TAIL_BYTES:]
        if data and _write(self._targets[source], data):
            return True
        os.close(source)  # If the reader is gone, the job gets SIGPIPE, as it would without the relay.
        os.close(self._targets.pop(source))
        return False


def _write(target: int, data: bytes) -> bool:
    """Writes all data. Returns False if the reader is gone. Drops the data on other errors, such as a full disk."""
    while data:
        try:
            data = data[os.write(target, data) :]
        except BlockingIOError:
            select.select([], [target], [])
        except OSError as error:
            return error.errno != errno.EPIPE
    return True
