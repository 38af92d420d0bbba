"""Starts programs, and runs short ones within a time limit.

A start lasts until the child has entered its directory and executed its program, so it is a call on those paths."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import NamedTuple

from agent.process.descendants import kill_descendants
from agent.process.host_text import host_text
from agent.process.machine import machine
from agent.process.process_id import ProcessEnd, ProcessId, end_of, signal_group
from agent.process.program import Program
from agent.process.system.path_calls import call_on_path

logger = logging.getLogger(__name__)

OUTPUT_MAX_BYTES = 64 * 1024
"""Bytes that are kept of the end of a program's output."""
START_ERRORS = (OSError, ValueError, subprocess.SubprocessError)
"""Errors of a program that can't be started. PathHangs is one of them."""

if sys.version_info < (3, 11, 5):
    # These versions keep the interpreter's lock during vfork, so a child that hangs would stop all threads.
    subprocess._USE_VFORK = False  # type: ignore[misc]


class Child(NamedTuple):
    """A process that leads a session of its own. Its owner reaps it by `release_process`."""

    pid: int
    pidfd: int

    def kill(self) -> None:
        """Kills the process with its whole group, and releases it."""
        signal_group(self.pidfd, self.pid, "", signal.SIGKILL)
        release_process(asyncio.get_running_loop(), self.pidfd)

    async def kill_with_descendants(self, mark: str | None = None) -> set[ProcessId]:
        """Like `kill`, but also kills the processes that left the group. Returns all processes that still ran."""
        try:
            return await asyncio.to_thread(kill_descendants, self.pid, mark)
        finally:
            self.kill()


async def start_program(
    program: Program, *, stdin: int | None, stdout: int | None, stderr: int | None, close_fds: bool = True
) -> Child:
    """Starts a program with no signal blocked. A stream that is None is /dev/null. Raises one of START_ERRORS;
    no process stays then, nor after a cancellation."""
    program = machine().program(program)
    with contextlib.ExitStack() as stack:
        copies = {}
        for fd in {stdin, stdout, stderr} - {None}:
            copies[fd] = os.dup(fd or 0)
            stack.callback(os.close, copies[fd])
        unclaimed = [stack.pop_all()]  # the thread may outlive this call; who takes the copies closes them

    def start() -> Child:
        program.look_up()
        with unclaimed.pop():
            streams = [copies.get(fd, subprocess.DEVNULL) for fd in (stdin, stdout, stderr)]
            return _start(program, streams, close_fds)

    try:
        return await call_on_path(program.cwd or program.words[0], start, discard=_discard)
    finally:
        with contextlib.suppress(IndexError):
            unclaimed.pop().close()


def _discard(child: Child) -> None:
    """Kills a program whose caller was cancelled during the start. The program may have started others by now."""
    kill_descendants(child.pid)
    child.kill()


def _start(program: Program, streams: Sequence[int], close_fds: bool) -> Child:
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    user, group, groups = program.account or (None, None, None)
    process = subprocess.Popen(
        list(program.words),
        stdin=streams[0],
        stdout=streams[1],
        stderr=streams[2],
        cwd=program.cwd,
        env=program.env,
        start_new_session=True,
        close_fds=close_fds,
        pass_fds=program.pass_fds,
        user=user,
        group=group,
        extra_groups=groups,
    )
    try:
        pidfd = os.pidfd_open(process.pid)
    except OSError:
        process.kill()
        process.wait()
        raise
    process.returncode = 0  # keeps Popen from reaping it
    return Child(process.pid, pidfd)


def release_process(loop: asyncio.AbstractEventLoop, pidfd: int) -> ProcessEnd | None:
    """Reaps a child and closes its pidfd. Returns None for a child that still runs; it is reaped when it has
    ended."""
    end = end_of(pidfd, reap=True)
    loop.remove_reader(pidfd)
    if end is None:
        loop.add_reader(pidfd, release_process, loop, pidfd)
    else:
        os.close(pidfd)
    return end


async def run_program(words: Sequence[str], timeout_s: float) -> tuple[int, str]:
    """Returns the exit status and the output of `run_to_end`. The status of a killed program is minus its signal."""
    end, output = await run_to_end(Program(words), timeout_s)
    return status_of(end), output


