"""Resources that daemons need and nodes have, as integers (thousandths of a core, bytes), so all nodes get equal sums.

A reservation is bookkeeping: it lasts while a daemon is placed on a node, whether the daemon uses that much or not, and
it limits nothing.
"""

from __future__ import annotations

import msgspec

from agent.core.quantities import cores_text, size_text
from agent.spec.spec_file import Resources


class Capacity(msgspec.Struct, frozen=True):
    """Resources of a node for daemons. None: unknown, and then every daemon fits."""

    millicores: int | None = None
    memory: int | None = None
    """Bytes."""


UNKNOWN = Capacity()


class ResourceReservations:
    """Reservations on each node. A daemon without needs always fits."""

    def __init__(self) -> None:
        self._reserved: dict[int, tuple[int, int]] = {}
        """Reserved (thousandths of a core, bytes) of each node."""

    def reserve(self, node: int, has: Capacity, needs: Resources) -> str:
        """Reserves a daemon's needs on a node, and returns "". If they don't fit, returns the reason instead."""
        cores, memory = self._reserved.get(node, (0, 0))
        more_cores, more_memory = needs.millicores, needs.memory or 0
        short = []
        if more_cores and has.millicores is not None and cores + more_cores > has.millicores:
            free = cores_text(max(0, has.millicores - cores))
            short.append(f"{_cores_needed(needs)}, {free} free of {cores_text(has.millicores)}")
        if more_memory and has.memory is not None and memory + more_memory > has.memory:
            free = size_text(max(0, has.memory - memory))
            short.append(f"{_memory_needed(needs)}, {free} free of {size_text(has.memory)}")
        if short:
            return f"needs {' and '.join(short)}"
        self._reserved[node] = cores + more_cores, memory + more_memory
        return ""


def needs_text(needs: Resources) -> str:
    """Returns text like `0.5 cores and 512M memory`, or one of the two."""
    return " and ".join(filter(None, (_cores_needed(needs), _memory_needed(needs))))


def _cores_needed(needs: Resources) -> str:
    if needs.cpu is None:
        return ""
    return f"{cores_text(needs.millicores)} core{'s' * (needs.millicores != 1000)}"


def _memory_needed(needs: Resources) -> str:
    return "" if needs.memory is None else f"{size_text(needs.memory)} memory"
