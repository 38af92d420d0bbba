"""Cost of the history of services: CPU time and memory for recording, disk space for 30 days, and the time to read them.

The journal is real, and has a load record for each minute. Names and values are random, so they compress badly.
"""

import asyncio
import random
import tempfile
import time
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

from agent.chain import Journal
from agent.chain.journal.postmortem import VITALS_KIND
from agent.chain.journal.service_recorder import ServiceRecorder, own_periods
from agent.chain.journal.service_rollup import Period, ServiceUsage
from agent.protocol.api.history import SERVICE_HISTORY_DAYS, ServiceHistoryQuery
from agent.rpc.history.service_history import read_history
from bench.figures import Figure
from bench.fleet import Hangar
from discovery.identity import Identity
from discovery.time_units import HOUR_MS, MINUTE_MS

SIZES = (50, 500)
HOURS = SERVICE_HISTORY_DAYS * 24


def measure(hangar: Hangar) -> Iterator[Figure]:
    with tempfile.TemporaryDirectory() as folder:
        identity = Identity.from_seed(bytes(32))
        baseline_bytes = asyncio.run(_fill(Path(folder, "baseline.db"), identity, []))
        for count in SIZES:
            rng = random.Random(count)
            keys = [f"container:shop-{rng.randbytes(4).hex()}-1" for _ in range(count)]
            path = Path(folder, f"{count}.db")
            added_bytes = asyncio.run(_fill(path, identity, keys)) - baseline_bytes
            yield Figure(f"{count} services: disk space for 30 days", "MB", [added_bytes / 1e6])
            with Journal(path, identity) as journal:
                for days in (1, SERVICE_HISTORY_DAYS):
                    times_ms = [_read_ms(journal, keys[0], days) for _ in range(hangar.runs(9, 2))]
                    yield Figure(f"{count} services: CPU time to read {days} d of one", "ms", times_ms)
                yield from asyncio.run(_record(journal, keys))


def _minute(keys: list[str], to_ms: int) -> Period:
    rng = random.Random(to_ms)
    services = {}
    for key in keys:
        cpu = rng.random() / len(keys)
        mem_bytes = 2 ** rng.uniform(20, 30)
        services[key] = ServiceUsage(60, cpu, cpu, mem_bytes, mem_bytes)
    return Period(to_ms - MINUTE_MS, to_ms, services)


async def _fill(path: Path, identity: Identity, keys: list[str]) -> int:
    """Writes 30 days, and returns the size of the file. Two minutes per hour suffice to make means and peaks differ."""
    with Journal(path, identity) as journal:
        recorder = ServiceRecorder(journal)
        for hour in range(HOURS):
            for minute in (1, 2):
                recorder.add(_minute(keys, hour * HOUR_MS + minute * MINUTE_MS))
            for _ in range(60):
                journal.append(VITALS_KIND, {"filler": bytes(120)})
            await journal.commit()
    return await asyncio.to_thread(lambda: path.stat().st_size)


def _read_ms(journal: Journal, key: str, days: int) -> float:
    to_ms = HOURS * HOUR_MS - 1
    query = ServiceHistoryQuery("0" * 16, key, (HOURS - 24 * days) * HOUR_MS, to_ms, to_ms)
    started_s = time.process_time()
    history = asyncio.run(read_history(own_periods(journal), query))
    assert all(history.hours)
    return 1000 * (time.process_time() - started_s)


async def _record(journal: Journal, keys: list[str]) -> list[Figure]:
    recorder = ServiceRecorder(journal)
    times_ms = []
    for number in range(59):
        minute = _minute(keys, HOURS * HOUR_MS + number * MINUTE_MS)
        started_s = time.process_time()
        recorder.add(minute)
        await journal.commit()
        times_ms.append(1000 * (time.process_time() - started_s))
    tracemalloc.start()
    recorder.add(_minute(keys, HOURS * HOUR_MS + 59 * MINUTE_MS))
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return [
        Figure(f"{len(keys)} services: CPU time to record", "ms a minute", times_ms),
        Figure(f"{len(keys)} services: memory for the current hour", "MB", [held_bytes / 1e6]),
    ]
