"""A remote command as the agent sees it: started under a monitor, read by one client after another, and found again by
the next agent.

The monitor is a process of its own (`command_monitor`), in a systemd scope of its own where the agent is a service. So the
command outlives a restart, an upgrade and a crash of the agent, whatever ends the processes of the agent's unit.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import math
import os
import pwd
import select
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
from agent.process.event_log import wall_ms
from agent.process.machine import machine
from agent.process.program import Program
from agent.process.system.disk_threads import write_in_order, write_later
from agent.process.system.path_calls import call_on_path, which
from agent.programs.supervisor.exec_errors import resource_error, start_error
from agent.programs.supervisor.launch import WITHHELD
from discovery.errors import Refused

KEEPALIVE_S = 5.0
"""Time without output after which an empty piece is yielded. A broken connection is only noticed by sending."""
KEPT_BEHIND = 2
"""Files of output that are kept after they were sent, because the last pieces may be lost with a connection."""
POLL_MIN_S, POLL_MAX_S = 0.002, 0.05
LATE_SHARE, LATE_MAX_S = 0.005, 0.5
"""Delay with which the end of a long command is noticed: as a share of its time, and at most."""
SCOPE_TIMEOUT_S = 5.0
"""Time for systemd to make a scope. Without an answer the command starts in the agent's own unit."""
ERROR_CHARS_MAX = 200
RECORD = "command.json"
SHELL_COMMANDS = frozenset(
    [
        *("cd", "read", "export", "unset", "set", "source", ".", "alias", "ulimit", "umask", "exec", "eval"),
        *("type", "history", "for", "while", "if"),
    ]
)
"""Commands that every shell has itself. Most hosts have no program of that name."""
_OFFSET_BITS = 32


class CommandRecord(msgspec.Struct, frozen=True):
    """Data of a running command that is stored for the next agent process."""

    op_id: str
    by: str
    fingerprint: str
    token: str
    """Secret that a client shows to read on."""
    started_at_ms: int


class Ending(msgspec.Struct, frozen=True):
    """End of a command. `status` is as in a shell: 128 plus the signal's number for a killed program. None if the monitor
    was killed, too, as by a reboot."""

    status: int | None
    timed_out: bool
    at_ms: int
    monitor_error: str = ""
    """Last line of a monitor that failed by itself."""


class Piece(msgspec.Struct, frozen=True):
    """Output of one kind. `position` is where the next piece begins; an empty `kind` says only that the command lives."""

    kind: str
    data: bytes
    position: int


def program_environment(extra: Mapping[str, str]) -> dict[str, str]:
    """Environment of a program: the agent's without its private variables, completed as in a login of its user."""
    env = {name: value for name, value in os.environ.items() if not WITHHELD.fullmatch(name)}
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(os.geteuid())
        login = {"USER": user.pw_name, "LOGNAME": user.pw_name, "HOME": user.pw_dir, "SHELL": user.pw_shell}
        env = login | env
    return {**env, **extra}


def _needs_shell(argv: Sequence[str]) -> str:
    """Returns how to write a command that only a shell understands; empty if it doesn't look like one."""
    is_line = len(argv) == 1 and len(argv[0].split()) > 1
    if not is_line and argv[0] not in SHELL_COMMANDS:
        return ""
    return f"commands run without a shell; use `-- sh -c {shlex.quote(' '.join(argv))}`"


async def is_installed(program: str) -> bool:
    """Returns True if a command would find this program."""
    env = program_environment({})
    cwd = await _start_folder(env.get("HOME", "/"))
    try:
        return await call_on_path(program, partial(which, program, os.get_exec_path(env), cwd)) is not None
    except (OSError, ValueError):
        return False


async def _start_folder(home: str) -> str:
    """Returns the home directory, or the root directory if that can't be entered or doesn't answer."""
    with contextlib.suppress(OSError):
        if await call_on_path(home, lambda: os.access(home, os.X_OK)):
            return home
    return "/"


