"""Limits the work of one poll, so that hundreds of failed units delay no alert. Does no I/O."""

import time
from collections.abc import Container, Iterable, Iterator
from itertools import islice

BUDGET_S = 3.0
"""Time after which a poll leaves the remaining units to the next poll."""
REVISITS_MAX = 20
"""Number of known units that a poll reads again. Reading one takes about 30 D-Bus calls."""


class Sweep[Key]:
    """Spreads the reading of many units over several polls. With few units, each poll reads all of them."""

    def __init__(self) -> None:
        self._visited: dict[Key, None] = {}
        """The units that have been read, least recently read first."""
        self.is_behind = False
        """True if the last poll ran out of time."""

    def due(self, units: Iterable[Key], settled: Container[Key] = ()) -> Iterator[Key]:
        """Yields the units to read in this poll, new ones first, until time runs out. Skips known units in `settled`."""
        deadline = time.monotonic() + BUDGET_S
        listed = dict.fromkeys(units)
        self._visited = {unit: None for unit in self._visited if unit in listed}
        new = [unit for unit in listed if unit not in self._visited]
        known = (unit for unit in self._visited if unit not in settled)
        for unit in [*new, *islice(known, REVISITS_MAX)]:
            yield unit
            self._visited.pop(unit, None)
            self._visited[unit] = None
            self.is_behind = time.monotonic() >= deadline
            if self.is_behind:
                return
