"""The same figures for 25 agents of Serf (`apt install serf`) with its LAN profile, read from their own logs."""

import os
import random
import re
import selectors
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from bench import silent
from bench.figures import Figure
from bench.fleet import Hangar, end
from bench.idle import WINDOW_S, Sniffer, memory_mb, run_time_s
from discovery.udp_mux import bind_pair

REST_S = 20.0
LIMIT_S = 60.0
SEEN = re.compile(rb"serf: EventMember(Join|Failed|Leave)(?: \(forced\))?: (\S+)")


class Serfs:
    """Agents by name. `told[(observer, name)]` is the observer's last report on a node, and when it came."""

    def __init__(self) -> None:
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.ports: dict[str, int] = {}
        self._addresses: dict[str, str] = {}
        self.sightings: dict[tuple[str, str], tuple[str, float]] = {}
        self._selector = selectors.DefaultSelector()
        self._rest: dict[str, bytes] = {}

    def __enter__(self) -> Serfs:
        return self

    def __exit__(self, *_: object) -> None:
        end(self.processes.values())

    def start(self, name: str, host: str = "127.0.0.1", inside: Sequence[str] = ()) -> None:
        seeds = [self._addresses[other] for other in self.processes if other != name]
        if name not in self.ports:
            self.ports[name] = free_port()
            self._addresses[name] = f"{host}:{self.ports[name]}"
        command = [
            *(*inside, "serf", "agent", f"-node={name}", f"-bind={self._addresses[name]}"),
            *(f"-rpc-addr=127.0.0.1:{free_port()}", "-profile=lan", "-log-level=info"),
            *(f"-join={address}" for address in seeds[:1]),
        ]
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        assert process.stdout is not None
        os.set_blocking(process.stdout.fileno(), False)
        self.sightings = {pair: sighting for pair, sighting in self.sightings.items() if pair[0] != name}
        self._rest[name] = b""
        self._selector.register(process.stdout, selectors.EVENT_READ, (name, process))
        self.processes[name] = process
        until = time.monotonic() + LIMIT_S
        while not seeds and (name, name) not in self.sightings and time.monotonic() < until:
            self.read(0.01)  # the others join through the first agent, and exit if it doesn't listen yet

    def read(self, wait_s: float) -> None:
        """Reads the logs for that long and dates each line."""
        until = time.monotonic() + wait_s
        while (left_s := until - time.monotonic()) > 0:
            for key, _ in self._selector.select(left_s):
                name, process = key.data
                data, at = process.stdout.read(), time.monotonic()
                if not data:
                    self._selector.unregister(process.stdout)
                    continue
                *lines, self._rest[name] = (self._rest[name] + data).split(b"\n")
                for line in lines:
                    if found := SEEN.search(line):
                        self.sightings[name, found[2].decode()] = (found[1].decode(), at)

    def seen_by_all(self, name: str, what: str, since: float) -> list[float]:
        """Returns when each of the others reported it; RuntimeError if some never do."""
        others = [other for other in self.processes if other != name]
        while True:
            latest = [self.sightings.get((other, name)) for other in others]
            if all(one is not None and one[0] == what and one[1] >= since for one in latest):
                return [one[1] for one in latest if one is not None]
            if time.monotonic() - since > LIMIT_S:
                raise RuntimeError(f"serf: not every node saw the {what} of {name} within {LIMIT_S:g} s")
            self.read(0.05)


def measure(hangar: Hangar) -> Iterator[Figure]:
    if shutil.which("serf") is None:
        print("  not installed; `apt install serf`", file=sys.stderr)
        return
    hangar.clear()
    nodes = hangar.nodes(25)
    names = [f"n{number}" for number in range(nodes)]
    with Serfs() as serfs:
        began = time.monotonic()
        for name in names:
            serfs.start(name)
        met = [at for name in names for at in serfs.seen_by_all(name, "Join", began)]
        yield Figure(f"Serf: start → every node sees every node, n = {nodes}", "s", [max(met) - began])
        serfs.read(hangar.runs(int(REST_S), 3))
        yield from _idle(serfs, WINDOW_S if not hangar.quick else 5.0)
        rng, runs = random.Random(11), hangar.runs(5, 2)
        for what, seen, act in (
            ("SIGKILL → failed", "Failed", _kill),
            ("goodbye by SIGINT → left", "Leave", _leave),
        ):
            last = [_time_until_seen(serfs, rng.choice(names), seen, act) for _ in range(runs)]
            yield Figure(f"Serf: {what} in every view, n = {nodes} (last view)", "ms", last)
    yield _frozen(hangar.runs(silent.RUNS, 1))


def _idle(serfs: Serfs, window_s: float) -> Iterator[Figure]:
    pids = [process.pid for process in serfs.processes.values()]
    before, began = sum(map(run_time_s, pids)), time.monotonic()
    with Sniffer(set(serfs.ports.values())) as sniffer:
        serfs.read(window_s)
    took = time.monotonic() - began
    count = len(pids)
    cpu = 100 * (sum(map(run_time_s, pids)) - before) / took / count
    yield Figure(f"Serf: idle agent, n = {count}: processor time", "% of a core", [cpu])
    yield Figure(f"Serf: idle agent, n = {count}: RSS", "MB", [memory_mb(pid)["Rss"] for pid in pids])
    if sniffer.ok:
        yield Figure(
            f"Serf: idle agent, n = {count}: UDP sent, IP bytes", "B/s", [sniffer.bytes["udp"] / took / count]
        )


def _frozen(runs: int) -> Figure:
    """Stops one agent of five after the other, as `bench.silent` does."""
    names = [f"n{number}" for number in range(silent.NODES)]
    last = []
    with Serfs() as serfs:
        for name in names:
            serfs.start(name)
            serfs.read(0.3)
        serfs.read(silent.REST_S)
        for run in range(runs):
            name, began = names[run % len(names)], time.monotonic()
            serfs.processes[name].send_signal(signal.SIGSTOP)
            try:
                last.append(max(serfs.seen_by_all(name, "Failed", began)) - began)
            finally:
                again = time.monotonic()
                serfs.processes[name].send_signal(signal.SIGCONT)
            serfs.seen_by_all(name, "Join", again)
            serfs.read(silent.rest_s())
    return Figure(f"Serf: SIGSTOP → failed in every view, n = {len(names)} (last view)", "s", last)


def _time_until_seen(
    serfs: Serfs, name: str, seen: str, act: Callable[[subprocess.Popen[Any]], None]
) -> float:
    """Returns the milliseconds until the last of the others knows, and restarts the node."""
    process, began = serfs.processes.pop(name), time.monotonic()
    act(process)
    last = 1000 * (max(serfs.seen_by_all(name, seen, began)) - began)
    process.wait(10)
    again = time.monotonic()
    serfs.start(name)
    serfs.seen_by_all(name, "Join", again)
    serfs.read(2.5)
    return last


def _kill(process: subprocess.Popen[Any]) -> None:
    process.kill()


def _leave(process: subprocess.Popen[Any]) -> None:
    process.send_signal(signal.SIGINT)


def free_port() -> int:
    """Returns a port that is free for UDP and TCP."""
    udp, tcp = bind_pair("127.0.0.1", 0)
    port = int(tcp.getsockname()[1])
    udp.close()
    tcp.close()
    return port
