"""Processes that the kernel killed for want of memory.

The kernel's log names them. An agent that may not read it, in a container or as an ordinary user, only sees their number.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from agent.core.lists.failures import KILLED
from agent.core.quantities import size_text
from agent.host.control_groups import CGROUPS
from agent.host.host_load import read_proc
from agent.process.event_log import wall_ms

VMSTAT = Path("/proc/vmstat")
CONTAINER_MARKS = ("/run/systemd/container", "/run/.containerenv", "/.dockerenv")
_GROUP = re.compile(r"oom-kill:.*,task_memcg=(.*),task=.*,pid=(\d{1,10}),")
_KILLED = re.compile(
    r"(?:(Memory cgroup )?[Oo]ut of memory[^:]*: )?Killed process (\d{1,10}) \((.*)\)"
    r"(?:.* anon-rss:(\d{1,15})kB)?"
)
_COUNT = re.compile(rb"oom_kill (\d{1,18})$", re.MULTILINE)
"""Starts with literal text, not with `^`, which lets the search skip quickly through /proc/vmstat."""


class MemoryKill(NamedTuple):
    """One kill, with its Unix time. The other fields are empty where they aren't known."""

    at_ms: int
    program: str = ""
    cgroup: str = ""
    used_bytes: int = 0
    at_limit: bool = False
    """True if a limit of its control group was reached, and not the end of the host's memory."""
    is_own: bool = True
    """False if it may have been a process of another container on this machine."""
    times: int = 1
    """Number of processes, where only that is known."""
    within_ms: int = 0
    """Time by which it may have been earlier."""

    def text(self, *, named: bool = True) -> str:
        """Returns `the kernel killed java, which used 1.2G: the host had no memory left`."""
        if not self.program:
            return KILLED
        used = f", which used {size_text(self.used_bytes)}" if self.used_bytes else ""
        why = "its memory limit was reached" if self.at_limit else "the host had no memory left"
        return f"the kernel killed {self.program if named else 'a process'}{used}: {why}"


class KillLines:
    """Finds kills in the lines of the kernel's log. The control group of a process stands in the line before its kill."""

    def __init__(self) -> None:
        self._group = ("", "")

    def take(self, at_ms: int, line: str) -> MemoryKill | None:
        """Returns the kill that this line reports, if any."""
        if found := _GROUP.match(line):
            self._group = found[2], found[1]
        elif found := _KILLED.match(line):
            cgroup = self._group[1] if self._group[0] == found[2] else ""
            return MemoryKill(at_ms, found[3], cgroup, int(found[4] or 0) * 1024, bool(found[1]))
        return None


class KillCounter:
    """Finds kills by the kernel's count of them. A container uses the count of its own control group, if it has one."""

    def __init__(
        self, cgroups: Path = CGROUPS, vmstat: Path = VMSTAT, marks: Iterable[str] = CONTAINER_MARKS
    ) -> None:
        """Blocks."""
        in_container = any(Path(mark).exists() for mark in marks)
        own = cgroups / "memory.events"
        self._file = own if in_container and own.exists() else vmstat
        self._is_own = not in_container or self._file == own
        self._count, self._read_ms = self._read(), wall_ms()

    def new_kills(self) -> list[MemoryKill]:
        """Returns one kill if the count has grown since the last call."""
        before, self._count = self._count, self._read()
        since_ms, self._read_ms = self._read_ms, wall_ms()
        grown = 0 if before is None or self._count is None else self._count - before
        kill = MemoryKill(self._read_ms, is_own=self._is_own, times=grown, within_ms=self._read_ms - since_ms)
        return [kill] if grown > 0 else []

    def _read(self) -> int | None:
        with contextlib.suppress(OSError):
            if found := _COUNT.search(read_proc(str(self._file))):
                return int(found[1])
        return None
