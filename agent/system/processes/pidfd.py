"""Provides process file descriptors (pidfds) on Python builds and kernels that lack them.

Portable Python builds are compiled against old headers, and some omit the functions. Linux before 5.4, as in RHEL 8,
lacks the system calls. There a pipe replaces the pidfd, and a thread closes the pipe when the process exits.
"""

import errno
import os
import select
import signal
import threading
from pathlib import Path
from typing import Any
lazy import ctypes

# These system call numbers are the same on every architecture.
PIDFD_SEND_SIGNAL = 424
PIDFD_OPEN = 434
P_PIDFD = 3
CHECK_MS = 500
"""Interval for polling a process that is not a child, and so can't be waited for."""


def add_missing() -> None:
    """Adds the pidfd functions to the modules `os` and `signal` if they are missing or don't work."""
    if not (hasattr(os, "pidfd_open") and hasattr(os, "P_PIDFD") and hasattr(signal, "pidfd_send_signal")):
        _add_system_calls()
    if not _works():
        emulate()


def _works() -> bool:
    """Returns True if the kernel has pidfds that can be waited for."""
    try:
        fd = os.pidfd_open(os.getpid())
    except OSError:
        return False
    try:
        os.waitid(os.P_PIDFD, fd, os.WEXITED | os.WNOHANG)
    except ChildProcessError:
        return True
    except OSError:
        return False
    finally:
        os.close(fd)
    return True


def _add_system_calls() -> None:
    syscall = ctypes.CDLL(None, use_errno=True).syscall

    def call(*numbers: int) -> int:
        result = int(syscall(*(ctypes.c_long(number) for number in numbers)))
        if result < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return result

    def pidfd_open(pid: int, flags: int = 0) -> int:
        return call(PIDFD_OPEN, pid, flags)

    def pidfd_send_signal(fd: int, number: int, siginfo: None = None, flags: int = 0) -> None:
        call(PIDFD_SEND_SIGNAL, fd, number, 0, flags)

    _install(pidfd_open, pidfd_send_signal)


def _install(pidfd_open: Any, pidfd_send_signal: Any) -> None:
    os.__dict__.update(pidfd_open=pidfd_open, P_PIDFD=P_PIDFD)
    signal.__dict__.update(pidfd_send_signal=pidfd_send_signal)


def emulate() -> None:
    """Replaces the pidfd functions with an emulation that uses pipes and threads."""
    processes: dict[int, tuple[int, bytes]] = {}
    """Maps each emulated pidfd to (pid, start time)."""
    waitid = os.waitid

    def pidfd_open(pid: int, flags: int = 0) -> int:
        start = _start_time(pid)
        if not start:
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
        read_fd, write_fd = os.pipe()
        processes[read_fd] = pid, start
        threading.Thread(target=_close_on_exit, args=(pid, start, write_fd), daemon=True).start()
        return read_fd

    def pidfd_send_signal(fd: int, number: int, siginfo: None = None, flags: int = 0) -> None:
        pid, start = processes[fd]
        is_for_group = bool(flags)
        if _start_time(pid) != start:
            # The group may outlive its leader, but can't be distinguished from a new group with the same id.
            code = errno.EINVAL if is_for_group else errno.ESRCH
            raise OSError(code, os.strerror(code))
        if is_for_group:
            os.killpg(pid, number)
        else:
            os.kill(pid, number)

    def wait(idtype: int, number: int, options: int) -> Any:
        if idtype == P_PIDFD:
            pid, _ = processes[number]
            return waitid(os.P_PID, pid, options)
        return waitid(idtype, number, options)

    _install(pidfd_open, pidfd_send_signal)
    os.__dict__.update(waitid=wait)


def _start_time(pid: int, zombies: bool = True) -> bytes:
    """Returns the start time field of /proc/PID/stat, or b"" if the process doesn't exist.

    If `zombies` is False, a zombie process also gives b"".
    """
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return b""
    is_zombie = fields[0] == b"Z"
    if is_zombie and not zombies:
        return b""
    return fields[19]


def _close_on_exit(pid: int, start: bytes, write_fd: int) -> None:
    """Closes the writing end of a pipe when the process ends, which makes the reading end readable."""
    try:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    except ChildProcessError:
        poll = select.poll()
        poll.register(write_fd, 0)  # reports only that the read end was closed
        while _start_time(pid, zombies=False) == start and not poll.poll(CHECK_MS):
            pass
    os.close(write_fd)
