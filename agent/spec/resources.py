"""Accounts for the CPU and memory that daemons reserve on nodes.

Amounts are integers (millicores and bytes), so that all nodes compute equal sums. A reservation lasts while a daemon
is placed on a node, regardless of actual use, and doesn't limit the daemon.
"""

import msgspec

from agent.spec.spec_file import Resources
from agent.text.quantities import cores_text, size_text


class Capacity(msgspec.Struct, frozen=True):
    """The CPU and memory that a node offers to daemons. None means unknown, and is treated as unlimited."""

    millicores: int | None = None
    memory: int | None = None
    """The memory capacity in bytes."""


UNKNOWN = Capacity()


class ResourceReservations:
    """Tracks the total CPU and memory reserved on each node."""

    def __init__(self) -> None:
        self._reserved: dict[int, tuple[int, int]] = {}
        """Reserved (thousandths of a core, bytes) of each node."""

    def reserve(self, node: int, capacity: Capacity, needs: Resources) -> str:
        """Reserves resources on a node. Returns an empty string on success, or a message that says what is lacking."""
        cores, memory = self._reserved.get(node, (0, 0))
        needed_cores = needs.millicores
        needed_memory = needs.memory or 0
        shortages = []
        if needed_cores and capacity.millicores is not None and cores + needed_cores > capacity.millicores:
            free = cores_text(max(0, capacity.millicores - cores))
            shortages.append(f"{_cores_needed(needs)}, {free} free of {cores_text(capacity.millicores)}")
        if needed_memory and capacity.memory is not None and memory + needed_memory > capacity.memory:
            free = size_text(max(0, capacity.memory - memory))
            shortages.append(f"{_memory_needed(needs)}, {free} free of {size_text(capacity.memory)}")
        if shortages:
            return f"needs {' and '.join(shortages)}"
        self._reserved[node] = cores + needed_cores, memory + needed_memory
        return ""


def needs_text(needs: Resources) -> str:
    """Returns text like `0.5 cores and 512M memory`, or one of the two."""
    return " and ".join(filter(None, (_cores_needed(needs), _memory_needed(needs))))


def _cores_needed(needs: Resources) -> str:
    if needs.cpu is None:
        return ""
    unit = "core" if needs.millicores == 1000 else "cores"
    return f"{cores_text(needs.millicores)} {unit}"


def _memory_needed(needs: Resources) -> str:
    return "" if needs.memory is None else f"{size_text(needs.memory)} memory"
