"""Monitor of one remote command: a small process of its own, so that the command goes on when the agent ends.

`python -I -S command_monitor.py FOLDER LIMIT_S` reads the command from its standard input and writes to FOLDER:

- `output.N`: the output in frames, see `append_frame`. Old files are deleted when there are too many.
- `monitor`: the pid of this process, which locks the file while it lives.
- `end`: how the command ended, as `Ending` has it.
- `errors`: the standard error of this process, which the agent opens for it. Empty unless the monitor itself fails.

An agent that reads the output locks `reader`. The command then waits for it when it is slow. Without a reader the oldest
output is deleted, and the command goes on.

SIGTERM ends the command and its whole process group. This file imports little, as it is started for every command, and
nothing after its start, as an upgrade may replace the code.
"""

# ruff: noqa: PTH104, PTH108, PTH110  (pathlib takes longer to load than all the rest)

from __future__ import annotations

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

OUTPUT, MONITOR, READER, END, ERRORS = "output", "monitor", "reader", "end", "errors"
STDOUT, STDERR, LOST = "out", "err", "lost"
"""Kinds of a frame. A frame LOST has the number of bytes that could not be written, as on a full disk."""
KINDS = (STDOUT, STDERR, LOST)
FRAME_HEAD_BYTES = 5
PIECE_BYTES = 32 * 2**10
FILE_BYTES = 2**20
FILES_MAX = 16
"""Files of FILE_BYTES that the output of one command takes at most."""
OUTPUT_GRACE_S = 0.5
"""Time for which output is still read after the program ended, because its background processes may keep the pipes
open.
"""
TERMINATE_TIMEOUT_S = 3.0
"""Time between SIGTERM and SIGKILL."""
FULL_PAUSE_S, FULL_PAUSE_MAX_S = 0.02, 0.5
"""Time between two looks for room. It grows while the reader takes nothing."""
IDLE_S = 60.0
READY, STARTED = b"ready\n", b"started\n"


def output_file(folder: str, number: int) -> str:
    return f"{folder}/{OUTPUT}.{number}"


def request(argv: list[str]) -> bytes:
    """Encodes a command for the monitor's standard input. An incomplete request starts nothing. Raises ValueError if a word
    can't be an argument of a program."""
    if any("\0" in word for word in argv):
        raise ValueError("an argument contains a null character")
    return b"\0".join([str(len(argv)).encode(), *map(os.fsencode, argv)]) + b"\0"


