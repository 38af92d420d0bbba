"""Reads the CPU and memory limits and usage of this process's cgroups, which matter most in a container.

Supports cgroup v1 and v2. Every cgroup from the process's own up to the visible root is read, because the tightest
limit applies. An unreadable limit counts as no limit.
"""

import os
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from pathlib import Path

import msgspec

from agent.host.host_load import read_proc

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
NO_LIMIT = 1 << 60
"""cgroup v1 reports an unlimited resource as a value at least this large."""
CACHE_KEYS = ("active_file", "inactive_file")
"""Keys of memory.stat for reclaimable page cache, which doesn't count as used memory.

In cgroup v1, the keys that include child cgroups have the prefix `total_`.
"""

type CpuClock = Callable[[], int | None]
"""Returns the CPU time of a cgroup in microseconds, or None if it is unreadable."""


class Limit(msgspec.Struct, frozen=True):
    """The memory or CPU limit of one cgroup, with the cgroup's usage."""

    group: Path
    maximum: int
    """Bytes for memory; millicores for CPU."""
    used: int | None
    """Bytes for memory; cumulative microseconds for CPU. None if unreadable."""


def memory_limits(cgroups: Path = CGROUPS, own: Path = OWN_CGROUPS) -> list[Limit]:
    """Returns the memory limits of this process's cgroup and its ancestors, in bytes."""
    limits = []
    for group, is_v1 in _own_and_parent_groups("memory", cgroups, own):
        match _read_fields(group / ("memory.limit_in_bytes" if is_v1 else "memory.max")):
            case [maximum] if maximum.isdigit() and 0 < int(maximum) < NO_LIMIT:
                limits.append(Limit(group, int(maximum), _memory_in_use(group, is_v1)))
    return limits


def cpu_limits(cgroups: Path = CGROUPS, own: Path = OWN_CGROUPS) -> list[Limit]:
    """Returns the CPU quotas of this process's cgroup and its ancestors, in millicores."""
    limits = []
    for group, is_v1 in _own_and_parent_groups("cpu", cgroups, own):
        fields = _read_fields(group / "cpu.max")
        if is_v1:
            fields = _read_fields(group / "cpu.cfs_quota_us") + _read_fields(group / "cpu.cfs_period_us")
        match fields:
            case [quota, period] if quota.isdigit() and period.isdigit() and int(period):
                limits.append(
                    Limit(group, 1000 * int(quota) // int(period), _cpu_used(group, is_v1, cgroups))
                )
    return limits


def container_cpu_clock(container_id: str, table: Path, cgroups: Path = CGROUPS) -> CpuClock | None:
    """Finds a container's CPU counter, given /proc/PID/cgroup of one of its processes. Returns None if it is unreadable."""
    groups = reversed(_own_and_parent_groups("cpu", cgroups, table))
    clocks = (
        partial(_cpu_used, group, is_v1, cgroups) for group, is_v1 in groups if container_id in group.name
    )
    return next((clock for clock in clocks if clock() is not None), None)


def _own_and_parent_groups(controller: str, cgroups: Path, own: Path) -> Sequence[tuple[Path, bool]]:
    """Returns (folder, is_v1) for this process's cgroup and each of its ancestors."""
    try:
        return _parse_groups(controller, cgroups, own.read_bytes())
    except OSError:
        return ()


@lru_cache(maxsize=2)
def _parse_groups(controller: str, cgroups: Path, table: bytes) -> Sequence[tuple[Path, bool]]:
    """Returns (folder, is_v1) for a controller's cgroups in the text of /proc/PID/cgroup, and for their ancestors.

    In a container, the listed path is often the host's and doesn't exist. The root folder is then the container's
    cgroup.
    """
    groups = []
    for line in os.fsdecode(table).split("\n"):
        hierarchy_id, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        is_v1 = controller in controllers.split(",")
        is_v2 = hierarchy_id == "0" and not controllers
        is_visible = path.startswith("/") and ".." not in path
        if not is_visible or not (is_v1 or is_v2):
            continue

        root = cgroups / controller if is_v1 else cgroups
        group = root / path.strip("/")
        groups.append((group, is_v1))
        while group != root:
            group = group.parent
            groups.append((group, is_v1))
    return groups


def _memory_in_use(group: Path, is_v1: bool) -> int | None:
    match _read_fields(group / ("memory.usage_in_bytes" if is_v1 else "memory.current")):
        case [used] if used.isdigit():
            fields = _read_fields(group / "memory.stat")
            stat = dict(zip(fields[::2], fields[1::2], strict=False))
            cache = [stat.get(f"total_{name}" if is_v1 else name, "") for name in CACHE_KEYS]
            return max(0, int(used) - sum(int(size) for size in cache if size.isdigit()))
    return None


def _cpu_used(group: Path, is_v1: bool, cgroups: Path) -> int | None:
    if is_v1:
        accounts = cgroups / "cpuacct" / group.relative_to(cgroups / "cpu")
        match _read_fields(accounts / "cpuacct.usage"):
            case [nanoseconds] if nanoseconds.isdigit():
                return int(nanoseconds) // 1000
        return None
    match _read_fields(group / "cpu.stat"):
        case ["usage_usec", used, *_] if used.isdigit():
            return int(used)
    return None


def _read_fields(path: Path) -> list[str]:
    try:
        return read_proc(str(path)).decode("ascii").split()
    except OSError, ValueError:
        return []
