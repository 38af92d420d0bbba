"""Starts child processes, and runs short programs with a timeout.

A start blocks until the child has changed its directory and executed the program. Either path can be on a hanging
mount, so every start goes through `call_on_path`.
"""

import asyncio
import contextlib
import fcntl
import logging
import os
import signal
import subprocess
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import NamedTuple

from agent.system.files.path_calls import call_on_path
from agent.system.processes.descendants import kill_descendants
from agent.system.processes.machine import machine
from agent.system.processes.process_id import ProcessEnd, ProcessId, poll_exit, signal_group
from agent.system.processes.program import Program

logger = logging.getLogger(__name__)

OUTPUT_MAX_BYTES = 64 * 1024
"""Default limit on a program's captured output. The end of the output is kept."""
START_ERRORS = (OSError, ValueError, subprocess.SubprocessError)
"""The exceptions raised when a program can't be started. OSError includes PathHangs."""


class Child(NamedTuple):
    """A child process that leads its own session. The owner must reap it with `release_process`."""

    pid: int
    pidfd: int

    def kill(self) -> None:
        """Kills the child's process group, reaps the child and closes the pidfd."""
        signal_group(self.pidfd, self.pid, "", signal.SIGKILL)
        release_process(asyncio.get_running_loop(), self.pidfd)

    async def kill_with_descendants(self, mark: str | None = None) -> set[ProcessId]:
        """Kills the child and its descendants, even those outside its process group. Returns the killed processes.

        If `mark` is given, processes whose MARK environment variable has that value are killed too.
        """
        try:
            return await asyncio.to_thread(kill_descendants, self.pid, mark)
        finally:
            self.kill()


async def start_program(
    program: Program, *, stdin: int | None, stdout: int | None, stderr: int | None, close_fds: bool = True
) -> Child:
    """Starts a program with no signals blocked. A stream that is None is connected to /dev/null.

    Raises one of START_ERRORS. No process is left behind after an error or a cancellation.
    """
    program = machine().program(program)
    with contextlib.ExitStack() as stack:
        copies = {}
        for fd in {stdin, stdout, stderr} - {None}:
            copies[fd] = os.dup(fd or 0)
            stack.callback(os.close, copies[fd])
        # The thread may outlive this call. Whichever of the two pops the stack closes the duplicated descriptors.
        unclaimed = [stack.pop_all()]

    def start() -> Child:
        program.look_up()
        with unclaimed.pop():
            streams = [copies.get(fd, subprocess.DEVNULL) for fd in (stdin, stdout, stderr)]
            return _start(program, streams, close_fds)

    try:
        return await call_on_path(program.cwd or program.argv[0], start, discard=_discard)
    finally:
        with contextlib.suppress(IndexError):
            unclaimed.pop().close()


def _discard(child: Child) -> None:
    """Kills a new child process and its descendants, after the caller stopped waiting for it to start."""
    kill_descendants(child.pid)
    child.kill()


