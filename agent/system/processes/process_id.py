"""Identifies and signals processes safely. A pid can be reused, but (pid, start time, boot id) is unique.

A pidfd is opened first and verified afterwards, so a signal never reaches a process that reused the pid. Scanning the
process table is the last resort: when an earlier agent left no readable record of a daemon's process, and for the
process groups of such daemons on kernels before 6.9.
"""

import contextlib
import functools
import os
import signal
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.system.linux import IS_LINUX
from agent.system.processes import pidfd

if IS_LINUX:
    pidfd.add_missing()

RUN_MARK = "QD_DAEMON_RUN"
"""Environment variable with the run id, which identifies all processes from one start of a daemon."""
_SIGNAL_PROCESS_GROUP = 4
"""Flag of pidfd_send_signal (Linux 6.9) that signals the process's whole group, even after the leader exited."""
_ENVIRON_MAX_BYTES = 4 << 20
_EXEC_TRIES = 40
_EXEC_PAUSE_S = 0.0005
_KERNEL_THREAD = 0x00200000

TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class ProcessId(msgspec.Struct, frozen=True):
    """Uniquely identifies a process. `start` is field 22 of /proc/PID/stat, in clock ticks since boot."""

    pid: int
    start: int
    boot: str


class Stat(NamedTuple):
    """Selected fields of /proc/PID/stat."""

    state: str
    parent: int
    group: int
    session: int
    start: int


class ProcessEnd(NamedTuple):
    """The exit status of a process, or the signal that killed it. Both are None if the outcome is unknown."""

    status: int | None
    signal: int | None
    core: bool = False

    def describe(self) -> str:
        """Returns a description for users, such as `killed by SIGTERM`."""
        if self.signal is not None:
            return f"killed by {signal_name(self.signal)}" + (" (core dumped)" if self.core else "")
        return "exited, status unknown (adopted)" if self.status is None else f"exit status {self.status}"


UNKNOWN_END = ProcessEnd(None, None)


@functools.cache
def boot_id() -> str:
    """Returns the random id of this boot; pids of another boot are meaningless."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def stat_of(pid: int) -> Stat | None:
    """Reads /proc/PID/stat. Returns None if the process doesn't exist."""
    try:
        # The process name may contain any character, so the fields are counted from the last `)`.
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        return Stat(fields[0].decode(), int(fields[1]), int(fields[2]), int(fields[3]), int(fields[19]))
    except OSError, IndexError, ValueError:
        return None


def name_of(pid: int) -> str:
    """Returns the program name of a process, as `ps` shows it; "" if the process is gone."""
    try:
        return Path(f"/proc/{pid}/comm").read_bytes().decode(errors="backslashreplace").strip()
    except OSError:
        return ""


def identify(pid: int) -> ProcessId | None:
    """Returns the ProcessId for a pid, even that of a zombie, or None if the process doesn't exist."""
    stat = stat_of(pid)
    return None if stat is None else ProcessId(pid, stat.start, boot_id())


def age_s(process: ProcessId) -> float:
    """Returns the seconds since a process started, unaffected by changes of the wall clock."""
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - process.start / TICKS_PER_S)


def own_start() -> float:
    """Returns this process's start time in Unix seconds. It matches psutil's value, with which clients compare it."""
    boot = Path("/proc/stat").read_bytes().partition(b"\nbtime ")[2].split(None, 1)[0]
    stat = stat_of(os.getpid())
    return time.time() if stat is None else int(boot) + stat.start / TICKS_PER_S


def pidfd_of(process: ProcessId) -> int | None:
    """Opens a pidfd for a process, even a zombie. Returns None if the process is gone or its pid was reused."""
    if process.boot != boot_id():
        return None
    try:
        fd = os.pidfd_open(process.pid)
    except OSError:
        return None
    if identify(process.pid) == process:
        return fd
    os.close(fd)
    return None


def poll_exit(fd: int, *, reap: bool) -> ProcessEnd | None:
    """Returns the exit status of a pidfd's process: None if it is running, and UNKNOWN_END if it is not our child.

    With `reap`, the process is also reaped, after which its pid may be reused.
    """
    flags = os.WEXITED | os.WNOHANG | (0 if reap else os.WNOWAIT)
    try:
        result = os.waitid(os.P_PIDFD, fd, flags)
    except ChildProcessError:
        return UNKNOWN_END
    if result is None:
        return None
    if result.si_code == os.CLD_EXITED:
        return ProcessEnd(result.si_status, None)
    return ProcessEnd(None, result.si_status, result.si_code == os.CLD_DUMPED)


