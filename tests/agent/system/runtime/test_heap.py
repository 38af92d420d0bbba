"""A trim of the heap frees garbage that has grown old."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import gc, weakref
from agent.system.runtime import heap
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
assert watch() is None
old = Connection()
old.itself, watch = old, weakref.ref(old)
gc.collect()
del old
heap.trim()
assert watch() is not None
heap.COLLECT_EVERY_S = 0
heap.trim()
assert watch() is None
"""


def test_young_cycles_are_freed_at_once_and_old_ones_after_the_heap_has_grown_or_time_has_passed() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


HUGE_PAGES_PROGRAM = """
import os
from agent.system.runtime import heap
heap.avoid_huge_pages()
for pid in (os.getpid(), "self"):
    smaps = os.popen(f"cat /proc/{pid}/smaps").read()
    flags = smaps.partition("[stack]")[2].partition("VmFlags:")[2].splitlines()[0]
    print("nh" in flags.split())
"""


def test_huge_pages_are_avoided_but_not_in_child_programs() -> None:
    output = subprocess.check_output([sys.executable, "-c", HUGE_PAGES_PROGRAM], text=True, timeout=60)
    has_huge_pages = Path("/sys/kernel/mm/transparent_hugepage").exists()
    assert output.split() == [str(has_huge_pages), "False"]