def _start(program: Program, streams: Sequence[int], close_fds: bool) -> Child:
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    user, group, groups = program.account or (None, None, None)
    stdin, stdout, stderr = streams
    process = subprocess.Popen(
        list(program.argv),
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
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
    """Reaps a child, closes its pidfd, and returns its exit status.

    If the child is still running, returns None and does this cleanup when the child exits.
    """
    end = poll_exit(pidfd, reap=True)
    loop.remove_reader(pidfd)
    if end is None:
        loop.add_reader(pidfd, release_process, loop, pidfd)
    else:
        os.close(pidfd)
    return end


async def run_program(argv: Sequence[str], timeout_s: float) -> tuple[int, str]:
    """Runs a program, and returns (exit status, output). A negative status is the signal that killed the program."""
    end, output = await run_to_end(Program(argv), timeout_s)
    return status_of(end), output


def status_of(end: ProcessEnd) -> int:
    """Returns the exit status, or minus the number of the signal, as `subprocess` does."""
    return -end.signal if end.signal is not None else end.status or 0


async def run_to_end(
    program: Program,
    timeout_s: float,
    *,
    stdin_data: bytes = b"",
    errors_only: bool = False,
    end_group: bool = False,
    keep_bytes: int = OUTPUT_MAX_BYTES,
) -> tuple[ProcessEnd, str]:
    """Runs a program with `stdin_data` on stdin. Returns (exit status, the last `keep_bytes` of stdout and stderr).

    `errors_only` discards stdout. A timeout kills the program and its descendants. A cancellation kills its process
    group, as does a normal exit with `end_group`. Raises TimeoutError or one of START_ERRORS.
    """
    loop = asyncio.get_running_loop()
    output = bytearray()
    with contextlib.ExitStack() as parent_cleanup:
        with contextlib.ExitStack() as child_fds:
            read_fd, stderr = os.pipe()
            parent_cleanup.callback(_close, loop, read_fd)
            child_fds.callback(os.close, stderr)
            os.set_blocking(read_fd, False)
            stdin = _input_pipe(loop, stdin_data, parent_cleanup) if stdin_data else None
            if stdin is not None:
                child_fds.callback(os.close, stdin)
            stdout = None if errors_only else stderr
            child = await start_program(program, stdin=stdin, stdout=stdout, stderr=stderr)

        exited = asyncio.Event()
        loop.add_reader(child.pidfd, exited.set)
        loop.add_reader(read_fd, _read_output, loop, read_fd, output, keep_bytes)
        try:
            async with asyncio.timeout(timeout_s):
                await exited.wait()
        except TimeoutError:
            logger.debug("killing program %s after its timeout", program.argv[0])
            await child.kill_with_descendants()
            raise
        except BaseException as error:
            logger.debug("killing program %s after %s", program.argv[0], type(error).__name__)
            child.kill()
            raise

        if end_group:
            signal_group(child.pidfd, child.pid, "", signal.SIGKILL)
        end = release_process(loop, child.pidfd)
        assert end is not None
        _read_output(loop, read_fd, output, keep_bytes)
    logger.debug("program %s ended with status %d", program.argv[0], status_of(end))
    return end, output.decode(errors="backslashreplace")


@contextlib.asynccontextmanager
async def open_output(argv: Sequence[str], buffer_bytes: int) -> AsyncIterator[list[asyncio.StreamReader]]:
    """Runs a program until the `with` block ends, and yields [stdout, stderr]. Raises one of START_ERRORS."""
    loop = asyncio.get_running_loop()
    write_fds = []
    readers = [asyncio.StreamReader(buffer_bytes) for _ in range(2)]
    with contextlib.ExitStack() as parent_cleanup:
        with contextlib.ExitStack() as child_fds:
            for reader in readers:
                read_fd, write_fd = os.pipe()
                child_fds.callback(os.close, write_fd)
                write_fds.append(write_fd)
                protocol = partial(asyncio.StreamReaderProtocol, reader)
                transport, _ = await loop.connect_read_pipe(protocol, os.fdopen(read_fd, "rb", 0))
                parent_cleanup.callback(transport.close)
            # With a larger pipe, the program keeps working while its earlier output is processed.
            with contextlib.suppress(OSError, AttributeError):  # over the user's limit, or not Linux
                fcntl.fcntl(write_fds[0], fcntl.F_SETPIPE_SZ, buffer_bytes)
            child = await start_program(Program(argv), stdin=None, stdout=write_fds[0], stderr=write_fds[1])
        parent_cleanup.callback(child.kill)
        yield readers


def _input_pipe(loop: asyncio.AbstractEventLoop, data: bytes, stack: contextlib.ExitStack) -> int:
    """Returns the read end of a pipe to which the event loop writes `data`. Closing `stack` stops the writing."""
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    pipe = stack.enter_context(contextlib.ExitStack())
    unwritten = bytearray(data)
    pipe.callback(_close, loop, write_fd)

    def write() -> None:
        try:
            written = os.write(write_fd, unwritten)
            del unwritten[:written]
        except BlockingIOError:
            return
        except OSError:  # the program doesn't read it
            unwritten.clear()
        if not unwritten:
            pipe.close()

    loop.add_writer(write_fd, write)
    return read_fd


def _close(loop: asyncio.AbstractEventLoop, fd: int) -> None:
    loop.remove_reader(fd)
    loop.remove_writer(fd)
    os.close(fd)


def _read_output(loop: asyncio.AbstractEventLoop, fd: int, output: bytearray, keep_bytes: int) -> None:
    """Appends a pipe's data to `output`, keeping the last `keep_bytes`. Reads at most 1 MiB, to not stall the event loop."""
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