def status_of(end: ProcessEnd) -> int:
    """Returns the exit status, or minus the number of the signal, as `subprocess` does."""
    return -end.signal if end.signal is not None else end.status or 0


async def run_to_end(
    program: Program,
    timeout_s: float,
    *,
    given: bytes = b"",
    errors_only: bool = False,
    end_group: bool = False,
    keep_bytes: int = OUTPUT_MAX_BYTES,
) -> tuple[ProcessEnd, str]:
    """Runs a program with the input `given`. Returns its end, and the last `keep_bytes` of its output with its errors.

    Raises one of START_ERRORS, or TimeoutError. A timeout kills the program with its descendants. A cancellation
    kills its process group; with `end_group` so does its normal end."""
    loop = asyncio.get_running_loop()
    output = bytearray()
    with contextlib.ExitStack() as ours:
        with contextlib.ExitStack() as theirs:
            reading, stderr = os.pipe()
            ours.callback(_close, loop, reading)
            theirs.callback(os.close, stderr)
            os.set_blocking(reading, False)
            stdin = _input_pipe(loop, given, ours) if given else None
            if stdin is not None:
                theirs.callback(os.close, stdin)
            stdout = None if errors_only else stderr
            child = await start_program(program, stdin=stdin, stdout=stdout, stderr=stderr)
        ended = asyncio.Event()
        loop.add_reader(child.pidfd, ended.set)
        loop.add_reader(reading, _read_output, loop, reading, output, keep_bytes)
        try:
            async with asyncio.timeout(timeout_s):
                await ended.wait()
        except TimeoutError:
            logger.debug("killing program %s after its timeout", program.words[0])
            await child.kill_with_descendants()
            raise
        except BaseException as error:
            logger.debug("killing program %s after %s", program.words[0], type(error).__name__)
            child.kill()
            raise
        if end_group:
            signal_group(child.pidfd, child.pid, "", signal.SIGKILL)
        end = release_process(loop, child.pidfd)
        assert end is not None
        _read_output(loop, reading, output, keep_bytes)
    logger.debug("program %s ended with status %d", program.words[0], status_of(end))
    return end, host_text(bytes(output))


@contextlib.asynccontextmanager
async def open_output(words: Sequence[str], line_max_bytes: int) -> AsyncIterator[list[asyncio.StreamReader]]:
    """Runs a program until the end of the context, and yields its output and its errors. Raises one of START_ERRORS."""
    loop, ends = asyncio.get_running_loop(), []
    readers = [asyncio.StreamReader(line_max_bytes) for _ in range(2)]
    with contextlib.ExitStack() as ours:
        with contextlib.ExitStack() as theirs:
            for reader in readers:
                reading, writing = os.pipe()
                theirs.callback(os.close, writing)
                ends.append(writing)
                protocol = partial(asyncio.StreamReaderProtocol, reader)
                transport, _ = await loop.connect_read_pipe(protocol, os.fdopen(reading, "rb", 0))
                ours.callback(transport.close)
            child = await start_program(Program(words), stdin=None, stdout=ends[0], stderr=ends[1])
        ours.callback(child.kill)
        yield readers


def _input_pipe(loop: asyncio.AbstractEventLoop, given: bytes, stack: contextlib.ExitStack) -> int:
    """Returns the reading end of a pipe that delivers these bytes until the stack is closed."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    pipe, left = stack.enter_context(contextlib.ExitStack()), bytearray(given)
    pipe.callback(_close, loop, writing)

    def write() -> None:
        try:
            del left[: os.write(writing, left)]
        except BlockingIOError:
            return
        except OSError:  # the program doesn't read it
            left.clear()
        if not left:
            pipe.close()

    loop.add_writer(writing, write)
    return reading


def _close(loop: asyncio.AbstractEventLoop, fd: int) -> None:
    loop.remove_reader(fd)
    loop.remove_writer(fd)
    os.close(fd)


def _read_output(loop: asyncio.AbstractEventLoop, fd: int, output: bytearray, keep_bytes: int) -> None:
    """Reads a pipe and keeps its last bytes. Reads 1 MiB at most, so that it doesn't block the event loop."""
    for _ in range(16):
        try:
            data = os.read(fd, 65536)
        except OSError:
            return
        if not data:
            loop.remove_reader(fd)
            return
        output += data
        del output[:-keep_bytes]
