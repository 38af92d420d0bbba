"""A heap of named timers. Cancelled and replaced entries are removed lazily."""

from collections.abc import Hashable
from heapq import heapify, heappop, heappush
from math import inf


class Timers:
    """A set of timers with at most one per key. `next` returns the time until which the caller may sleep."""

    __slots__ = ("_at", "_heap", "_seq")

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Hashable]] = []
        self._at: dict[Hashable, tuple[float, int]] = {}
        """The (deadline, sequence number) of each active timer. Heap entries with another sequence number are stale."""
        self._seq = 0

    def __len__(self) -> int:
        return len(self._at)

    def set(self, key: Hashable, at: float) -> None:
        """Sets the timer of `key`, and replaces an earlier one."""
        self._seq += 1
        self._at[key] = (at, self._seq)
        heappush(self._heap, (at, self._seq, key))
        if len(self._heap) > 64 + 4 * len(self._at):
            self._rebuild(0.0)

    def set_sooner(self, key: Hashable, at: float) -> None:
        """Sets the timer of `key`, unless that timer is already due at `at` or before."""
        active = self._at.get(key)
        if active is None or active[0] > at:
            self.set(key, at)

    def cancel(self, key: Hashable) -> None:
        self._at.pop(key, None)

    def at(self, key: Hashable) -> float | None:
        """Returns the time at which `key` is due, or None."""
        active = self._at.get(key)
        return None if active is None else active[0]

    def next(self) -> float:
        """Returns the earliest deadline; infinity if there is none."""
        heap = self._heap
        while heap:
            at, seq, key = heap[0]
            active = self._at.get(key)
            if active is not None and active[1] == seq:
                return at
            heappop(heap)
        return inf

    def pop(self, now: float) -> tuple[Hashable, float] | None:
        """Removes and returns the earliest due key with its deadline; None if no timer is due."""
        at = self.next()
        if at > now:
            return None
        _, _, key = heappop(self._heap)
        del self._at[key]
        return key, at

    def shift(self, offset_s: float) -> None:
        """Moves every deadline by `offset_s` seconds."""
        self._rebuild(offset_s)

    def clear(self) -> None:
        self._at.clear()
        self._heap.clear()

    def _rebuild(self, offset_s: float) -> None:
        self._at = {key: (at + offset_s, seq) for key, (at, seq) in self._at.items()}
        self._heap = [(at, seq, key) for key, (at, seq) in self._at.items()]
        heapify(self._heap)
