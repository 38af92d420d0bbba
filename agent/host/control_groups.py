"""Limits and usage of the control groups around this process: the real figures in a container.

Both versions of control groups are supported. All groups from the process's own up to the outermost visible one are read,
and the narrowest limit counts. An unreadable limit counts as none, never as a guess.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
NO_LIMIT = 1 << 60
"""Value above which version 1 means "no limit"."""
CACHE = ("active_file", "inactive_file")
"""Keys of memory.stat with cache that is freed on demand, so it doesn't count as used. Version 1 has these keys with the
prefix `total_` for a group and all groups in it."""


class Limit(msgspec.Struct, frozen=True):
    """A group with a limit. `most` and `used` are bytes of memory, or thousandths of a core and microseconds of CPU."""

    group: Path
    most: int
    used: int | None


def memory_limits(cgroups: Path = CGROUPS, own: Path = OWN_CGROUPS) -> list[Limit]:
    """Returns the groups with a memory limit, in bytes."""
    found = []
    for group, old in _groups("memory", cgroups, own):
        match _words(group / ("memory.limit_in_bytes" if old else "memory.max")):
            case [most] if most.isdigit() and 0 < int(most) < NO_LIMIT:
                found.append(Limit(group, int(most), _memory_in_use(group, old)))
    return found


def cpu_limits(cgroups: Path = CGROUPS, own: Path = OWN_CGROUPS) -> list[Limit]:
    """Returns the groups with a CPU quota, in thousandths of a core; `used` is their total CPU time in microseconds."""
    found = []
    for group, old in _groups("cpu", cgroups, own):
        words = _words(group / "cpu.max")
        if old:
            words = _words(group / "cpu.cfs_quota_us") + _words(group / "cpu.cfs_period_us")
        match words:
            case [quota, period] if quota.isdigit() and period.isdigit() and int(period):
                found.append(Limit(group, 1000 * int(quota) // int(period), _cpu_used(group, old, cgroups)))
    return found


def _groups(controller: str, cgroups: Path, own: Path) -> Iterator[tuple[Path, bool]]:
    """Yields the folders of this process's group and of those around it; True for version 1.

    In a container the path is often that of the host and doesn't exist; the outermost folder is the container's then."""
    try:
        lines = os.fsdecode(own.read_bytes()).split("\n")
    except OSError:
        return
    for line in lines:
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        old = controller in controllers.split(",")
        if not path.startswith("/") or ".." in path or not (old or (number, controllers) == ("0", "")):
            continue
        top = cgroups / controller if old else cgroups
        group = top / path.strip("/")
        yield group, old
        while group != top:
            group = group.parent
            yield group, old


def _memory_in_use(group: Path, old: bool) -> int | None:
    match _words(group / ("memory.usage_in_bytes" if old else "memory.current")):
        case [used] if used.isdigit():
            words = _words(group / "memory.stat")
            stat = dict(zip(words[::2], words[1::2], strict=False))
            cache = [stat.get(f"total_{name}" if old else name, "") for name in CACHE]
            return max(0, int(used) - sum(int(size) for size in cache if size.isdigit()))
    return None


def _cpu_used(group: Path, old: bool, cgroups: Path) -> int | None:
    if old:
        accounts = cgroups / "cpuacct" / group.relative_to(cgroups / "cpu")
        match _words(accounts / "cpuacct.usage"):
            case [nanoseconds] if nanoseconds.isdigit():
                return int(nanoseconds) // 1000
        return None
    match _words(group / "cpu.stat"):
        case ["usage_usec", used, *_] if used.isdigit():
            return int(used)
    return None


def _words(path: Path) -> list[str]:
    try:
        return path.read_text("ascii").split()
    except (OSError, ValueError):
        return []