class RemoteCommand:
    """A command in its folder, running or ended."""

    def __init__(self, folder: Path, record: CommandRecord) -> None:
        self.folder = folder
        self.record = record
        self.readers = 0
        """Number of clients that read the output now."""
        self.ending: Ending | None = None

    @classmethod
    async def start(
        cls,
        folder: Path,
        record: CommandRecord,
        argv: Sequence[str],
        extra_env: Mapping[str, str],
        timeout_s: float | None = None,
    ) -> RemoteCommand:
        """Starts a command. Refused `no_program` if that fails; then nothing is left."""
        env = program_environment(extra_env)
        cwd = await _start_folder(env.get("HOME", "/"))
        program = machine().program(Program(argv, env, cwd))
        env = dict(program.env or env)
        cwd = program.cwd or cwd
        try:
            await call_on_path(argv[0], program.look_up)
            await write_in_order(_create_folder, folder, record)
            request = monitor.request(list(program.words))
            words = [sys.executable, "-I", "-S", monitor.__file__, str(folder), str(timeout_s or 0)]
            scope = await scope_argv(f"run-{record.op_id.lower()}")
            process = await call_on_path(
                folder, partial(_start_monitor, scope, words, folder, env, cwd), limit_s=math.inf
            )
            answer = (
                b""
                if process is None
                else await call_on_path(folder, partial(_send_request, process, request), limit_s=math.inf)
            )
        except (OSError, ValueError) as error:
            await write_in_order(shutil.rmtree, folder, ignore_errors=True)
            explanation = resource_error(error) if isinstance(error, OSError) else error
            raise Refused("no_program", f"{argv[0]}: {explanation}") from error
        if answer != monitor.STARTED:
            last_line = _monitor_error(folder)
            await write_in_order(shutil.rmtree, folder, ignore_errors=True)
            if not answer:
                cause = f"failed: {last_line}" if last_line else "was killed; try again"
                raise Refused("no_program", f"{argv[0]}: the process that starts it {cause}")
            exec_error = OSError(int(answer), os.strerror(int(answer)), argv[0])
            if advice := _needs_shell(argv):
                raise Refused("no_program", f"{argv[0]}: {advice}")
            raise Refused("no_program", await start_error(program, exec_error))
        return cls(folder, record)

    @classmethod
    def find(cls, folder: Path) -> RemoteCommand | None:
        """Returns the command that an earlier agent started in this folder, or None if it never began."""
        try:
            record = msgspec.json.decode((folder / RECORD).read_bytes(), type=CommandRecord)
        except (OSError, msgspec.MsgspecError):
            return None
        return cls(folder, record)

    async def wait(self) -> Ending:
        """Waits until the command has ended."""
        pause_s, began = POLL_MIN_S, time.monotonic()
        while self.ending is None:
            lives = self.monitor_pid() is not None  # first: a monitor writes the end before its own
            self.ending = self._read_ending()
            if self.ending is None and not lives:
                self.ending = Ending(None, False, wall_ms(), _monitor_error(self.folder))
            if self.ending is None:
                await asyncio.sleep(max(pause_s, min(LATE_MAX_S, LATE_SHARE * (time.monotonic() - began))))
                pause_s = min(POLL_MAX_S, pause_s * 1.5)
        return self.ending

    async def output(self, position: int = 0) -> AsyncGenerator[Piece, None]:
        """Yields the output from a position on, until the command has ended and all was read. The command waits while the
        caller doesn't take the next piece."""
        with (self.folder / monitor.READER).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            self.readers += 1
            try:
                pause_s, reported_at = POLL_MIN_S, time.monotonic()
                with contextlib.closing(_OutputReader(self.folder, position)) as reader:
                    while True:
                        ended = self.ending is not None
                        piece = reader.read()
                        if piece is None and ended:
                            return
                        if piece is None and time.monotonic() - reported_at >= KEEPALIVE_S:
                            piece = Piece("", b"", reader.position)
                        if piece is not None:
                            yield piece
                            pause_s, reported_at = POLL_MIN_S, time.monotonic()
                            continue
                        await asyncio.sleep(pause_s)
                        pause_s = min(POLL_MAX_S, pause_s * 1.5)
            finally:
                self.readers -= 1

    def terminate(self) -> None:
        """Ends the command with its whole process group, at the latest after `monitor.TERMINATE_TIMEOUT_S`. After a normal
        end background processes are left alone."""
        if self.ending is None and (pid := self.monitor_pid()) is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)

    def delete(self) -> None:
        write_later(self.folder, partial(shutil.rmtree, self.folder, ignore_errors=True))

    def monitor_pid(self) -> int | None:
        """Returns the pid of the monitor, which locks its file while it lives; None if it has ended."""
        try:
            with (self.folder / monitor.MONITOR).open("rb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return int(file.read() or 0) or None
        except (OSError, ValueError):
            pass
        return None

    def _read_ending(self) -> Ending | None:
        try:
            status, timed_out, at_ms = (self.folder / monitor.END).read_text().split()
        except (OSError, ValueError):
            return None
        return Ending(int(status), timed_out == "1", int(at_ms))


def _create_folder(folder: Path, record: CommandRecord) -> None:
    folder.mkdir(parents=True, mode=0o700)
    (folder / RECORD).write_bytes(msgspec.json.encode(record))


def last_output(folder: Path, least_bytes: int) -> bytes:
    """Returns at least the last `least_bytes` that a command has printed, as far as they are in its folder."""
    found = b""
    for number in reversed(_file_numbers(folder)):
        content, at, printed = Path(monitor.output_file(str(folder), number)).read_bytes(), 0, []
        while at + monitor.FRAME_HEAD_BYTES <= len(content):
            begin = at + monitor.FRAME_HEAD_BYTES
            end = begin + int.from_bytes(content[at + 1 : begin], "big")
            if monitor.KINDS[content[at]] != monitor.LOST:
                printed.append(content[begin:end])
            at = end
        found = b"".join(printed) + found
        if len(found) >= least_bytes:
            break
    return found


def _file_numbers(folder: Path) -> list[int]:
    """Returns the numbers of the files of output that are there."""
    names = [path.name for path in folder.iterdir()]
    return sorted(int(name.rpartition(".")[2]) for name in names if name.startswith(monitor.OUTPUT))


def _monitor_error(folder: Path) -> str:
    """Returns the last line that the monitor wrote to its standard error; empty if there is none."""
    try:
        lines = (folder / monitor.ERRORS).read_text("utf-8", "backslashreplace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1].strip()[:ERROR_CHARS_MAX] if lines else ""


def _start_monitor(
    scope: Sequence[str], words: Sequence[str], folder: Path, env: Mapping[str, str], cwd: str
) -> subprocess.Popen[bytes] | None:
    """Starts the monitor, if possible behind the words of `scope`. Returns None if the monitor ends at once."""
    if scope:
        process = _popen([*scope, *words], folder, env, cwd)
        if _read_answer(process, SCOPE_TIMEOUT_S) == monitor.READY:
            return process
        _abandon(process)
    process = _popen(words, folder, env, cwd)
    if _read_answer(process, None) == monitor.READY:
        return process
    _abandon(process)
    return None


def _popen(words: Sequence[str], folder: Path, env: Mapping[str, str], cwd: str) -> subprocess.Popen[bytes]:
    pipe = subprocess.PIPE
    with (folder / monitor.ERRORS).open("wb") as errors:
        return subprocess.Popen(
            list(words),
            stdin=pipe,
            stdout=pipe,
            stderr=errors,
            bufsize=0,
            cwd=cwd,
            env=dict(env),
            start_new_session=True,
        )


def _read_answer(process: subprocess.Popen[bytes], timeout_s: float | None) -> bytes:
    assert process.stdout is not None
    if not select.select([process.stdout], [], [], timeout_s)[0]:
        return b""
    return process.stdout.read(64) or b""


def _send_request(process: subprocess.Popen[bytes], request: bytes) -> bytes:
    """Sends the command to the monitor, and returns its answer: STARTED, or the number of the system's error."""
    assert process.stdin is not None and process.stdout is not None
    with process, process.stdin as stdin:
        view = memoryview(request)
        with contextlib.suppress(BrokenPipeError):  # the monitor has ended, and its answer is empty
            while view:
                view = view[stdin.write(view) :]
        stdin.close()
        return _read_answer(process, None)


def _abandon(process: subprocess.Popen[bytes]) -> None:
    with process:
        process.kill()


class _OutputReader:
    """Reads the frames that the monitor writes, and deletes the files that were read."""

    def __init__(self, folder: Path, position: int) -> None:
        self._folder = str(folder)
        self._number, self._offset = position >> _OFFSET_BITS, position % (1 << _OFFSET_BITS)
        self._file = -1
        self._missing = False

    @property
    def position(self) -> int:
        return self._number << _OFFSET_BITS | self._offset

    def read(self) -> Piece | None:
        """Returns the next piece, or None if there is none yet."""
        while True:
            if self._file < 0 and not self._open():
                return None
            if self._missing:
                self._missing = False
                return self._gap("earlier output")
            head = os.pread(self._file, monitor.FRAME_HEAD_BYTES, self._offset)
            if len(head) == monitor.FRAME_HEAD_BYTES:
                size = int.from_bytes(head[1:], "big")
                data = os.pread(self._file, size, self._offset + len(head))
                if len(data) < size:
                    return None
                self._offset += len(head) + size
                kind = monitor.KINDS[head[0]]
                if kind == monitor.LOST:
                    return self._gap(f"{int(data):,} bytes of output")
                return Piece(kind, data, self.position)
            if head or not Path(monitor.output_file(self._folder, self._number + 1)).exists():
                return None
            if os.fstat(self._file).st_size > self._offset:
                continue  # written since it was read
            self.close()
            self._number, self._offset = self._number + 1, 0
            read_file = monitor.output_file(self._folder, self._number - 1 - KEPT_BEHIND)
            write_later(read_file, partial(os.unlink, read_file))

    def _open(self) -> bool:
        """Opens the present file, or a later one if that was deleted. Returns False if there is none yet."""
        number = next((n for n in _file_numbers(Path(self._folder)) if n >= self._number), None)
        if number is None:
            return False
        if number > self._number:
            self._missing, self._number, self._offset = True, number, 0
        try:
            self._file = os.open(monitor.output_file(self._folder, number), os.O_RDONLY)
        except FileNotFoundError:
            return False
        return True

    def _gap(self, what: str) -> Piece:
        return Piece(monitor.STDERR, f"[{what} could not be kept]\n".encode(), self.position)

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1
