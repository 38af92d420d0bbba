"""Garbage that has grown old is freed when the heap is trimmed."""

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
"""


def test_cycles_are_freed_after_the_heap_has_grown() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
