"""Capacity of this node for daemons: the processors it may use and the host's memory, or less if its control group is
limited; the daemons are in the same group.

The capacity is read once, at the start. An unknown value is None, never a guess.
"""

from __future__ import annotations

import os
from pathlib import Path

from agent.host.control_groups import CGROUPS, OWN_CGROUPS, cpu_limits, memory_limits
from agent.host.host_load import memory_bytes

MIB = 1 << 20


def capacity(cgroups: Path = CGROUPS, own: Path = OWN_CGROUPS) -> tuple[int | None, int | None]:
    """Returns (thousandths of a core, MiB of memory)."""
    quotas = [limit.most for limit in cpu_limits(cgroups, own)]
    sizes = [limit.most // MIB for limit in memory_limits(cgroups, own)]
    return _least([_millicores(), *quotas]), _least([_memory_mib(), *sizes])


def _least(found: list[int | None]) -> int | None:
    return min((each for each in found if each is not None), default=None)


def _millicores() -> int | None:
    try:
        return 1000 * len(os.sched_getaffinity(0))
    except (AttributeError, OSError):
        count = os.cpu_count()
        return None if count is None else 1000 * count


def _memory_mib() -> int | None:
    try:
        return memory_bytes() // MIB
    except (OSError, ValueError, LookupError):
        return None
