"""Connections that a mesh opens when one of its agents restarts on a busy host. Counts those of the whole machine."""

import signal
import time
from collections.abc import Iterator
from pathlib import Path

from bench.figures import Figure
from bench.fleet import Hangar, end

NODES, RUNS = 12, 2
BAR_FOR_EACH_OTHER = 4
BUSY_S, STOPPED_S, RUNNING_S = 30.0, 0.18, 0.02
"""The agent that has restarted gets a tenth of a core for a while."""


def measure(hangar: Hangar) -> Iterator[Figure]:
    fleet = hangar.empty()
    agents = fleet.boot(NODES)
    spec = Path(str(fleet.home.root), "spec.toml")
    spec.write_text('[[check]]\nname = "p"\nurl = "ping://127.0.0.1"\n')
    fleet.qd("apply", str(spec), "--yes")
    time.sleep(hangar.runs(30, 3))
    counts = []
    for agent in agents[-hangar.runs(RUNS, 1) :]:
        port, before = fleet.entry(agent)["addr"].rpartition(":")[2], _accepted()
        end([agent.process])
        process, until = fleet.start(agent.name, "--port", port).process, time.monotonic() + BUSY_S
        while time.monotonic() < until:
            process.send_signal(signal.SIGSTOP)
            time.sleep(STOPPED_S)
            process.send_signal(signal.SIGCONT)
            time.sleep(RUNNING_S)
        time.sleep(10)
        counts.append((_accepted() - before) / (NODES - 1))
    hangar.clear()
    yield Figure(
        f"restart of a busy agent, n = {NODES}: connections for each other one",
        "",
        counts,
        BAR_FOR_EACH_OTHER,
    )


def _accepted() -> int:
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("PassiveOpens")])
