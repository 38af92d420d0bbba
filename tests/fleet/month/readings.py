"""Reads what the agents take each morning: memory, descriptors, threads, disk, and processor time for each list."""

import contextlib
import os
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import psutil

from agent.protocol.lists import LISTS
from tests.fleet.harness import Agent
from tests.fleet.month.days import HOSTS, STEADY, Month
from tests.fleet.month.old_agent import ALLOCATOR_SIGNAL
from tests.waiting import wait_until
from tui.client.client import Client

Reading = dict[tuple[str, str], float]
"""Figures by their unit and their subject."""
MEMORY, DESCRIPTORS, THREADS, LIST = "MB of memory", "descriptors", "threads", "ms of CPU"
OWN_MEMORY = "MB of memory not from files"
ALLOCATED = "MB allocated"
RECORDS, FILES = "MB in databases and copies", "MB in other files"
REST_S = 3.0
"""Time for the agents to delete what has expired at night."""
OF_ONE_HOST = ("du", "usage")


def read(month: Month) -> Reading:
    time.sleep(REST_S)
    month.pass_time(2 * 60)  # an agent gives memory back once a minute
    time.sleep(REST_S / 2)
    found: Reading = {}
    for name in STEADY:
        process = psutil.Process(month.fleet.agents[name].pid)
        memory = process.memory_info()
        found[MEMORY, name], found[OWN_MEMORY, name] = memory.rss / 1e6, (memory.rss - memory.shared) / 1e6
        found[ALLOCATED, name] = _allocated_bytes(month.fleet.agents[name]) / 1e6
        found[DESCRIPTORS, name] = process.num_fds()
        found[THREADS, name] = process.num_threads()
    for name in HOSTS:
        sizes = _sizes(month.fleet.home / "state/alpha" / name)
        found |= {(unit, name): sizes[unit] / 1e6 for unit in (RECORDS, FILES)}
    found |= month.fleet.ask(month.fleet.agents["a"], lambda client: _time_lists(month, client))
    month.pass_time(2 * 60)  # else the index of the audit, which is kept for a minute, would stay all day
    return found


def _allocated_bytes(agent: Agent) -> int:
    """Returns the size of the blocks in use, which excludes the gaps that Python's allocator and glibc's leave."""
    start = len(agent.lines)
    agent.signal(ALLOCATOR_SIGNAL)
    pattern = re.compile(
        r"bytes in allocated blocks += +([\d,]+).*in use bytes += +(\d+).*max mmap bytes", re.DOTALL
    )
    sizes = wait_until(lambda: pattern.search("\n".join(agent.lines[start:])), "the allocators' statistics")
    return sum(int(size.replace(",", "")) for size in sizes.groups())


def _sizes(folder: Path) -> Counter[str]:
    sizes = Counter[str]()
    for parent, _, names in os.walk(folder):
        for name in names:
            unit = RECORDS if ".db" in name or "last_copies" in parent else FILES
            with contextlib.suppress(FileNotFoundError):
                sizes[unit] += Path(parent, name).lstat().st_size
    return sizes


async def _time_lists(month: Month, client: Client) -> Reading:
    """Returns the processor time that all agents together take for the day's first call of each list. The audit lists
    every command that the mesh ever had, so its time is that of 100 rows."""
    now_ms = month.clock.now_ms()
    questions: dict[str, Callable[[], Awaitable[Any]]] = {
        "nodes": client.nodes,
        "events": lambda: client.events(1000),
        "audit": client.audit,
        "history": lambda: client.history(client.id, now_ms - 7 * 86_400_000, now_ms, now_ms, 100),
    } | {
        name: lambda spec=spec: client.fetch(spec) for name, spec in LISTS.items() if name not in OF_ONE_HOST
    }
    loops = [Path(f"/proc/{month.fleet.agents[name].pid}/schedstat") for name in HOSTS]

    def used_ms() -> float:
        return sum(int(loop.read_text().split()[0]) for loop in loops) / 1e6

    found: Reading = {}
    for name, ask in questions.items():
        if name == "patches":
            # The first call scans all processes, unless the agent happens to have just done so. That is no growth.
            await ask()
        before = used_ms()
        answer = await ask()
        found[LIST, name] = (used_ms() - before) / (len(answer["rows"]) / 100 if name == "audit" else 1)
    return found
