"""Time until a host without power or line is dead in a calm mesh, beside Serf on the same hosts, which are network
namespaces; and what two seconds of lost packets and a hanging agent lead to. Needs root."""

import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from agent.node.idle_mode import IDLE_AFTER_S
from bench.figures import Figure
from bench.fleet import Fleet, Hangar
from bench.serf import Serfs
from tests.fleet.namespaces import Host, Lan

NODES, RUNS, HANGS = 5, 15, 3
LOST_S = 2.0
BAR_HANG_S = 15.0
LIMIT_S = 60.0


def measure(hangar: Hangar) -> Iterator[Figure]:
    if shutil.which("serf") is None or shutil.which("ip") is None:
        print("  needs `apt install serf iproute2`", file=sys.stderr)
        return
    with tempfile.TemporaryDirectory() as base, Lan(Path(base)) as lan, Serfs() as serfs:
        fleet = hangar.empty()
        hosts = {f"n{number}": lan.host() for number in range(NODES)}
        for name, host in hosts.items():
            inside = ("ip", "netns", "exec", host.namespace)
            fleet.start(name, "--bind", host.address, join=fleet.agents.get("n0"), inside=inside)
            serfs.start(name, host.address, inside)
        pairs = []
        for run in range(hangar.runs(RUNS, 1)):
            _wait_for_calm(fleet, serfs)
            name = f"n{run % NODES}"
            pairs.append(_unplug(fleet, serfs, name, hosts[name]))
        ours, theirs = (list(each) for each in zip(*pairs, strict=True))
        what = f"cable pulled in a calm mesh → dead in every view, n = {NODES} (last view)"
        yield Figure(f"Serf: {what}", "s", theirs)
        yield Figure(what, "s", ours, sorted(theirs)[len(theirs) // 2])
        verdicts = sum(len(agent.verdicts) for agent in fleet.running())
        for host in list(hosts.values())[: hangar.runs(NODES, 1)]:
            _wait_for_calm(fleet, serfs)
            host.cut()
            time.sleep(LOST_S)
            host.mend()
        _wait_for_calm(fleet, serfs)
        false = sum(len(agent.verdicts) for agent in fleet.running()) - verdicts
        yield Figure(f"packets lost for {LOST_S:g} s: verdicts of Dead", "", [false], 0)
        hangs = [_hang(fleet, serfs, f"n{run}") for run in range(hangar.runs(HANGS, 1))]
        yield Figure("SIGSTOP in a calm mesh → dead in every view (last view)", "s", hangs, BAR_HANG_S)
        hangar.clear()


def _wait_for_calm(fleet: Fleet, serfs: Serfs) -> None:
    """Ends at a random moment of the probes' cycles."""
    fleet.settled(LIMIT_S)
    serfs.read(IDLE_AFTER_S + random.uniform(10, 16))


def _unplug(fleet: Fleet, serfs: Serfs, name: str, host: Host) -> tuple[float, float]:
    """Returns the seconds until the last other agent knows, and the last of Serf's."""
    began = time.monotonic()
    host.cut()
    theirs = max(serfs.seen_by_all(name, "Failed", began)) - began
    ours = max(seen.at for seen in fleet.seen_by_all(name, "dead", began, LIMIT_S)) - began
    host.mend()
    serfs.seen_by_all(name, "Join", time.monotonic())
    return ours, theirs


def _hang(fleet: Fleet, serfs: Serfs, name: str) -> float:
    process, began = fleet.agents[name].process, time.monotonic()
    process.send_signal(signal.SIGSTOP)
    try:
        took_s = max(seen.at for seen in fleet.seen_by_all(name, "dead", began, LIMIT_S)) - began
    finally:
        process.send_signal(signal.SIGCONT)
    _wait_for_calm(fleet, serfs)
    return took_s
