"""The dashboard in a real terminal of 160×45: key latency, requests while a key is held, and idle CPU beside btop's."""

import contextlib
import os
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import cycle
from pathlib import Path
from statistics import quantiles

from bench.console import QD, in_terminal, on_terminal
from bench.figures import Figure
from bench.fleet import Hangar
from bench.many_meshes import KEY_PAUSE_S, SETTLE_S, simulated_home, time_to_selection_ms
from bench.views import Seen

SIZE = (160, 45)
LARGE_FLEET = 1000
SMALL_FLEET = 9
KEY_LIMIT_MS = 16.0
IDLE_LIMIT_PERCENT = 3.0
UP = b"\x1b[A"
DOWN = b"\x1b[B"
HELD_ROWS = 100
KEY_REPEAT_S = 1 / 30
HELD_REQUESTS_LIMIT = 20
"""Allows for the periodic polls, and for the details of the last row."""


def measure(hangar: Hangar) -> Iterator[Figure]:
    hangar.clear()
    window_s = hangar.runs(30, 5)
    with simulated_home(1, LARGE_FLEET) as root:
        with _dashboard(root) as console:
            yield _idle_figure(f"{LARGE_FLEET:,} simulated hosts", console, window_s)
            # The first row may be a host with a problem, which takes the cursor along when it recovers.
            os.write(console.terminal, DOWN * 10)
            console.read_for(1.0)
            presses = hangar.runs(200, 30)
            yield from _key_figures(console, "a key → drawn", [DOWN, UP] * (presses // 2))
            _hold_key(console, LARGE_FLEET)
            yield from _key_figures(console, "a key → drawn, scrolling", [DOWN] * presses)
        yield _held_key_figure(root, LARGE_FLEET)
    fleet = hangar.empty()
    agent, *_ = fleet.boot(SMALL_FLEET)
    assert fleet.home.root is not None
    with _dashboard(fleet.home.root, ["--via", agent.name]) as console:
        yield _idle_figure(f"{SMALL_FLEET} real agents", console, window_s)
    # Only a small fleet leaves room for the charts, whose requests follow the cursor.
    yield _held_key_figure(fleet.home.root, SMALL_FLEET, ["--via", agent.name])
    yield _btop_figure(window_s)


@contextlib.contextmanager
def _dashboard(root: Path, args: Sequence[str] = (), program: Sequence[str] = QD) -> Iterator[Seen]:
    with on_terminal(root, list(args), *SIZE, program) as (process, terminal):
        console = Seen(process, terminal)
        console.until(" alive ")
        console.read_for(SETTLE_S)
        yield console


def _idle_figure(label: str, console: Seen, window_s: float) -> Figure:
    return Figure(
        f"dashboard, {label}: idle CPU", "% of a core", [console.busy(window_s)], IDLE_LIMIT_PERCENT
    )


def _btop_figure(window_s: float) -> Figure:
    btop = shutil.which("btop")
    if btop is None:
        return Figure("btop: idle CPU", "% of a core", [], note="btop is not installed")
    with tempfile.TemporaryDirectory() as home, in_terminal([btop], Path(home), *SIZE) as (process, terminal):
        screen = Seen(process, terminal)
        screen.read_for(SETTLE_S)
        return Figure(
            "btop: idle CPU", "% of a core", [screen.busy(window_s)], note="one host, redrawn every 2 s"
        )


def _key_figures(console: Seen, what: str, keys: Sequence[bytes]) -> Iterator[Figure]:
    rng = random.Random(1)
    samples = []
    for key in keys:
        console.read_for(rng.uniform(*KEY_PAUSE_S))
        samples.append(time_to_selection_ms(console, key))
    label = f"dashboard, {LARGE_FLEET:,} hosts: {what}"
    yield Figure(label, "ms", samples, KEY_LIMIT_MS)
    yield Figure(f"{label}, p95", "ms", [quantiles(samples, n=20, method="inclusive")[-1]])


def _hold_key(console: Seen, hosts: int) -> None:
    """Moves the cursor at the repeat rate of a keyboard, reversing at each end of the table."""
    keys = cycle([DOWN] * (hosts - 1) + [UP] * (hosts - 1))
    started_at = time.monotonic()
    for press in range(1, HELD_ROWS + 1):
        os.write(console.terminal, next(keys))
        console.read_for(started_at + press * KEY_REPEAT_S - time.monotonic())
    console.read_for(1.0)


def _held_key_figure(root: Path, hosts: int, args: Sequence[str] = ()) -> Figure:
    log = root / "requests"
    with _dashboard(root, args, [sys.executable, "-m", "bench.count_requests", str(log)]) as console:
        if not log.read_text():
            raise RuntimeError("the requests at startup weren't counted")
        log.write_text("")
        _hold_key(console, hosts)
        requests = Counter(log.read_text().split())
    note = ", ".join(f"{count} {method}" for method, count in requests.most_common())
    label = f"dashboard, {hosts:,} hosts: arrow key held for {HELD_ROWS} rows"
    return Figure(label, "requests", [requests.total()], HELD_REQUESTS_LIMIT, note=note)
