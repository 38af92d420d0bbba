"""Runs one remote command from a small separate process, so that the command survives the agent's exit.

`python -I -S command_monitor.py FOLDER TIMEOUT_S` reads the command from stdin, and writes these files to FOLDER:

- `output.N`: the command's output in frames, see `append_frame`. At most FILES_MAX files are retained.
- `monitor`: the pid of this process, which holds a lock on the file until it exits.
- `end`: the exit status, 1 after a timeout or else 0, and the Unix time in milliseconds.
- `errors`: this process's stderr, which the agent redirects. Empty unless the monitor itself fails.

The agent locks the file `reader` while it reads the output, and a slow reader then blocks the command. Without a reader,
the oldest output is deleted and the command continues.

SIGTERM terminates the command and its whole process group. This module imports little, because it starts for every
command. It imports nothing after startup, because an upgrade may replace the code.
"""

# ruff: noqa: PTH104, PTH108, PTH110  (pathlib takes longer to load than all the rest)

import _thread
import errno
import fcntl
import os
import select
import sys
import time
import warnings  # noqa: F401  (os.execvpe would import it late)

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
else:
    import _signal as signal  # `signal` only adds enums, which take as long to load as Python takes to start

OUTPUT = "output"
MONITOR = "monitor"
READER = "reader"
END = "end"
ERRORS = "errors"
STDOUT = "out"
STDERR = "err"
LOST = "lost"
"""Kind of a frame that holds the number of bytes that couldn't be written, such as on a full disk."""
KINDS = (STDOUT, STDERR, LOST)
FRAME_HEAD_BYTES = 5
PIECE_BYTES = 128 * 2**10
FILE_BYTES = 2**20
FILES_MAX = 16
"""Maximum number of output files per command."""
OUTPUT_GRACE_S = 0.5
"""Time for which output is still read after the program ended, because its background processes may keep the pipes
open.
"""
TERMINATE_TIMEOUT_S = 3.0
"""Time between SIGTERM and SIGKILL."""
FULL_PAUSE_S = 0.02
FULL_PAUSE_MAX_S = 0.5
"""Maximum interval between checks for free space. The interval grows while the reader is stalled."""
IDLE_S = 60.0
READY = b"ready\n"
STARTED = b"started\n"


def output_file(folder: str, number: int) -> str:
    return f"{folder}/{OUTPUT}.{number}"


def request(argv: list[str]) -> bytes:
    """Encodes a command for the monitor's stdin. The leading argument count lets the monitor reject truncated input.

    Raises ValueError if an argument contains a null character or can't be encoded.
    """
    if any("\0" in argument for argument in argv):
        raise ValueError("an argument contains a null character")
    return b"\0".join([str(len(argv)).encode(), *map(os.fsencode, argv)]) + b"\0"


