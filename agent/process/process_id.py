"""Identity of processes: a pid alone is reused, but a pid with its start time and its boot is unique.

Signals are sent through a pidfd that is opened first and checked afterwards, so none reaches a process that reused a pid.
The whole process table is read only as a last resort: when an earlier agent has left no readable note of a daemon's
process, and for the process groups of such daemons on kernels before 6.9.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.process import pidfd
from agent.process.host_text import host_text
from agent.process.linux import IS_LINUX

if IS_LINUX:
    pidfd.add_missing()

RUN_MARK = "QD_DAEMON_RUN"
"""Environment variable that marks the processes of a daemon's run."""
_GROUP = 4
"""PIDFD_SIGNAL_PROCESS_GROUP, Linux 6.9: signals the whole group that the process leads or led, even if it has ended."""
_ENVIRON_MAX_BYTES = 4 << 20
_EXEC_TRIES, _EXEC_PAUSE_S = 40, 0.0005
_KERNEL_THREAD = 0x00200000

TICKS_A_S = os.sysconf("SC_CLK_TCK")


class ProcessId(msgspec.Struct, frozen=True):
    """A process of one boot. `start` is field 22 of /proc/PID/stat, in clock ticks since the boot."""

    pid: int
    start: int
    boot: str


class Stat(NamedTuple):
    """Used fields of /proc/PID/stat."""

    state: str
    parent: int
    group: int
    session: int
    start: int


class ProcessEnd(NamedTuple):
    """End of a process: its exit status, or the signal that killed it; neither if that is unknown."""

    status: int | None
    signal: int | None
    core: bool = False

    def words(self) -> str:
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
    """Returns the stat fields, or None if there is no such process. The process name may have any character, so the fields
    are read after the last `)`."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        return Stat(fields[0].decode(), int(fields[1]), int(fields[2]), int(fields[3]), int(fields[19]))
    except (OSError, IndexError, ValueError):
        return None


def name_of(pid: int) -> str:
    """Returns the program name of a process, as `ps` shows it; "" if the process is gone."""
    try:
        return host_text(Path(f"/proc/{pid}/comm").read_bytes()).strip()
    except OSError:
        return ""


def identify(pid: int) -> ProcessId | None:
    """Returns the process with this pid, even a zombie, or None."""
    stat = stat_of(pid)
    return None if stat is None else ProcessId(pid, stat.start, boot_id())


def age_s(who: ProcessId) -> float:
    """Returns the seconds since a process of this boot started, by a clock that nobody can set."""
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - who.start / TICKS_A_S)


def own_start() -> float:
    """Returns the start of this process in Unix seconds, as psutil computes it for those who check a run file."""
    boot = Path("/proc/stat").read_bytes().partition(b"\nbtime ")[2].split(None, 1)[0]
    stat = stat_of(os.getpid())
    return time.time() if stat is None else int(boot) + stat.start / TICKS_A_S


def pidfd_of(who: ProcessId) -> int | None:
    """Opens a pidfd of exactly that process; returns None if it is gone. A zombie that was not reaped yet is not gone."""
    if who.boot != boot_id():
        return None
    try:
        fd = os.pidfd_open(who.pid)
    except OSError:
        return None
    if identify(who.pid) == who:
        return fd
    os.close(fd)
    return None


def end_of(fd: int, *, reap: bool) -> ProcessEnd | None:
    """Returns how the process of a readable pidfd ended: UNKNOWN_END if it is no child of this process, None if it runs.
    `reap`: also reaps the process, so its pid may be reused."""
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
    """Signals every process of the group that `leader` leads or led. Where the kernel can't select them and the leader
    is gone, this signals the processes in a group of that number that have the mark of the run."""
    if leader_fd is not None:
        try:
            signal.pidfd_send_signal(leader_fd, number, None, _GROUP)
        except ProcessLookupError:
            return
        except OSError:
            if signal_one(leader_fd, 0):  # while the leader exists, no other group can have its number
                with contextlib.suppress(OSError):
                    os.killpg(leader, number)
                return
        else:
            return
    for pid in pids():
        stat = stat_of(pid)
        if stat is not None and stat.group == leader and stat.state != "Z":
            _signal_marked(pid, run, number)


def any_of_groups(groups: Collection[int]) -> bool:
    """Returns True if a process of these groups runs; zombies don't count."""
    stats = map(stat_of, pids())
    return any(stat is not None and stat.group in groups and stat.state != "Z" for stat in stats)


def kill_run(pids_of_run: Collection[int], run: str | None) -> None:
    """Kills those of these processes that have the mark of the run; for None, those without a mark."""
    for pid in pids_of_run:
        _signal_marked(pid, run, signal.SIGKILL)


def _signal_marked(pid: int, run: str | None, number: int) -> None:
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
    """Returns the run whose mark a process has; None if it has none or can't be read."""
    return environment_of(pid).get(RUN_MARK)


def environment_of(pid: int) -> dict[str, str]:
    """Returns the variables that begin with `QD_` among those that a process was started with."""
    entries = (host_text(entry) for entry in _environ(pid).split(b"\0") if entry.startswith(b"QD_"))
    return {name: value for name, _, value in (entry.partition("=") for entry in entries)}


def _environ(pid: int) -> bytes:
    """Returns the initial environment of a process. It is empty for a moment during exec, so this tries again."""
    before = 0
    for _ in range(_EXEC_TRIES):
        try:
            with open(f"/proc/{pid}/environ", "rb") as f:  # noqa: PTH123
                text = f.read(_ENVIRON_MAX_BYTES)
            if text:
                return text
            with open(f"/proc/{pid}/stat", "rb") as f:  # noqa: PTH123
                fields = f.read().rpartition(b")")[2].split()
            flags, begin, end = int(fields[6]), int(fields[47]), int(fields[48])
        except (OSError, IndexError, ValueError):
            return b""
        if fields[0] in b"ZX" or flags & _KERNEL_THREAD or 0 < begin == end == before:
            return b""
        if begin == end:
            time.sleep(_EXEC_PAUSE_S)
        before = end
    return b""


def processes_of_run(runs: Collection[str]) -> dict[str, list[int]]:
    """Returns the processes with the marks of these runs, after reading the process table once."""
    found: dict[str, list[int]] = {}
    own = os.getpid()
    for pid in pids():
        if pid != own and (run := run_id_of(pid)) in runs and run is not None:
            found.setdefault(run, []).append(pid)
    return found


def leader_among(candidates: Collection[int]) -> ProcessId | None:
    """Returns the process that leads its session: the one that the agent started, among those with its mark."""
    for pid in candidates:
        stat = stat_of(pid)
        if stat is not None and stat.session == pid and stat.state != "Z":
            return ProcessId(pid, stat.start, boot_id())
    return None
