"""On PYTHONPATH, this moves the clocks of each Python by the two numbers in the file that MONTH_CLOCK names: the seconds to
add to the date, and those to add to the time since the boot. All processes see a change of that file at the same moment."""

import mmap
import os
import time

with open(os.environ["MONTH_CLOCK"], "rb") as file:  # noqa: PTH123 - before the program's own imports
    OFFSETS = memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)).cast("q")


def moved(read, index, per_second):
    return lambda: read() + OFFSETS[index] * per_second


def moved_by_clock(read):
    indexes = {time.CLOCK_REALTIME: 0, time.CLOCK_MONOTONIC: 1, time.CLOCK_BOOTTIME: 1}
    return lambda clock: read(clock) + (OFFSETS[indexes[clock]] if clock in indexes else 0)


time.time, time.time_ns = moved(time.time, 0, 1), moved(time.time_ns, 0, 10**9)
time.monotonic, time.monotonic_ns = moved(time.monotonic, 1, 1), moved(time.monotonic_ns, 1, 10**9)
time.clock_gettime = moved_by_clock(time.clock_gettime)
