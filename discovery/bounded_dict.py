"""A dict that can't grow without end."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")

NOTES_MAX = 10_000
"""Limit of a dict with a note on each node or daemon: the most members of a mesh. So only notes on former ones are lost."""


class BoundedDict(OrderedDict[Key, Value]):
    """Keeps the `most` keys that were set last, the oldest first."""

    def __init__(self, most: int = NOTES_MAX) -> None:
        super().__init__()
        self._most = most

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._most:
            self.popitem(last=False)

    def drop_oldest_while(self, is_outdated: Callable[[Value], bool]) -> None:
        while self and is_outdated(next(iter(self.values()))):
            self.popitem(last=False)