class Output:
    """Writes the output of the command to numbered files."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._first_number = self._last_number = 0
        self._size = self._lost_bytes = 0
        self._reader = os.open(f"{folder}/{READER}", os.O_RDWR | os.O_CREAT, 0o600)
        self._file = self._open()

    def has_room(self) -> bool:
        """Returns False while the output files are full and a reader still needs them.

        Without a reader, deletes the oldest file to make room.
        """
        if self._size < FILE_BYTES:
            return True
        while self._first_number < self._last_number and not os.path.exists(
            output_file(self._folder, self._first_number)
        ):
            self._first_number += 1  # read, and deleted by the agent
        if self._last_number - self._first_number + 1 >= FILES_MAX:
            try:
                fcntl.flock(self._reader, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                return False
            fcntl.flock(self._reader, fcntl.LOCK_UN)
            self._delete_oldest()
        return True

    def append_frame(self, kind: str, data: bytes) -> None:
        """Appends a frame: its kind as a byte, the length of the data in 4 bytes, and the data."""
        if self._size >= FILE_BYTES:
            os.close(self._file)
            self._last_number += 1
            self._file = self._open()
            self._size = 0
        if self._lost_bytes and self._write(LOST, b"%d" % self._lost_bytes):
            self._lost_bytes = 0
        if not self._write(kind, data):
            # The disk is probably full. Free the older files, and retry once.
            while self._first_number < self._last_number:
                self._delete_oldest()
            if not self._write(kind, data):
                self._lost_bytes += len(data)

    def _write(self, kind: str, data: bytes) -> bool:
        """Writes one frame. If the write fails, removes the partial frame and returns False."""
        frame = bytes([KINDS.index(kind)]) + len(data).to_bytes(4, "big") + data
        try:
            if os.write(self._file, frame) == len(frame):
                self._size += len(frame)
                return True
        except OSError:
            pass
        os.ftruncate(self._file, self._size)
        return False

    def _open(self) -> int:
        path = output_file(self._folder, self._last_number)
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def _delete_oldest(self) -> None:
        try:
            os.unlink(output_file(self._folder, self._first_number))
        except OSError:
            pass
        self._first_number += 1


class Command:
    """The running command. Its process leads a session and a process group of its own."""

    def __init__(self, argv: list[str], timeout_s: float) -> None:
        self.pipes: dict[int, str] = {}
        write_fds = []
        for kind in (STDOUT, STDERR):
            read, write = os.pipe()
            try:
                fcntl.fcntl(read, fcntl.F_SETPIPE_SZ, 2 * PIECE_BYTES)
            except OSError, AttributeError:  # the user's pipes are at their limit, or this isn't Linux
                pass
            self.pipes[read] = kind
            write_fds.append(write)
        self.pid = spawn(argv, stdout=write_fds[0], stderr=write_fds[1])
        for write in write_fds:
            os.close(write)
        self.exit = child_exit_fd(self.pid)
        self.status: int | None = None
        self.timed_out = False
        self._timeout_at = time.monotonic() + timeout_s if timeout_s else None
        self._kill_at: float | None = None

    def terminate(self) -> None:
        if self._kill_at is None:
            self._kill_at = time.monotonic() + TERMINATE_TIMEOUT_S
            self.signal_group(signal.SIGTERM)
            self.signal_group(signal.SIGCONT)

    def signal_group(self, number: int) -> None:
        try:
            os.killpg(self.pid, number)
        except ProcessLookupError, PermissionError:
            pass

    def enforce_deadlines(self) -> float:
        """Sends SIGTERM after the timeout, and SIGKILL after the grace period. Returns the seconds until the next
        check.
        """
        now = time.monotonic()
        if self._timeout_at is not None and now >= self._timeout_at and self.status is None:
            self._timeout_at = None
            self.timed_out = True
            self.terminate()
        if self._kill_at is not None and now >= self._kill_at:
            self._kill_at = None
            self.signal_group(signal.SIGKILL)
        deadlines = [at for at in (self._timeout_at, self._kill_at) if at is not None]
        return max(0.0, min(deadlines) - now) if deadlines else IDLE_S

    def read_exit_status(self) -> None:
        """Sets `status` without reaping the process.

        The zombie prevents reuse of its process group id, so a signal to the group reaches only this command's
        processes.
        """
        end = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        assert end is not None
        self.status = end.si_status if end.si_code == os.CLD_EXITED else 128 + end.si_status

    def kill_remaining(self) -> None:
        """Kills a terminated command's remaining processes after the grace period. Does nothing after a normal exit."""
        if self._kill_at is not None:
            time.sleep(max(0.0, self._kill_at - time.monotonic()))
            self.signal_group(signal.SIGKILL)


def spawn(argv: list[str], stdout: int, stderr: int) -> int:
    """Starts a program in a new session, and returns its pid. Raises OSError if it can't be executed.

    Importing `subprocess` would double the monitor's start time. `os.posix_spawn` lacks `setsid` in a Python that is
    built for old C libraries, as uv's and conda-forge's are.
    """
    env = {name: value for name, value in os.environ.items() if name != "INVOCATION_ID"}
    error_read, error_write = os.pipe()  # closed by a successful exec, like all descriptors that Python opens
    pid = os.fork()
    if pid == 0:
        try:
            os.setsid()
            os.dup2(os.open(os.devnull, os.O_RDWR), 0)
            os.dup2(stdout, 1)
            os.dup2(stderr, 2)
            for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
                signal.signal(ignored_by_python, signal.SIG_DFL)
            os.execvpe(argv[0], argv, env)
        except OSError as error:
            os.write(error_write, b"%d" % (error.errno or 0))
        except ValueError:  # the program's name is empty
            os.write(error_write, b"%d" % errno.ENOENT)
        finally:
            os._exit(127)
    os.close(error_write)
    error_number = os.read(error_read, 16)
    os.close(error_read)
    if error_number:
        os.waitpid(pid, 0)
        raise OSError(int(error_number), "exec failed")
    return pid