class Output:
    """Writes the output of the command to numbered files."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._first = self._last = 0
        self._size = self._lost = 0
        self._reader = os.open(f"{folder}/{READER}", os.O_RDWR | os.O_CREAT, 0o600)
        self._file = self._open()

    def has_room(self) -> bool:
        """Returns False while a reader is behind by as much as may be kept. Without a reader the oldest file is deleted."""
        if self._size < FILE_BYTES:
            return True
        while self._first < self._last and not os.path.exists(output_file(self._folder, self._first)):
            self._first += 1  # read, and deleted by the agent
        if self._last - self._first + 1 >= FILES_MAX:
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
            self._last += 1
            self._size, self._file = 0, self._open()
        if self._lost and self._write(LOST, b"%d" % self._lost):
            self._lost = 0
        if not self._write(kind, data):
            while self._first < self._last:
                self._delete_oldest()
            if not self._write(kind, data):
                self._lost += len(data)

    def _write(self, kind: str, data: bytes) -> bool:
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
        path = output_file(self._folder, self._last)
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def _delete_oldest(self) -> None:
        try:
            os.unlink(output_file(self._folder, self._first))
        except OSError:
            pass
        self._first += 1


class Command:
    """The running command. Its process leads a session and a process group of its own."""

    def __init__(self, argv: list[str], timeout_s: float) -> None:
        self.pipes: dict[int, str] = {}
        ends = []
        for kind in (STDOUT, STDERR):
            read, write = os.pipe()
            self.pipes[read] = kind
            ends.append(write)
        self.pid = spawn(argv, stdout=ends[0], stderr=ends[1])
        for write in ends:
            os.close(write)
        self.exit = end_of_child(self.pid)
        self.status: int | None = None
        self.timed_out = False
        self._limit_at = time.monotonic() + timeout_s if timeout_s else None
        self._kill_at: float | None = None

    def terminate(self) -> None:
        if self._kill_at is None:
            self._kill_at = time.monotonic() + TERMINATE_TIMEOUT_S
            self.signal_group(signal.SIGTERM)
            self.signal_group(signal.SIGCONT)

    def signal_group(self, number: int) -> None:
        try:
            os.killpg(self.pid, number)
        except (ProcessLookupError, PermissionError):
            pass

    def check_times(self) -> float:
        """Ends the command at its time limit, and kills what is left after SIGTERM. Returns the seconds until the next
        check."""
        now = time.monotonic()
        if self._limit_at is not None and now >= self._limit_at and self.status is None:
            self._limit_at = None
            self.timed_out = True
            self.terminate()
        if self._kill_at is not None and now >= self._kill_at:
            self._kill_at = None
            self.signal_group(signal.SIGKILL)
        times = [at for at in (self._limit_at, self._kill_at) if at is not None]
        return max(0.0, min(times) - now) if times else IDLE_S

    def note_exit(self) -> None:
        """Sets `status`, and leaves the process a zombie: until it is collected, the number of its group can't be reused, so
        a signal to the group reaches only processes of this command."""
        end = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        assert end is not None
        self.status = end.si_status if end.si_code == os.CLD_EXITED else 128 + end.si_status

    def kill_rest(self) -> None:
        """Kills the other processes of a terminated command when their time is over. Without a termination they are left
        alone."""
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


def end_of_child(pid: int) -> int:
    """Returns a descriptor that is readable once the child has ended. A pidfd would need Linux 5.3."""
    reading, writing = os.pipe()

    def wait() -> None:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        os.close(writing)

    _thread.start_new_thread(wait, ())
    return reading


def read_output(command: Command, output: Output, wake: int) -> None:
    """Writes the output down until the command has ended."""
    poll = select.poll()
    poll.register(wake, select.POLLIN)
    poll.register(command.exit, select.POLLIN)
    open_pipes = dict(command.pipes)
    listening = False
    quiet_at, pause_s = 0.0, FULL_PAUSE_S
    while command.status is None or open_pipes:
        room = output.has_room()
        if room != listening:
            for pipe in open_pipes:
                poll.register(pipe, select.POLLIN) if room else poll.unregister(pipe)
            listening = room
        left_s = command.check_times()
        pause_s = FULL_PAUSE_S if room else min(FULL_PAUSE_MAX_S, pause_s * 1.05)
        if not room:
            left_s = min(left_s, pause_s)
        elif command.status is not None:
            left_s = max(0.0, quiet_at - time.monotonic())
        ready = poll.poll(left_s * 1000 + 1)
        if command.status is not None and not ready and room and time.monotonic() >= quiet_at:
            return
        for fd, _ in ready:
            if fd == wake:
                os.read(wake, 512)
                command.terminate()
            elif fd == command.exit:
                command.note_exit()
                poll.unregister(fd)
                quiet_at = time.monotonic() + OUTPUT_GRACE_S
            else:
                data = os.read(fd, PIECE_BYTES)
                if data:
                    output.append_frame(open_pipes[fd], data)
                    quiet_at = time.monotonic() + OUTPUT_GRACE_S
                else:
                    poll.unregister(fd)
                    del open_pipes[fd]


def write_whole(path: str, text: str) -> None:
    """Writes a file that readers see complete or not at all."""
    fd = os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    os.write(fd, text.encode())
    os.close(fd)
    os.rename(f"{path}.new", path)


def main(folder: str, timeout_s: float) -> None:
    if os.fork():
        os._exit(0)  # nobody has to collect the exit status of the other one, whichever agent runs then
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
    words = b""
    while piece := os.read(0, 2**16):
        words += piece
    count, _, rest = words.partition(b"\0")
    argv = [os.fsdecode(word) for word in rest.split(b"\0")[:-1]]
    if not count or len(argv) != int(count):
        return  # the agent ended before it had sent everything
    try:
        command = Command(argv, timeout_s)
    except OSError as error:
        os.write(1, b"%d\n" % (error.errno or 0))
        return
    os.write(1, STARTED)
    null = os.open(os.devnull, os.O_RDWR)
    for number in (0, 1):
        os.dup2(null, number)
    os.chdir("/")
    read_output(command, output, wake_read)
    write_whole(f"{folder}/{END}", f"{command.status} {int(command.timed_out)} {time.time_ns() // 1_000_000}")
    command.kill_rest()


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
    os._exit(0)  # nothing is buffered, and finalizing a forked interpreter copies most of its pages
