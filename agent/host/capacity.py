"""Measures the CPU and memory that this node can offer to daemons.

A limit on the agent's cgroup lowers the capacity, because daemons run in the same cgroup. The capacity is read once, at
startup. An unknown value is None, never a guess.
"""

import os
from pathlib import Path

from agent.host.control_groups import CGROUPS, OWN_CGROUPS, cpu_limits, memory_limits
from agent.host.host_load import memory_bytes

MIB = 1 << 20


def capacity(cgroups: Path = CGROUPS, own: Path = OWN_CGROUPS) -> tuple[int | None, int | None]:
    """Returns this host's (CPU in millicores, memory in MiB), capped by cgroup limits. Unknown values are None."""
    quotas = [limit.maximum for limit in cpu_limits(cgroups, own)]
    sizes = [limit.maximum // MIB for limit in memory_limits(cgroups, own)]
    return _min_known([_millicores(), *quotas]), _min_known([_memory_mib(), *sizes])


def _min_known(values: list[int | None]) -> int | None:
    return min((value for value in values if value is not None), default=None)


def _millicores() -> int | None:
    try:
        return 1000 * len(os.sched_getaffinity(0))
    except AttributeError, OSError:
        count = os.cpu_count()
        return None if count is None else 1000 * count


def _memory_mib() -> int | None:
    try:
        return memory_bytes() // MIB
    except OSError, ValueError, LookupError:
        return None
