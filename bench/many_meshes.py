"""The console on 50 simulated meshes of 100 hosts, in a real terminal of 160×45: its start, its CPU use, and key presses."""

import contextlib
import os
import random
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median, quantiles

from agent.system.home import Home
from bench.console import on_terminal
from bench.figures import Figure
from bench.fleet import Hangar, end, environment
from bench.sites import NOISE_FACTOR
from bench.views import Seen
from tui.demo.demo_fleet import LOOPBACK
from tui.keys.known_hosts import KnownHost, KnownHosts

HOSTS_PER_MESH = 100
KEY_LIMIT_MS = 50.0
SLOWEST_KEY_LIMIT_MS = 250.0
KEY_PAUSE_S = (0.05, 0.25)
"""Range of the random pause before a key, so that keys also arrive while the console is busy."""
KEY_TIMEOUT_S = 10.0
PANE_TITLE = re.compile(r"Failures (site\d+-h\d+)")
SETTLE_S = 5.0
"""Time for the first responses to the console's lists."""


def measure(hangar: Hangar) -> Iterator[Figure]:
    hangar.clear()
    meshes = hangar.runs(50, 5)
    hosts = meshes * HOSTS_PER_MESH
    label = f"{meshes} meshes of {HOSTS_PER_MESH} hosts"
    with simulated_home(meshes, HOSTS_PER_MESH) as root:
        yield from _start_figures(root, hosts, label, hangar.runs(5, 1))
        with _console(root) as console:
            console.until(f"Hosts {hosts} ")
            console.read_for(SETTLE_S)
            yield Figure(f"{label}: the console's CPU", "% of a core", [console.busy(hangar.runs(20, 5))])
            yield from _key_figures(console, label, hangar.runs(400, 30))


def _start_figures(root: Path, hosts: int, label: str, runs: int) -> Iterator[Figure]:
    first_rows = []
    all_rows = []
    beside_frozen = []
    for _ in range(runs):
        first_ms, all_ms = _time_to_rows_ms(root, hosts)
        first_rows.append(first_ms)
        all_rows.append(all_ms)
        with _frozen_mesh(Home.open(root)):
            _, all_ms = _time_to_rows_ms(root, hosts)
        beside_frozen.append(all_ms)
    yield Figure(f"{label}: `qd` → the first rows", "ms", first_rows)
    yield Figure(f"{label}: `qd` → all rows", "ms", all_rows)
    limit_ms = NOISE_FACTOR * median(all_rows)
    yield Figure(f"{label}: `qd` → all rows, another mesh is frozen", "ms", beside_frozen, limit_ms)


def _time_to_rows_ms(root: Path, hosts: int) -> tuple[float, float]:
    """Returns the times until the first row is drawn, and until the title counts all hosts."""
    started_at = time.monotonic()
    with _console(root) as console:
        console.until(" alive ")
        first_s = time.monotonic() - started_at
        # The host of a frozen mesh is counted too, once its connection has timed out.
        console.until_any([f"Hosts {hosts} ", f"Hosts {hosts + 1} "])
        all_s = time.monotonic() - started_at
    return 1000 * first_s, 1000 * all_s


def _key_figures(console: Seen, label: str, presses: int) -> Iterator[Figure]:
    """Moves the selection between two hosts. A key counts as drawn when the pane names the new one."""
    rng = random.Random(1)
    os.write(console.terminal, b"Gkk")  # away from the last host, whose state changes
    console.read_for(1.0)
    samples = []
    for press in range(presses):
        console.read_for(rng.uniform(*KEY_PAUSE_S))
        key = b"j" if press % 2 else b"k"
        samples.append(time_to_selection_ms(console, key))
    percentiles = quantiles(samples, n=100, method="inclusive")
    yield Figure(f"{label}: a key → drawn", "ms", samples, KEY_LIMIT_MS)
    yield Figure(f"{label}: a key → drawn, p95", "ms", [percentiles[94]], KEY_LIMIT_MS)
    yield Figure(f"{label}: a key → drawn, slowest", "ms", [max(samples)], SLOWEST_KEY_LIMIT_MS)


def time_to_selection_ms(console: Seen, key: bytes) -> float:
    """Returns the time from a key to the last byte of the output that shows the newly selected host."""
    before = _selected_host(console)
    started_at = time.monotonic()
    os.write(console.terminal, key)
    while time.monotonic() - started_at < KEY_TIMEOUT_S:
        drawn_at = console.read_burst(KEY_TIMEOUT_S)
        if _selected_host(console) not in (before, None):
            return 1000 * (drawn_at - started_at)
    raise RuntimeError(f"the selection didn't move:\n{console.screen.text}")


def _selected_host(console: Seen) -> str | None:
    title = PANE_TITLE.search(console.screen.text)
    return None if title is None else title[1]


@contextlib.contextmanager
def _console(root: Path) -> Iterator[Seen]:
    with on_terminal(root, [], 160, 45) as (process, terminal):
        yield Seen(process, terminal)


@contextlib.contextmanager
def simulated_home(meshes: int, hosts_per_mesh: int) -> Iterator[Path]:
    """Yields an operator's home that knows the hosts of running simulated meshes."""
    with tempfile.TemporaryDirectory(prefix="qd-bench-") as root:
        argv = [sys.executable, "-m", "bench.simulated_meshes", root, str(meshes), str(hosts_per_mesh)]
        with subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment()
        ) as server:
            assert server.stdout is not None
            try:
                if server.stdout.readline() != b"ready\n":
                    raise RuntimeError(f"the simulation ended with {server.wait()}")
                yield Path(root)
            finally:
                end([server])


@contextlib.contextmanager
def _frozen_mesh(home: Home) -> Iterator[None]:
    """Adds a mesh whose port accepts connections and never answers. Its name sorts first, which makes it the default."""
    with socket.create_server((LOOPBACK, 0)) as silent:
        host = KnownHost(mesh="frozen", name="frozen-1", id="f" * 16, addr=silent.getsockname())
        KnownHosts(home).add(host)
        try:
            yield
        finally:
            KnownHosts(home).drop(host.id)
