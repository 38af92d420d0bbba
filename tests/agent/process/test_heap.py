"""A trim of the heap frees garbage that has grown old, and gives back the memory of a burst."""

from __future__ import annotations

import os
import platform
import subprocess
import sys

import pytest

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
BURSTS = """
import sys
from agent.process import heap
heap.put_bursts_on_heap()
kept = [[k, str(k)] for k in range(100)]
for _ in range(2):
    heap.end_burst()
    before = sys.getallocatedblocks()
    texts = [str(k) for k in range(10, 510)]
    assert sys.getallocatedblocks() - before > 400, "no burst yet"
    rows = [[k, str(k)] for k in range(20_000)]
    print(sys.getallocatedblocks() - before)
    kept += rows[::100]
    del rows, texts
    for row in kept:
        row += range(20)
    heap.trim()
assert all(row[1] == str(row[0]) for row in kept)
"""


def test_cycles_are_freed_after_the_heap_has_grown_or_time_has_passed() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("allocator", ["pymalloc", "pymalloc_debug"])
def test_only_the_beginning_of_each_burst_takes_blocks_of_pymalloc(allocator: str) -> None:
    """Other allocators are left alone: the debug hooks end the process at a block that is not theirs."""
    env = os.environ | {"PYTHONMALLOC": allocator}
    done = subprocess.run([sys.executable, "-c", BURSTS], capture_output=True, text=True, timeout=60, env=env)
    assert done.returncode == 0, done.stderr
    is_used = allocator == "pymalloc" and platform.libc_ver()[0] == "glibc"
    assert [int(blocks) < 10_000 for blocks in done.stdout.split()] == [is_used] * 2, done.stdout