def signal_one(fd: int, number: int) -> bool:
    """Signals a process; returns False if it is gone or may not be signalled."""
    try:
        signal.pidfd_send_signal(fd, number)
    except OSError:
        return False
    return True


def signal_group(leader_fd: int | None, leader: int, run: str, number: int) -> None:
    """Sends a signal to the process group whose leader is, or was, the pid `leader`.

    If the leader is gone and the group can't be signalled through the pidfd, the group id may have been reused. Only
    members whose run id is `run` are signalled then.
    """
    if leader_fd is not None:
        try:
            signal.pidfd_send_signal(leader_fd, number, None, _SIGNAL_PROCESS_GROUP)
        except ProcessLookupError:
            return
        except OSError:  # kernels before 6.9 reject the flag
            if signal_one(leader_fd, 0):  # while the leader exists, no other group can have its number
                with contextlib.suppress(OSError):
                    os.killpg(leader, number)
                return
        else:
            return
    for pid in pids():
        stat = stat_of(pid)
        if stat is not None and stat.group == leader and stat.state != "Z":
            _signal_if_in_run(pid, run, number)


def is_any_group_running(groups: Collection[int]) -> bool:
    """Returns True if any of the process groups has a member that is not a zombie."""
    stats = map(stat_of, pids())
    return any(stat is not None and stat.group in groups and stat.state != "Z" for stat in stats)


def kill_run(pids_of_run: Collection[int], run: str | None) -> None:
    """Kills each listed process that belongs to the daemon instance with the run id `run`.

    The run id is read from the process's environment. If `run` is None, the listed processes without one are killed.
    """
    for pid in pids_of_run:
        _signal_if_in_run(pid, run, signal.SIGKILL)


def _signal_if_in_run(pid: int, run: str | None, number: int) -> None:
    with contextlib.suppress(OSError):
        fd = os.pidfd_open(pid)
        try:
            if run_id_of(pid) == run:
                signal_one(fd, number)
        finally:
            os.close(fd)


def pids() -> Iterator[int]:
    """Yields every pid of this host, in the order of /proc."""
    for name in os.listdir("/proc"):  # noqa: PTH208
        if name.isdigit():
            yield int(name)


def run_id_of(pid: int) -> str | None:
    """Returns the daemon run id in a process's environment, or None if it is absent or unreadable."""
    return environment_of(pid).get(RUN_MARK)


def environment_of(pid: int) -> dict[str, str]:
    """Returns the `QD_*` variables of a process's initial environment."""
    entries = (
        entry.decode(errors="backslashreplace")
        for entry in _read_environ(pid).split(b"\0")
        if entry.startswith(b"QD_")
    )
    return {name: value for name, _, value in (entry.partition("=") for entry in entries)}


def _read_environ(pid: int) -> bytes:
    """Reads /proc/PID/environ. Retries if the file is empty, as it briefly is during exec."""
    previous_end = 0
    for _ in range(_EXEC_TRIES):
        try:
            with open(f"/proc/{pid}/environ", "rb") as file:  # noqa: PTH123
                text = file.read(_ENVIRON_MAX_BYTES)
            if text:
                return text
            with open(f"/proc/{pid}/stat", "rb") as file:  # noqa: PTH123
                fields = file.read().rpartition(b")")[2].split()
            flags = int(fields[6])
            env_start = int(fields[47])
            env_end = int(fields[48])
        except OSError, IndexError, ValueError:
            return b""

        is_dead = fields[0] in b"ZX"
        # The same empty range twice in a row means that no exec is in progress.
        is_really_empty = 0 < env_start == env_end == previous_end
        if is_dead or flags & _KERNEL_THREAD or is_really_empty:
            return b""
        if env_start == env_end:
            time.sleep(_EXEC_PAUSE_S)
        previous_end = env_end
    return b""


def processes_of_run(runs: Collection[str]) -> dict[str, list[int]]:
    """Maps the given daemon run ids to the pids of their processes, in one scan of the process table."""
    pids_by_run: dict[str, list[int]] = {}
    own_pid = os.getpid()
    for pid in pids():
        if pid == own_pid:
            continue
        run = run_id_of(pid)
        if run is not None and run in runs:
            pids_by_run.setdefault(run, []).append(pid)
    return pids_by_run


def leader_among(candidates: Collection[int]) -> ProcessId | None:
    """Returns the first live session leader among a daemon's pids, which is the process that the agent started."""
    for pid in candidates:
        stat = stat_of(pid)
        if stat is not None and stat.session == pid and stat.state != "Z":
            return ProcessId(pid, stat.start, boot_id())
    return None
