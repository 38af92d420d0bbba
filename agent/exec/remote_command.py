"""Starts a remote command under a monitor process, reads its output, and finds it again after an agent restart.

The monitor (`command_monitor`) gets its own systemd scope if the agent runs as a service. The command therefore
survives a restart, upgrade or crash of the agent, even if all processes of the agent's unit are killed.
"""

import asyncio
import contextlib
import fcntl
import logging
import math
import os
import pwd
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec

from agent.exec import command_monitor as monitor
from agent.host.services.systemd.own_scope import scope_argv
from agent.programs.supervisor.exec_errors import resource_error, start_error
from agent.programs.supervisor.launch import WITHHELD
from agent.system.files.disk_threads import write_in_order, write_later
from agent.system.files.path_calls import call_on_path, which
from agent.system.processes.descriptors import wait_readable
from agent.system.processes.machine import machine
from agent.system.processes.program import Program
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.links.flow import WINDOW_MAX_BYTES

logger = logging.getLogger(__name__)


KEEPALIVE_S = 5.0
"""Time without output after which an empty piece is yielded. A broken connection is only noticed by sending."""
SENT_FILES_RETAINED = 2 * WINDOW_MAX_BYTES // monitor.FILE_BYTES + 2
"""Number of output files retained after sending. A broken connection may lose a relay's window and the client's."""
POLL_MIN_S = 0.002
POLL_MAX_S = 0.05
EXIT_POLL_FRACTION = 0.005
"""The interval for polling a long command's exit, as a fraction of the time waited so far."""
EXIT_POLL_MAX_S = 0.5
SCOPE_TIMEOUT_S = 5.0
"""Timeout for systemd to create a scope. After that, the command starts in the agent's own unit."""
ERROR_CHARS_MAX = 200
RECORD = "command.json"
SHELL_COMMANDS = frozenset(
    [
        *("cd", "read", "export", "unset", "set", "source", ".", "alias", "ulimit", "umask", "exec", "eval"),
        *("type", "history", "for", "while", "if"),
    ]
)
"""Shell builtins and keywords, which don't exist as programs on most hosts."""
_OFFSET_BITS = 32
"""An output position has the offset within a file in this many low bits, and the file's number above them."""


class CommandRecord(msgspec.Struct, frozen=True):
    """Metadata of a running command, stored on disk so that the agent finds the command again after a restart."""

    op_id: str
    by: str
    fingerprint: str
    token: str
    """Secret that a client must present to resume reading the output."""
    started_at_ms: int


class CommandExit(msgspec.Struct, frozen=True):
    """Describes how a command exited."""

    status: int | None
    """Exit status as in a shell: 128 + N after signal N. None if the monitor was killed too, such as by a reboot."""
    timed_out: bool
    at_ms: int
    monitor_error: str = ""
    """The last line of the monitor's stderr, if the monitor itself failed."""


class OutputChunk(msgspec.Struct, frozen=True):
    """A chunk of stdout or stderr, or a keepalive if `kind` is empty. `position` is where the next chunk starts."""

    kind: str
    data: bytes
    position: int


def program_environment(extra: Mapping[str, str]) -> dict[str, str]:
    """Returns a command's environment: the agent's without private variables, plus login defaults and `extra`."""
    env = {name: value for name, value in os.environ.items() if not WITHHELD.fullmatch(name)}
    with log_and_ignore(logger, "looking up the agent's user", KeyError):
        user = pwd.getpwuid(os.geteuid())
        login = {"USER": user.pw_name, "LOGNAME": user.pw_name, "HOME": user.pw_dir, "SHELL": user.pw_shell}
        env = login | env
    return {**env, **extra}


async def is_installed(program: str) -> bool:
    """Returns True if the program can be found with the PATH and working directory of remote commands."""
    env = program_environment({})
    cwd = await _working_directory(env.get("HOME", "/"))
    try:
        return await call_on_path(program, partial(which, program, os.get_exec_path(env), cwd)) is not None
    except (OSError, ValueError) as error:
        logger.debug("looking up a program failed: %s", type(error).__name__)
        return False