def child_exit_fd(pid: int) -> int:
    """Returns a descriptor that is readable once the child has ended. A pidfd would need Linux 5.3."""
    reading, writing = os.pipe()

    def wait() -> None:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        os.close(writing)

    _thread.start_new_thread(wait, ())
    return reading


def read_output(command: Command, output: Output, signal_fd: int) -> None:
    """Copies the command's stdout and stderr to `output` until the command has exited.

    Background processes may keep the pipes open after the exit, so reading then ends after OUTPUT_GRACE_S without
    output. `signal_fd` becomes readable when this process receives SIGTERM, which terminates the command.
    """
    poll = select.poll()
    poll.register(signal_fd, select.POLLIN)
    poll.register(command.exit, select.POLLIN)
    open_pipes = dict(command.pipes)
    is_polling_pipes = False
    grace_ends_at = 0.0
    pause_s = FULL_PAUSE_S
    while command.status is None or open_pipes:
        # Backpressure: while the files are full, the pipes aren't read, which blocks the command.
        has_room = output.has_room()
        if has_room != is_polling_pipes:
            _set_polling(poll, open_pipes, has_room)
            is_polling_pipes = has_room

        timeout_s = command.enforce_deadlines()
        if has_room:
            pause_s = FULL_PAUSE_S
            if command.status is not None:
                timeout_s = max(0.0, grace_ends_at - time.monotonic())
        else:
            # No event signals that there is room again, so check at slowly growing intervals.
            pause_s = min(FULL_PAUSE_MAX_S, pause_s * 1.05)
            timeout_s = min(timeout_s, pause_s)

        ready = poll.poll(timeout_s * 1000 + 1)
        is_drained = command.status is not None and not ready and has_room
        if is_drained and time.monotonic() >= grace_ends_at:
            return  # Only background processes still hold the pipes open.

        for fd, _ in ready:
            if fd == signal_fd:
                os.read(signal_fd, 512)
                command.terminate()
            elif fd == command.exit:
                command.read_exit_status()
                poll.unregister(fd)
                grace_ends_at = time.monotonic() + OUTPUT_GRACE_S
            else:
                data = os.read(fd, PIECE_BYTES)
                if data:
                    output.append_frame(open_pipes[fd], data)
                    grace_ends_at = time.monotonic() + OUTPUT_GRACE_S
                else:
                    poll.unregister(fd)
                    del open_pipes[fd]


def _set_polling(poll: select.poll, pipes: dict[int, str], is_enabled: bool) -> None:
    for pipe in pipes:
        if is_enabled:
            poll.register(pipe, select.POLLIN)
        else:
            poll.unregister(pipe)


def write_atomically(path: str, text: str) -> None:
    fd = os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    os.write(fd, text.encode())
    os.close(fd)
    os.rename(f"{path}.new", path)


def main(folder: str, timeout_s: float) -> None:
    if os.fork():
        os._exit(0)  # Orphan the child, so that no agent has to reap it.
    lock = os.open(f"{folder}/{MONITOR}", os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(lock, fcntl.LOCK_EX)
    os.write(lock, b"%d" % os.getpid())

    wake_read, wake_write = os.pipe()
    os.set_blocking(wake_write, False)
    signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
    signal.signal(signal.SIGTERM, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])  # the command inherits the mask

    output = Output(folder)
    os.write(1, READY)
    received = b""
    while chunk := os.read(0, 2**16):
        received += chunk
    count, _, rest = received.partition(b"\0")
    argv = [os.fsdecode(argument) for argument in rest.split(b"\0")[:-1]]
    if not count or len(argv) != int(count):
        return  # the agent ended before it had sent everything
    try:
        command = Command(argv, timeout_s)
    except OSError as error:
        os.write(1, b"%d\n" % (error.errno or 0))
        return
    os.write(1, STARTED)

    null = os.open(os.devnull, os.O_RDWR)
    for fd in (0, 1):
        os.dup2(null, fd)
    os.chdir("/")
    read_output(command, output, wake_read)
    write_atomically(
        f"{folder}/{END}", f"{command.status} {int(command.timed_out)} {time.time_ns() // 1_000_000}"
    )
    command.kill_remaining()


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
    os._exit(0)  # nothing is buffered, and finalizing a forked interpreter copies most of its pages
