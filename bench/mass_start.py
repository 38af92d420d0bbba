"""50 agents start at the same moment, as after a power cut: time until each sees all, beside the same number of processes
that only import the agent's modules."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator

from bench.figures import Figure
from bench.fleet import Hangar, environment
from bench.idle import run_time_s

BAR_RATIO = 1.5
IMPORTS = "import agent.node.command, agent.node.node"


def measure(hangar: Hangar) -> Iterator[Figure]:
    nodes = hangar.nodes(50)
    imports: list[tuple[float, float]] = []
    starts: list[tuple[float, float]] = []
    for _ in range(hangar.runs(3, 1)):
        imports.append(import_modules(nodes))
        starts.append(start_agents(hangar, nodes))
    yield Figure(f"{nodes} agents started at once → each sees all", "s", [wall for wall, _ in starts])
    yield Figure(f"{nodes} processes that import the agent's modules", "s", [wall for wall, _ in imports])
    ratios = [agents / bare for (agents, _), (bare, _) in zip(starts, imports, strict=True)]
    yield Figure("ratio of the two", "", ratios, BAR_RATIO)
    yield Figure("processor time of one of the agents until then", "s", [cpu / nodes for _, cpu in starts])
    yield Figure("processor time of one import", "s", [cpu / nodes for _, cpu in imports])


def import_modules(count: int) -> tuple[float, float]:
    """Returns the seconds until all processes have ended, and their processor time."""
    before, began = os.times(), time.monotonic()
    running = [subprocess.Popen([sys.executable, "-c", IMPORTS], env=environment()) for _ in range(count)]
    if any(process.wait() for process in running):
        raise RuntimeError("a process couldn't import the agent's modules")
    took, after = time.monotonic() - began, os.times()
    return took, after.children_user + after.children_system - before.children_user - before.children_system


def start_agents(hangar: Hangar, count: int) -> tuple[float, float]:
    """Returns the seconds until each agent sees all, and the processor time of all agents until then."""
    fleet = hangar.empty()
    began = time.monotonic()
    agents = [fleet.start(f"n{k:02d}") for k in range(count)]
    fleet.settled(300)
    took = time.monotonic() - began
    return took, sum(run_time_s(agent.pid) for agent in agents)
