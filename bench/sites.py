"""Ten meshes of three real agents in separate homes, seen from an operator's home: `qd status`, and the console's start."""

import asyncio
import contextlib
import os
import resource
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

from agent.system.home import Home
from bench.console import on_terminal
from bench.figures import Figure
from bench.fleet import BIN, Hangar, environment, wait_until_calm
from bench.idle import run_time_s
from bench.views import Seen
from tui.demo.demo_fleet import Fleet
from tui.demo.fleet_plan import Plan
from tui.demo.sites import Sites, add_known_hosts, running_sites

KINDS = [("gateway", 1), ("compute", 2)]
TERMINAL_LINES = 90
"""Room for all hosts, even if each is busy and has a second line that says so."""
MAX_STATUS_FACTOR = 2.0
NOISE_FACTOR = 1.25
"""A start with a frozen mesh may be this much slower before it counts as delayed."""


class StatusRun(NamedTuple):
    wall_ms: float
    command_cpu_ms: float
    agents_cpu_ms: float


def measure(hangar: Hangar) -> Iterator[Figure]:
    hangar.clear()
    yield from asyncio.run(_measure(hangar))


async def _measure(hangar: Hangar) -> list[Figure]:
    plan: Plan = [(f"site{number}", KINDS) for number in range(hangar.runs(10, 3))]
    async with running_sites(plan) as sites:
        if not hangar.quick:
            await asyncio.to_thread(wait_until_calm)
        figures = await asyncio.to_thread(_status_figures, sites, hangar.runs(11, 2))
        figures += await asyncio.to_thread(_console_figures, sites, hangar.runs(5, 1))
        return figures


def _status_figures(sites: Sites, runs: int) -> list[Figure]:
    fleets = list(sites.fleets.values())
    single_home = _home_with_one_mesh(sites, fleets[0])
    _run_status(sites.operator, fleets)  # fills the caches, and opens the links between the agents
    on_one = []
    on_all = []
    for _ in range(runs):  # alternating, so that a change of the machine's speed affects both
        on_one.append(_run_status(single_home, fleets[:1]))
        on_all.append(_run_status(sites.operator, fleets))
    limit_ms = MAX_STATUS_FACTOR * median(run.wall_ms for run in on_one)
    return [_status_figure("1 mesh", on_one, None), _status_figure(f"{len(fleets)} meshes", on_all, limit_ms)]


def _status_figure(meshes: str, runs: list[StatusRun], limit_ms: float | None) -> Figure:
    command_ms = median(run.command_cpu_ms for run in runs)
    agents_ms = median(run.agents_cpu_ms for run in runs)
    note = f"CPU: {command_ms:.0f} ms in qd, {agents_ms:.0f} ms in the agents"
    samples = [run.wall_ms for run in runs]
    return Figure(f"`qd status`, {meshes} of 3 agents", "ms", samples, limit_ms, note=note)


def _home_with_one_mesh(sites: Sites, fleet: Fleet) -> Home:
    home = Home.open(Path(str(sites.operator.root)).with_name("single"))
    others = [mesh for mesh, each in sites.fleets.items() if each is not fleet]
    shutil.copytree(sites.operator.config, home.config, ignore=shutil.ignore_patterns("hosts.json", *others))
    add_known_hosts(home, fleet)
    return home


def _run_status(home: Home, fleets: list[Fleet]) -> StatusRun:
    pids = [node.pid for fleet in fleets for node in fleet.nodes]
    # The CPU time of a fork of the background process wouldn't count as this process's children's.
    argv = ["env", "QD_PERSIST=0", str(BIN / "qd"), "--home", str(home.root), "status"]
    agents_before_s = sum(map(run_time_s, pids))
    command_before_s = _children_cpu_s()
    started_at = time.monotonic()
    done = subprocess.run(
        argv, env=environment(home), stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    wall_s = time.monotonic() - started_at
    command_s = _children_cpu_s() - command_before_s
    agents_s = sum(map(run_time_s, pids)) - agents_before_s
    # The exit status also depends on this machine's disks and services.
    is_complete = done.stdout.startswith(f"{len(pids)} hosts") and "unreachable" not in done.stdout
    if not is_complete:
        raise RuntimeError(f"qd status didn't reach {len(pids)} hosts:\n{done.stdout}{done.stderr}")
    return StatusRun(1000 * wall_s, 1000 * command_s, 1000 * agents_s)


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _console_figures(sites: Sites, runs: int) -> list[Figure]:
    """Freezes the first mesh: it is the default one, so the console is most likely to wait for it."""
    first, *others = sites.fleets.values()
    healthy = []
    frozen = []
    for _ in range(runs):
        healthy.append(_time_to_rows_ms(sites.operator, others))
        with _frozen(first):
            frozen.append(_time_to_rows_ms(sites.operator, others))
    what = f"`qd` → the rows of {len(others)} meshes"
    return [
        Figure(f"{what}, another one answers too", "ms", healthy),
        Figure(f"{what}, another one is frozen", "ms", frozen, NOISE_FACTOR * median(healthy)),
    ]


def _time_to_rows_ms(home: Home, fleets: list[Fleet]) -> float:
    started_at = time.monotonic()
    with on_terminal(Path(str(home.root)), [], 160, TERMINAL_LINES) as (process, terminal):
        console = Seen(process, terminal, TERMINAL_LINES)
        for fleet in fleets:
            console.until(fleet.nodes[-1].name)
        return 1000 * (time.monotonic() - started_at)


@contextlib.contextmanager
def _frozen(fleet: Fleet) -> Iterator[None]:
    try:
        for node in fleet.nodes:
            os.kill(node.pid, signal.SIGSTOP)
        yield
    finally:
        for node in fleet.nodes:
            os.kill(node.pid, signal.SIGCONT)
