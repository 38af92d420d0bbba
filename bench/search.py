"""Time until the first hit of the console's search stands on the screen, in a fleet of 50 whose programs all have logs."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from bench.console import on_terminal
from bench.figures import Figure
from bench.fleet import BIN, MESH, Fleet, Hangar, environment
from bench.idle import run_time_s
from bench.views import Seen

BAR_MS = 1000.0
SIZE = (160, 45)
LINES = 10_000
HIT_TIMEOUT_S = 60
PROGRAM = """
i=0; while [ $i -lt {lines} ]; do i=$((i+1)); echo "GET /page$((i % 100))/$i from 10.0.0.7, 200, 13 ms"; done
[ $QD_NODE_NAME != {last} ] || for disk in 0 1 2 3 4 5 6 7 8 9; do echo "disk $disk is failing"; done
echo all is written; exec sleep 100000
"""


def measure(hangar: Hangar) -> Iterator[Figure]:
    nodes, runs = hangar.nodes(50), hangar.runs(10, 3)
    fleet = hangar.empty()
    first, *_, last = fleet.boot(nodes)
    write_logs(fleet, last.name)
    with on_terminal(Path(str(fleet.home.root)), ["--via", first.name], *SIZE) as (process, terminal):
        seen = Seen(process, terminal)
        seen.until(f"Hosts {nodes}")
        for what, text in (("all logs have", "page{}/"), ("one other node's log has", "disk {} is")):
            took, spent = [], []
            for run in range(runs):
                ms, used_ms = search(fleet, seen, terminal, text.format(run))
                took.append(ms)
                spent.append(used_ms)
            note = f"processor time of all {nodes} agents: {min(spent):.0f} ms at best"
            yield Figure(
                f"search, n = {nodes}: first hit of a text that {what}", "ms", took, BAR_MS, note=note
            )


def write_logs(fleet: Fleet, last: str) -> None:
    """Runs a program on every node, and waits until each has written its log."""
    place = Path(str(fleet.home.root))
    program, spec = place / "shop.sh", place / "fleet.toml"
    program.write_text(PROGRAM.format(lines=LINES, last=last))
    spec.write_text(f'[[daemon]]\nname = "shop"\ncommand = ["sh", "{program}"]\nall = true\n')
    words = [str(BIN / "qd"), "apply", str(spec), "--home", str(fleet.home.root), "--yes"]
    subprocess.run(words, env=environment(fleet.home), check=True, capture_output=True, timeout=240)
    logs = [fleet.home.state / MESH / agent.name / "daemons" / "shop" / "log" for agent in fleet.running()]
    fleet.wait(
        lambda: all(log.exists() and b"all is written" in log.read_bytes() for log in logs), "logs", 120
    )


def search(fleet: Fleet, seen: Seen, terminal: int, text: str) -> tuple[float, float]:
    """Searches in the console. Returns the milliseconds from Enter to the first hit on the screen, and those of processor
    time that all agents needed for the whole search."""
    os.write(terminal, b"L")
    seen.until("Search everything")
    os.write(terminal, b"\x15" + text.encode())
    seen.until(text)
    seen.until("Enter search")
    seen.rest()
    used_s = _used_s(fleet)
    began = time.monotonic()
    os.write(terminal, b"\r")
    # The first hit replaces this hint. "Enter open" proves nothing, because the footer behind the dialog has it too.
    while "Enter search" in seen.screen.text:
        if time.monotonic() - began > HIT_TIMEOUT_S:
            raise RuntimeError(f"no hit for {text!r} in {HIT_TIMEOUT_S} s")
        seen.read(0.01)
    took_ms = 1000 * (time.monotonic() - began)
    while ", waiting for" in seen.screen.text:
        seen.read(0.5)
    used_ms = 1000 * (_used_s(fleet) - used_s)
    os.write(terminal, b"\x1b")
    seen.rest()
    return took_ms, used_ms


def _used_s(fleet: Fleet) -> float:
    return sum(run_time_s(agent.pid) for agent in fleet.running())
