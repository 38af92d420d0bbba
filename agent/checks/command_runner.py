"""Runs the command of a check, and interprets its exit status and output as those of a Nagios plug-in."""

import asyncio
import contextlib
import fcntl
import logging
import os
import pwd
import signal
import time
from collections.abc import Collection
from functools import partial

from agent.checks.heartbeat_runs import quote_line
from agent.checks.own_commands import Outcome
from agent.protocol.lists.checks import DOWN, UNKNOWN, UP, WARNING
from agent.spec.check_rules import timeout_ms
from agent.spec.spec_file import CheckSpec
from agent.system.files.path_calls import call_on_path
from agent.system.processes.descendants import MARK, is_running
from agent.system.processes.process_id import ProcessEnd, ProcessId, poll_exit
from agent.system.processes.program import Account, Program
from agent.system.processes.run_program import START_ERRORS, Child, start_program
from agent.text.masking import Source, without_first_line
from agent.text.quantities import duration_text
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

DEFAULT_USER = "nobody"
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
KEPT_BYTES = 4096
CHUNK_BYTES = 64 * 1024
BURST_BYTES = 1024 * 1024
READ_PAUSE_S = 0.01
"""Pause after reading up to BURST_BYTES, so that a flood of output blocks the command and not the agent."""
KILL_WAITS_S = (0.05, 0.25, 1.0)
"""Delays between the tests of whether killed processes have ended."""
TRACEBACK = b"Traceback (most recent call last):"
_STATES: dict[int | None, str] = {0: UP, 1: WARNING, 2: DOWN, 3: UNKNOWN}


class CommandRunner:
    """Runs the commands of checks, and kills any processes that a command leaves behind."""

    def __init__(self) -> None:
        self._killed: dict[str, set[ProcessId]] = {}
        """Processes of the last run that timed out, by check name. They survive SIGKILL on a hung network mount."""

    async def run(self, check: CheckSpec) -> Outcome:
        """Runs a check's command once, and maps its exit status to a state as for a Nagios plug-in.

        The state is down if the command can't start, times out or has an unexpected status. Cancellation kills the
        command.
        """
        # A process on a hung network mount survives SIGKILL. Don't pile up more of them.
        survivor = await _find_survivor(self._killed.get(check.name, ()))
        if survivor is not None:
            logger.debug("check %s: skipped, because process %s still exists", check.name, survivor.pid)
            return Outcome(DOWN, f"an earlier run timed out and can't be killed (pid {survivor.pid})")
        self._killed.pop(check.name, None)

        # The command's descendants inherit this value in their environment, so they can be found and killed.
        mark = os.urandom(8).hex()
        with contextlib.ExitStack() as stack:
            try:
                # Looking up a user may block on a directory server.
                program = await call_on_path("/etc/passwd", partial(_program, check, mark))
                stdout = stack.enter_context(contextlib.closing(_OutputPipe(program.account)))
                stderr = stack.enter_context(contextlib.closing(_OutputPipe(program.account)))
                lifeline = stack.enter_context(contextlib.closing(_Lifeline()))
                program = program._replace(pass_fds=(lifeline.read_fd,))
                started_s = time.monotonic()
                child = await start_program(
                    program, stdin=None, stdout=stdout.write_fd, stderr=stderr.write_fd
                )
            except START_ERRORS as error:
                logger.debug("check %s: can't start: %s", check.name, type(error).__name__)
                return Outcome(DOWN, quote_line(Source.COMMAND_CHECK, _start_failure(check, error)))
            # From here on, the kernel kills the command if the agent dies.
            lifeline.attach(child.pid)
            try:
                # `end` is None after a timeout.
                end = await _wait_for_end(child, timeout_ms(check) / 1000)
                took_ms = round((time.monotonic() - started_s) * 1000, 1)
            finally:
                killed = await child.kill_with_descendants(mark)
            if end is not None and end.status == 1 and _has_crashed(stdout, stderr):
                # An interpreter prints its error last, after the stack trace.
                return Outcome(UNKNOWN, stderr.last_line(), took_ms)
            line = stdout.first_line() or stderr.first_line()

        if end is not None and end.status in _STATES:
            return Outcome(_STATES[end.status], line or end.describe(), took_ms)
        if end is None:
            self._killed[check.name] = killed
        cause = f"timed out after {duration_text(timeout_ms(check))}" if end is None else end.describe()
        logger.debug("check %s: %s", check.name, cause)
        return Outcome(DOWN, f"{cause}: {line}" if line else cause, took_ms)


