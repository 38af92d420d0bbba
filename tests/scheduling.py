"""Distributes the test files among the workers, so that the processors stay busy while other tests wait for agents."""

from collections import Counter

import pytest
from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

WAITING_FOLDERS = ("tests/fleet/", "tests/stored/")
"""Tests with real agents, which mostly wait."""
LONG_FILES = ("tests/fleet/test_calm.py", "tests/fleet/test_upgrade.py", "tests/sim/", "tests/tui/console/")
"""Files with few but long tests. They start first, or one worker would end long after the others."""
COMPUTING_EVERY = 3
"""Every third worker prefers the files that compute."""


def sort_longest_first(items: list[pytest.Item]) -> None:
    """Sorts the files by their likely duration, and keeps the order within each file."""
    sizes = Counter(item.path for item in items)
    items.sort(key=lambda item: (not item.nodeid.startswith(LONG_FILES), -sizes[item.path], item.path))


class _IndexedTests(list[str]):
    """The ids of all tests. xdist searches this list once for each test, which takes seconds without an index."""

    def __init__(self, ids: list[str]) -> None:
        super().__init__(ids)
        self.index = {test: position for position, test in enumerate(ids)}.__getitem__


class MixedScheduling(LoadFileScheduling):
    """Gives each worker one kind of file, waiting or computing, while there are any. With a single queue all workers
    soon sit in waiting files, because those take longest."""

    def schedule(self) -> None:
        for node, ids in self.registered_collections.items():
            self.registered_collections[node] = _IndexedTests(ids)
        super().schedule()

    def _assign_work_unit(self, node: WorkerController) -> None:
        number = self.nodes.index(node) + 1
        prefers_waiting = number % COMPUTING_EVERY != 0
        for file in self.workqueue:
            if file.startswith(WAITING_FOLDERS) == prefers_waiting:
                self.workqueue.move_to_end(file, last=False)
                break
        super()._assign_work_unit(node)