async def _working_directory(home: str) -> str:
    """Returns the home directory, or `/` if the home directory is inaccessible or hangs."""
    with log_and_ignore(logger, "checking the home directory", OSError):
        if await call_on_path(home, lambda: os.access(home, os.X_OK)):
            return home
    return "/"


class RemoteCommand:
    """A running or finished command, whose state and output are stored in `folder`."""

    def __init__(self, folder: Path, record: CommandRecord) -> None:
        self.folder = folder
        self.record = record
        self.readers = 0
        """Number of clients that read the output now."""
        self.ending: CommandExit | None = None

    @classmethod
    async def start(
        cls,
        folder: Path,
        record: CommandRecord,
        argv: Sequence[str],
        extra_env: Mapping[str, str],
        timeout_s: float | None = None,
    ) -> RemoteCommand:
        """Starts a command. On failure, deletes `folder` and raises Refused with the code `no_program`."""
        env = program_environment(extra_env)
        cwd = await _working_directory(env.get("HOME", "/"))
        program = machine().program(Program(argv, env, cwd))
        env = dict(program.env or env)
        cwd = program.cwd or cwd
        try:
            await call_on_path(argv[0], program.look_up)
            await write_in_order(_create_folder, folder, record)
            request = monitor.request(list(program.argv))
            monitor_argv = [sys.executable, "-I", "-S", monitor.__file__, str(folder), str(timeout_s or 0)]
            scope = await scope_argv(f"run-{record.op_id.lower()}")
            start_monitor = partial(_start_monitor, scope, monitor_argv, folder, env, cwd)
            process = await call_on_path(folder, start_monitor, timeout_s=math.inf)
            response = b""
            if process is not None:
                send_request = partial(_send_request, process, request)
                response = await call_on_path(folder, send_request, timeout_s=math.inf)
        except (OSError, ValueError) as error:
            await write_in_order(shutil.rmtree, folder, ignore_errors=True)
            logger.debug("command %s can't start: %s", record.op_id, type(error).__name__)
            explanation = resource_error(error) if isinstance(error, OSError) else error
            raise Refused("no_program", f"{argv[0]}: {explanation}") from error

        if response != monitor.STARTED:
            logger.debug("command %s was not started by its monitor", record.op_id)
            last_line = _monitor_error(folder)
            await write_in_order(shutil.rmtree, folder, ignore_errors=True)
            if not response:
                cause = f"failed: {last_line}" if last_line else "was killed; try again"
                raise Refused("no_program", f"{argv[0]}: the process that starts it {cause}")
            is_command_line = len(argv) == 1 and len(argv[0].split()) > 1
            if is_command_line or argv[0] in SHELL_COMMANDS:
                advice = f"commands run without a shell; use `-- sh -c {shlex.quote(' '.join(argv))}`"
                raise Refused("no_program", f"{argv[0]}: {advice}")
            exec_error = OSError(int(response), os.strerror(int(response)), argv[0])
            raise Refused("no_program", await start_error(program, exec_error))
        return cls(folder, record)

    @classmethod
    def find(cls, folder: Path) -> RemoteCommand | None:
        """Returns the command that an earlier agent started in this folder, or None if it never began."""
        try:
            record = msgspec.json.decode((folder / RECORD).read_bytes(), type=CommandRecord)
        except OSError, msgspec.MsgspecError:
            return None
        return cls(folder, record)

    async def wait(self) -> CommandExit:
        """Waits until the command has exited."""
        pause_s = POLL_MIN_S
        started_at = time.monotonic()
        while self.ending is None:
            # Check the monitor first: it writes the result before it exits, so a result can't be missed.
            is_monitor_alive = self.monitor_pid() is not None
            self.ending = self.read_ending()
            if self.ending is None and not is_monitor_alive:
                logger.debug("command %s: its monitor exited without a result", self.record.op_id)
                self.ending = CommandExit(None, False, wall_ms(), _monitor_error(self.folder))
            if self.ending is None:
                long_pause_s = min(EXIT_POLL_MAX_S, EXIT_POLL_FRACTION * (time.monotonic() - started_at))
                await asyncio.sleep(max(pause_s, long_pause_s))
                pause_s = min(POLL_MAX_S, pause_s * 1.5)
        return self.ending

    async def output(self, position: int = 0) -> AsyncGenerator[OutputChunk]:
        """Yields the output from `position` until the command has exited and all output is read.

        A slow consumer eventually blocks the command, so that no output is dropped.
        """
        with (self.folder / monitor.READER).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            self.readers += 1
            try:
                pause_s = POLL_MIN_S
                yielded_at = time.monotonic()
                with contextlib.closing(_OutputReader(self.folder, position)) as reader:
                    while True:
                        has_exited = self.ending is not None
                        piece = reader.read()
                        if piece is None and has_exited:
                            return
                        if piece is None and time.monotonic() - yielded_at >= KEEPALIVE_S:
                            piece = OutputChunk("", b"", reader.position)
                        if piece is not None:
                            yield piece
                            pause_s = POLL_MIN_S
                            yielded_at = time.monotonic()
                            continue
                        await asyncio.sleep(pause_s)
                        pause_s = min(POLL_MAX_S, pause_s * 1.5)
            finally:
                self.readers -= 1

    def terminate(self) -> None:
        """Terminates the command's process group, with SIGKILL after `monitor.TERMINATE_TIMEOUT_S`.

        Does nothing if the command has exited, so its background processes keep running.
        """
        if self.ending is not None:
            return
        pid = self.monitor_pid()
        if pid is not None:
            logger.debug("terminating command %s", self.record.op_id)
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)

    def delete(self) -> None:
        write_later(self.folder, partial(shutil.rmtree, self.folder, ignore_errors=True))

    def monitor_pid(self) -> int | None:
        """Returns the pid of the process that supervises the command, or None if that process has exited.

        The process holds a lock on its pid file while it runs.
        """
        try:
            with (self.folder / monitor.MONITOR).open("rb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return int(file.read() or 0) or None
        except OSError, ValueError:
            pass
        return None

    def read_ending(self) -> CommandExit | None:
        try:
            status, timed_out, at_ms = (self.folder / monitor.END).read_text().split()
        except OSError, ValueError:
            return None
        return CommandExit(int(status), timed_out == "1", int(at_ms))


def _create_folder(folder: Path, record: CommandRecord) -> None:
    folder.mkdir(parents=True, mode=0o700)
    (folder / RECORD).write_bytes(msgspec.json.encode(record))


def last_output(folder: Path, min_bytes: int) -> bytes:
    """Returns the tail of a command's output: at least `min_bytes`, if that much is still stored."""
    output = b""
    for number in reversed(_file_numbers(folder)):
        content = Path(monitor.output_file(str(folder), number)).read_bytes()
        offset = 0
        chunks = []
        while offset + monitor.FRAME_HEAD_BYTES <= len(content):
            start = offset + monitor.FRAME_HEAD_BYTES
            end = start + int.from_bytes(content[offset + 1 : start], "big")
            if monitor.KINDS[content[offset]] != monitor.LOST:
                chunks.append(content[start:end])
            offset = end
        output = b"".join(chunks) + output
        if len(output) >= min_bytes:
            break
    return output


def _file_numbers(folder: Path) -> list[int]:
    """Returns the numbers of the existing output files, in ascending order."""
    names = [path.name for path in folder.iterdir()]
    return sorted(int(name.rpartition(".")[2]) for name in names if name.startswith(monitor.OUTPUT))


def _monitor_error(folder: Path) -> str:
    """Returns the last stderr line of the process that supervises a command; empty if there is none."""
    try:
        lines = (folder / monitor.ERRORS).read_text("utf-8", "backslashreplace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1].strip()[:ERROR_CHARS_MAX] if lines else ""


def _start_monitor(
    scope: Sequence[str], argv: Sequence[str], folder: Path, env: Mapping[str, str], cwd: str
) -> subprocess.Popen[bytes] | None:
    """Starts the process that supervises a command (its monitor). Returns None if the monitor exits immediately.

    `scope` is a command prefix that runs `argv` in its own systemd scope. If the prefix is empty or fails, `argv` is run
    directly.
    """
    if scope:
        process = _popen([*scope, *argv], folder, env, cwd)
        if _read_response(process, SCOPE_TIMEOUT_S) == monitor.READY:
            return process
        _kill_and_reap(process)
        logger.debug("the monitor didn't start in a systemd scope, so it starts in the agent's unit")
    process = _popen(argv, folder, env, cwd)
    if _read_response(process, None) == monitor.READY:
        return process
    _kill_and_reap(process)
    return None


def _popen(argv: Sequence[str], folder: Path, env: Mapping[str, str], cwd: str) -> subprocess.Popen[bytes]:
    pipe = subprocess.PIPE
    with (folder / monitor.ERRORS).open("wb") as errors:
        return subprocess.Popen(
            list(argv),
            stdin=pipe,
            stdout=pipe,
            stderr=errors,
            bufsize=0,
            cwd=cwd,
            env=dict(env),
            start_new_session=True,
        )


def _read_response(process: subprocess.Popen[bytes], timeout_s: float | None) -> bytes:
    assert process.stdout is not None
    if not wait_readable([process.stdout.fileno()], timeout_s):
        return b""
    return process.stdout.read(64) or b""


def _send_request(process: subprocess.Popen[bytes], request: bytes) -> bytes:
    """Sends a command line to the monitor process that will run it. Returns STARTED, an errno, or b"" if it has exited."""
    assert process.stdin is not None and process.stdout is not None
    with process, process.stdin as stdin:
        view = memoryview(request)
        with contextlib.suppress(BrokenPipeError):  # the monitor has exited, so the response is empty
            while view:
                view = view[stdin.write(view) :]
        stdin.close()
        return _read_response(process, None)


def _kill_and_reap(process: subprocess.Popen[bytes]) -> None:
    with process:
        process.kill()


class _OutputReader:
    """Reads a command's output from the numbered files that buffer it, and deletes old files once read."""

    def __init__(self, folder: Path, position: int) -> None:
        self._folder = str(folder)
        self._number = position >> _OFFSET_BITS
        self._offset = position % (1 << _OFFSET_BITS)
        self._file = -1
        self._has_skipped_files = False

    @property
    def position(self) -> int:
        return self._number << _OFFSET_BITS | self._offset

    def read(self) -> OutputChunk | None:
        """Returns the next chunk of output, or None if none is available yet."""
        while True:
            if self._file < 0 and not self._open():
                return None
            if self._has_skipped_files:
                self._has_skipped_files = False
                return self._gap_notice("earlier output")
            header = os.pread(self._file, monitor.FRAME_HEAD_BYTES, self._offset)
            if len(header) == monitor.FRAME_HEAD_BYTES:
                size = int.from_bytes(header[1:], "big")
                data = os.pread(self._file, size, self._offset + len(header))
                if len(data) < size:
                    return None
                self._offset += len(header) + size
                kind = monitor.KINDS[header[0]]
                if kind == monitor.LOST:
                    return self._gap_notice(f"{int(data):,} bytes of output")
                return OutputChunk(kind, data, self.position)
            # The file is complete only if it has no partial frame, and the monitor has started the next file.
            if header or not Path(monitor.output_file(self._folder, self._number + 1)).exists():
                return None
            if os.fstat(self._file).st_size > self._offset:
                continue  # The monitor appended a frame after the read above.
            self.close()
            self._number += 1
            self._offset = 0
            old_file = monitor.output_file(self._folder, self._number - 1 - SENT_FILES_RETAINED)
            write_later(old_file, partial(os.unlink, old_file))

    def _open(self) -> bool:
        """Opens the current output file, or a later one if it was deleted. Returns False if none exists yet."""
        number = next((n for n in _file_numbers(Path(self._folder)) if n >= self._number), None)
        if number is None:
            return False
        if number > self._number:
            self._has_skipped_files = True
            self._number = number
            self._offset = 0
        try:
            self._file = os.open(monitor.output_file(self._folder, number), os.O_RDONLY)
        except FileNotFoundError:
            return False
        return True

    def _gap_notice(self, description: str) -> OutputChunk:
        return OutputChunk(monitor.STDERR, f"[{description} could not be kept]\n".encode(), self.position)

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1
