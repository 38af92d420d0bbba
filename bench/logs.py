"""A daemon's log of 40 MB: time until an operator has the wanted lines, and the memory that the agent needs for them."""

import asyncio
import subprocess
import time
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path

from agent.host.log_query import LogQuery
from bench.figures import Figure
from bench.fleet import BIN, MESH, Agent, Fleet, Hangar, environment
from bench.idle import memory_mb, run_time_s
from bench.op import attached

BAR_MS = 1000.0
BAR_GROWTH_MB = 5.0
PAGE = 400
MB_A_SECOND = 5
LINE = "GET /orders/{number} from 10.0.0.7, 200, 13 ms, served by the third worker of the shop on this host"
PROGRAM = """
import sys, time
print("the first line of all", flush=True)
number = 0
for second in range({seconds}):
    size = 0
    while size < {bytes}:
        number += 1
        size += sys.stdout.write({line!r}.replace("{{number}}", str(number)) + "\\n")
    sys.stdout.flush()
    time.sleep(1)
time.sleep(100000)
"""


def measure(hangar: Hangar) -> Iterator[Figure]:
    fleet = hangar.empty()
    agent = fleet.start("one")
    fleet.wait(lambda: "ready" in agent.firsts, "the agent is ready")
    megabytes = hangar.runs(40, 10)
    write_log(fleet, megabytes)
    before = memory_mb(agent.pid)["Rss"]
    yield from asyncio.run(_read(fleet, agent, megabytes, hangar.runs(10, 3)))
    grown = memory_mb(agent.pid)["Rss"] - before
    yield Figure(f"log of {megabytes} MB: the agent's memory grew by", "MB", [grown], BAR_GROWTH_MB)


def write_log(fleet: Fleet, megabytes: int) -> None:
    """Lets a daemon write a log of that size, and waits for its end."""
    place = Path(str(fleet.home.root))
    program, spec = place / "loud.py", place / "fleet.toml"
    program.write_text(PROGRAM.format(seconds=megabytes // MB_A_SECOND, bytes=MB_A_SECOND * 10**6, line=LINE))
    spec.write_text(f'[[daemon]]\nname = "loud"\ncommand = ["python3", "{program}"]\n')
    words = [str(BIN / "qd"), "apply", str(spec), "--home", str(fleet.home.root), "--yes"]
    subprocess.run(words, env=environment(fleet.home), check=True, capture_output=True, timeout=60)
    logs = fleet.home.state / MESH / "one" / "daemons" / "loud"

    def size() -> int:
        return sum(512 * path.stat().st_blocks for path in logs.glob("log*"))

    fleet.wait(lambda: size() >= megabytes * 10**6, f"{megabytes} MB of log", 120)
    time.sleep(3)


async def _read(fleet: Fleet, agent: Agent, megabytes: int, runs: int) -> list[Figure]:
    wanted = {
        "its oldest page": LogQuery(limit=PAGE, from_line=0, oldest=True),
        "its newest page": LogQuery(limit=PAGE),
        "a text that is in its first line": LogQuery(limit=PAGE, text="the first line of all"),
    }
    figures = []
    async with attached(fleet, agent) as (client, _):
        node = (await client.nodes())[0].id
        for what, query in wanted.items():
            took, spent = [], []
            for _ in range(runs):
                began, used_s = time.perf_counter(), run_time_s(agent.pid)
                async with aclosing(client.log(node, "loud", query.params())) as lines:
                    found = [line["line"] async for line in lines]
                took.append(1000 * (time.perf_counter() - began))
                spent.append(1000 * (run_time_s(agent.pid) - used_s))
                assert len(found) == (1 if query.text else PAGE), (what, len(found))
            note = f"the agent's processor time: {min(spent):.0f} ms at best"
            figures.append(Figure(f"log of {megabytes} MB: {what}", "ms", took, BAR_MS, note=note))
    return figures
