"""Time until the demo is ready, and the CPU use of the showcase with its console."""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from bench.figures import Figure
from bench.fleet import Hangar, end, environment
from tests.fleet.terminal import Terminal

BAR_S = 6.0
LIMIT_S = 120
SHOWCASE_READY_S = 5.0
SHOWCASE_CPU_PERCENT = 100 / 3
WATCH_S = 60.0
SCRIPT = Path(__file__).parent.parent / "demo_fleet.py"


def measure(hangar: Hangar) -> Iterator[Figure]:
    hangar.clear()
    yield from _headless(hangar)
    yield from _showcase(hangar)


def _showcase(hangar: Hangar) -> Iterator[Figure]:
    """Watches the first minute in a terminal, as a visitor does."""
    ready_s = []
    notified_s = []
    cpu_percent = []
    for _ in range(hangar.runs(3, 1)):
        began = time.monotonic()
        with Terminal([sys.executable, str(SCRIPT)], environment()) as screen:
            screen.shows("web-1", "edge-2")
            ready_at = time.monotonic()
            root = psutil.Process(screen.pid)
            cpu_before_s = _cpu_s(root)
            screen.shows("Notification received")
            notified_s.append(time.monotonic() - began)
            time.sleep(max(0.0, ready_at + WATCH_S - time.monotonic()))
            cpu_percent.append(100 * (_cpu_s(root) - cpu_before_s) / (time.monotonic() - ready_at))
            ready_s.append(ready_at - began)
            screen.keys("q")
            screen.shows("LEFT")
    yield Figure("showcase: from the command to all hosts on screen", "s", ready_s, SHOWCASE_READY_S)
    yield Figure("showcase: from the command to the notification", "s", notified_s, WATCH_S)
    yield Figure(
        "showcase: CPU of all processes, first minute", "% of a core", cpu_percent, SHOWCASE_CPU_PERCENT
    )


def _cpu_s(root: psutil.Process) -> float:
    """Returns the CPU time of all descendants, including those that have exited."""
    total_s = 0.0
    for process in root.children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


def _headless(hangar: Hangar) -> Iterator[Figure]:
    ready, line, whole = [], [], []
    for _ in range(hangar.runs(5, 1)):
        began = time.monotonic()
        process = subprocess.Popen(
            [sys.executable, "demo_fleet.py", "--headless", "--json", "--for", "1"],
            cwd=Path(__file__).parent.parent,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            stdin=subprocess.DEVNULL,
            env=environment(),
        )
        try:
            assert process.stdout is not None
            document = json.loads(process.stdout.readline())
            line.append(time.monotonic() - began)
            ready.append(document["ready_ms"] / 1000)
            process.wait(LIMIT_S)
            whole.append(time.monotonic() - began)
        finally:
            end([process], 10)
    yield Figure("demo fleet of 10: start → everybody sees everybody", "s", ready, BAR_S)
    yield Figure("demo fleet of 10: from the command to its line", "s", line)
    yield Figure("demo fleet of 10: the whole command with `--for 1`", "s", whole)
