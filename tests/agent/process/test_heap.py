"""A trim of the heap frees garbage that has grown old."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import gc, weakref
from agent.process import heap
class Connection: pass
gc.disable()
heap.trim()
closed = Connection()
closed.rows = [(closed, k) for k in range(heap.GROWTH_BYTES // 10)]
watch = weakref.ref(closed)
del closed
assert watch() is not None
heap.trim()
assert watch() is None
small = Connection()
small.itself, watch = small, weakref.ref(small)
del small
heap.trim()
assert watch() is not None
heap.SEARCH_EVERY_S = 0
heap.trim()
assert watch() is None
"""


def test_cycles_are_freed_after_the_heap_has_grown_or_time_has_passed() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
