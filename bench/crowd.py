"""Cost of a member of a large mesh: one real node among simulated members whose loads change all the time."""

import asyncio
import contextlib
import os
import resource
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench.figures import Figure
from bench.fleet import Hangar
from tests.agent.mesh.network.fake_members import fake_mesh

SIZES = (100, 1_000, 3_000, 10_000)
REST_S = 3.0
WINDOW_S = 15.0
PLAYED = "members played in its process, which is counted too; a change of a member each second"


def measure(hangar: Hangar) -> Iterator[Figure]:
    for size in SIZES[:2] if hangar.quick else SIZES:
        window_s = 5.0 if hangar.quick else WINDOW_S
        # The node logs a line for each member, which would bury the figures.
        with Path(os.devnull).open("w") as log, contextlib.redirect_stderr(log):
            cpu, sent = asyncio.run(_among(size, window_s))
        yield Figure(f"a node among {size:,}: processor time", "% of a core", [cpu], note=PLAYED)
        yield Figure(f"a node among {size:,}: gossip sent, without seal and headers", "B/s", [sent])


async def _among(size: int, window_s: float) -> tuple[float, float]:
    with tempfile.TemporaryDirectory() as place:
        async with fake_mesh(Path(place), size) as there:
            await asyncio.sleep(REST_S)
            sent, used, began = there.sent_bytes, _used_s(), time.monotonic()
            while time.monotonic() < began + window_s:
                there.ping()
                there.load()
                there.change()
                await asyncio.sleep(1.0)
            took = time.monotonic() - began
            return 100 * (_used_s() - used) / took, (there.sent_bytes - sent) / took


def _used_s() -> float:
    spent = resource.getrusage(resource.RUSAGE_SELF)
    return spent.ru_utime + spent.ru_stime
