"""Finds chains and stored files that are down to one copy, and reports a failure for each that stays so."""

from __future__ import annotations

from collections.abc import Collection

from agent.programs.copies.data_context import DataContext
from agent.programs.copies.holdings import Key
from agent.programs.reconciler.inputs import LocalFailure

REPORTED_AFTER_S = 15.0
"""Time for which this node has the only copy before that is reported: a new file is copied within it, and a node that was
only restarted is back."""


class SingleCopies:
    """Items of which this node has the only copy, although more are wanted."""

    def __init__(self, context: DataContext) -> None:
        self._context = context
        self._since_s: dict[str, float] = {}
        """Time since when this node has the only copy of an item."""
        self._reported: set[str] = set()

    def update(self, changed: Collection[str]) -> None:
        """Looks at the items whose holders have `changed`, and reports those that have had one copy for long enough."""
        now_s = self._context.clock()
        for name in changed:
            if self._is_last(name):
                self._since_s.setdefault(name, now_s)
            elif self._since_s.pop(name, None) is not None:
                self._reported.discard(name)
        for name, since_s in self._since_s.items():
            if name not in self._reported and now_s - since_s >= REPORTED_AFTER_S:
                self._reported.add(name)
                self._context.send_event(LocalFailure("copies", name, self._reason(name)))

    def _is_last(self, name: str) -> bool:
        holdings, own = self._context.holdings, self._context.own_holdings.held.items
        return any(
            (holdings.replica_count(key) or 0) > 1 and holdings.live_holders(key) == [self._context.node_id]
            for key in keys_of(name)
            if key in own
        )

    def _reason(self, name: str) -> str:
        holdings, own = self._context.holdings, self._context.own_holdings.held.items
        key = next(key for key in keys_of(name) if key in own)
        gone = [self._context.node_name(node) for node in holdings.missing_holders(key)]
        lost = f"; {', '.join(gone)} had one, too" if gone else ""
        return f"only one copy is left, {holdings.replica_count(key)} are wanted{lost}"


def keys_of(name: str) -> tuple[Key, Key]:
    """Returns the keys that a name may have."""
    return ("chain", name), ("artifact", name)