class _Lifeline:
    """A pipe that makes the kernel kill a command's process group if the agent dies.

    The command inherits the read end, which is set up to send SIGKILL when the agent's write end closes.
    """

    def __init__(self) -> None:
        self.read_fd, self._write_fd = os.pipe()

    def attach(self, group: int) -> None:
        # The timeout still applies.
        with log_and_ignore(logger, "tying a command's lifetime to the agent", OSError):
            fcntl.fcntl(self.read_fd, fcntl.F_SETOWN, -group)
            fcntl.fcntl(self.read_fd, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(self.read_fd, fcntl.F_SETFL, os.O_ASYNC)

    def close(self) -> None:
        os.close(self.read_fd)
        os.close(self._write_fd)


class _OutputPipe:
    """A pipe that keeps the start and the end of a command's output, and discards the rest at a limited rate."""

    def __init__(self, account: Account | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._head = b""
        self._tail = b""
        self._total_bytes = 0
        self._pause: asyncio.TimerHandle | None = None
        self._read_fd, self.write_fd = os.pipe()
        os.set_blocking(self._read_fd, False)
        if account is not None:
            # A script can open /dev/stdout only if its user owns the pipe.
            with log_and_ignore(logger, "changing the owner of a command's output pipe", OSError):
                os.fchown(self.write_fd, account.uid, account.gid)
        self._listen()

    def _listen(self) -> None:
        self._loop.add_reader(self._read_fd, self._on_readable)

    def _on_readable(self) -> None:
        self._read()
        if len(self._head) == KEPT_BYTES:
            # A larger pipe lets a verbose command finish in time.
            with contextlib.suppress(OSError):  # not logged, because it would repeat on every read
                fcntl.fcntl(self._read_fd, fcntl.F_SETPIPE_SZ, BURST_BYTES)
        self._loop.remove_reader(self._read_fd)
        self._pause = self._loop.call_later(READ_PAUSE_S, self._listen)

    def _read(self) -> None:
        for _ in range(BURST_BYTES // CHUNK_BYTES):
            try:
                chunk = os.read(self._read_fd, CHUNK_BYTES)
            except BlockingIOError:
                return
            self._head += chunk[: KEPT_BYTES - len(self._head)]
            self._tail = (self._tail + chunk)[-KEPT_BYTES:]
            self._total_bytes += len(chunk)

    def is_blank(self) -> bool:
        self._read()
        return not self._head.strip() and not self._tail.strip()

    def has_traceback(self) -> bool:
        self._read()
        return TRACEBACK in self._head or TRACEBACK in self._tail

    def first_line(self) -> str:
        """Returns the first line that isn't blank, without performance data and secrets."""
        self._read()
        line, newline, _ = self._head.lstrip().partition(b"\n")
        is_truncated = not newline and len(self._head) == KEPT_BYTES
        # A secret may have a vertical bar, so the performance data is removed last.
        quoted = quote_line(
            Source.COMMAND_CHECK, line.decode(errors="backslashreplace"), is_truncated=is_truncated
        )
        return quoted.partition("|")[0].rstrip()

    def last_line(self) -> str:
        """Returns the last line that isn't blank, without secrets; the first line if the last one is too long."""
        self._read()
        is_truncated = self._total_bytes > len(self._tail)
        whole_lines = without_first_line(self._tail) if is_truncated else self._tail
        line = whole_lines.rstrip().rpartition(b"\n")[2].lstrip()
        return quote_line(Source.COMMAND_CHECK, line.decode(errors="backslashreplace")) or self.first_line()

    def close(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._read_fd)
        os.close(self._read_fd)
        os.close(self.write_fd)


def _has_crashed(stdout: _OutputPipe, stderr: _OutputPipe) -> bool:
    """Returns True if the output shows that exit status 1 means a crash, and not a Nagios warning, which uses stdout."""
    return stderr.has_traceback() or (stdout.is_blank() and not stderr.is_blank())


async def _wait_for_end(child: Child, timeout_s: float) -> ProcessEnd | None:
    """Waits for a process without reaping it. Returns None after a timeout."""
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    loop.add_reader(child.pidfd, ended.set)
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await ended.wait()
    finally:
        loop.remove_reader(child.pidfd)
    # If only the agent was stalled, the process has ended by now, and its result counts.
    return poll_exit(child.pidfd, reap=False)


async def _find_survivor(killed: Collection[ProcessId]) -> ProcessId | None:
    """Returns a killed process that still runs after a short wait, or None."""
    for delay_s in KILL_WAITS_S:
        if not any(map(is_running, killed)):
            return None
        await asyncio.sleep(delay_s)
    return next(filter(is_running, killed), None)


def _program(check: CheckSpec, mark: str) -> Program:
    """Prepares a check's command for execution, with its Unix user and a minimal environment.

    `mark` is put into the environment to identify the command's descendants. Does blocking I/O to look up the user, and
    raises ValueError if the user doesn't exist or can't be used.
    """
    user = _find_user(check.user or DEFAULT_USER)
    env = {"PATH": os.environ.get("PATH", DEFAULT_PATH), "LANG": "C.UTF-8", MARK: mark}
    inherited = ["TZ"]
    account = None
    if user is None or user.pw_uid == os.geteuid():
        inherited += ["USER", "LOGNAME", "HOME", "XDG_RUNTIME_DIR"]
    elif os.geteuid() == 0:
        account = Account(user.pw_uid, user.pw_gid, os.getgrouplist(user.pw_name, user.pw_gid))
    else:
        raise ValueError(f"only a root agent can switch to user {user.pw_name}; remove `user`")
    env |= {name: os.environ[name] for name in inherited if name in os.environ}
    if user is not None:
        env |= {"USER": user.pw_name, "LOGNAME": user.pw_name, "HOME": user.pw_dir}
    return Program(check.command or (), env, "/", account)


def _find_user(name: str) -> pwd.struct_passwd | None:
    """Looks up the Unix user that runs a check's command. Raises ValueError if the user doesn't exist.

    Returns None for the default user if the agent isn't root. The command then runs as the agent's own user.
    """
    if name == DEFAULT_USER and os.geteuid() != 0:
        return None
    try:
        return pwd.getpwnam(name)
    except KeyError:
        raise ValueError(f"user {name} doesn't exist on this host; create it or change `user`") from None


def _start_failure(check: CheckSpec, error: Exception) -> str:
    assert check.command is not None
    cause = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    if isinstance(error, PermissionError) and os.geteuid() == 0:
        cause += f" for user {check.user or DEFAULT_USER}"
    return f"can't start {check.command[0]}: {cause}"
