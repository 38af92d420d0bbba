"""A dict with a maximum size, which evicts its oldest entries."""

from collections import OrderedDict
from collections.abc import Callable

DEFAULT_MAX_SIZE = 10_000
"""Default capacity. It equals the maximum size of a mesh, so a dict keyed by node evicts only former members."""


class BoundedDict[Key, Value](OrderedDict[Key, Value]):
    """An ordered dict that keeps the `max_size` most recently assigned keys, oldest first."""

    def __init__(self, max_size: int = DEFAULT_MAX_SIZE) -> None:
        super().__init__()
        self._max_size = max_size

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._max_size:
            self.popitem(last=False)

    def drop_oldest_while(self, is_outdated: Callable[[Value], bool]) -> None:
        while self and is_outdated(next(iter(self.values()))):
            self.popitem(last=False)
