"""A hundred agents on one machine: their start, their cost a minute later beside Serf's, and their recovery after some
of them were frozen. No agent ends, so every verdict of Dead is false."""

import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence

import psutil

from bench.figures import Figure
from bench.fleet import Fleet, Hangar, Late
from bench.idle import run_time_s
from bench.serf import Serfs

NODES = 100
REST_S, WINDOW_S = 60, 30
SERF_START_S = 3.0
FROZEN_SHARE = 0.1
FREEZE_S = 6.0
"""Shorter than the suspicion timeout among 100 nodes, which is 8 s."""
RECOVERY_WINDOW_S = 5.0
RECOVERED_PERCENT = 0.7
"""Processor time of an agent that counts as recovered, in % of a core. The mesh needn't be calm yet."""
BAR_RECOVERY_S = 60.0
RECOVERY_LIMIT_S = 120.0


def measure(hangar: Hangar) -> Iterator[Figure]:
    hangar.clear()
    serf_percent = None
    if shutil.which("serf") is None:
        print("  no comparison; `apt install serf`", file=sys.stderr)
    else:
        serf = measure_serf(hangar)
        serf_percent = serf.median
        yield serf
    yield from measure_agents(hangar, serf_percent)


def measure_serf(hangar: Hangar) -> Figure:
    names = [f"n{number}" for number in range(hangar.nodes(NODES))]
    with Serfs() as serfs:
        began = time.monotonic()
        for name in names:
            serfs.start(name)
        serfs.read(SERF_START_S)
        for name in names:
            if serfs.processes[name].poll() is not None:  # another socket may have taken one of its ports
                print(f"  Serf's {name} has exited; starting it again", file=sys.stderr)
                del serfs.ports[name]
                serfs.start(name)
        for name in names:
            serfs.seen_by_all(name, "Join", began)
        pids = [process.pid for process in serfs.processes.values()]
        return _idle_cost(hangar, f"Serf: {len(names)} agents", pids, serfs.read, None)


def measure_agents(hangar: Hangar, serf_percent: float | None) -> Iterator[Figure]:
    nodes = hangar.nodes(NODES)
    fleet = hangar.empty()
    began = time.monotonic()
    pids = [agent.pid for agent in fleet.boot(nodes)]
    yield Figure(f"{nodes} agents: first start → each sees all", "s", [time.monotonic() - began])
    yield _idle_cost(hangar, f"{nodes} agents", pids, time.sleep, serf_percent)
    _freeze_some(fleet, FREEZE_S if nodes >= NODES else FREEZE_S / 2)
    yield Figure(f"{nodes} agents: end of a freeze → idle", "s", [_wait_for_recovery(pids)], BAR_RECOVERY_S)
    verdicts = sum(len(agent.verdicts) for agent in fleet.agents.values())
    yield Figure(f"{nodes} agents: false verdicts of Dead", "", [verdicts], 0)
    hangar.clear()


def _idle_cost(
    hangar: Hangar, subject: str, pids: Sequence[int], wait: Callable[[float], None], bar: float | None
) -> Figure:
    """Measures the processor time of each agent, a minute after the mesh has settled."""
    wait(hangar.runs(REST_S, 3))
    psutil.cpu_percent(percpu=True)  # starts the measurement
    percents = _cpu_percents(pids, hangar.runs(WINDOW_S, 5), wait)
    other_percent = max(0.0, sum(psutil.cpu_percent(percpu=True)) - sum(percents))
    note = f"other processes used {other_percent:.0f} % of a core"
    return Figure(
        f"{subject}, a minute after settling: processor time", "% of a core", percents, bar, note=note
    )


def _cpu_percents(pids: Sequence[int], window_s: float, wait: Callable[[float], None]) -> list[float]:
    """Returns the share of a core that each process uses from now on, in %."""
    before_s = {pid: run_time_s(pid) for pid in pids}
    began = time.monotonic()
    wait(window_s)
    took_s = time.monotonic() - began
    return [100 * (run_time_s(pid) - before_s[pid]) / took_s for pid in pids]


def _freeze_some(fleet: Fleet, seconds: float) -> None:
    agents = fleet.running()
    frozen = agents[: max(1, round(FROZEN_SHARE * len(agents)))]
    for agent in frozen:
        agent.process.send_signal(signal.SIGSTOP)
    time.sleep(seconds)
    for agent in frozen:
        agent.process.send_signal(signal.SIGCONT)


def _wait_for_recovery(pids: Sequence[int]) -> float:
    """Returns the seconds until the end of the first window in which the agents were idle."""
    began = time.monotonic()
    while time.monotonic() < began + RECOVERY_LIMIT_S:
        if sum(_cpu_percents(pids, RECOVERY_WINDOW_S, time.sleep)) < RECOVERED_PERCENT * len(pids):
            return time.monotonic() - began
    raise Late("the agents are still busy after a freeze")
