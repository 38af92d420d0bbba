"""Download of 1 GiB over a real link between two processes, killed in the middle and resumed with constant memory."""

import asyncio
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import psutil
import pytest

from agent.storage.blob_server import BlobServer
from agent.storage.chunks import CHUNK_BYTES, chunk_count, hash_chunks, list_digest
from tests.agent.storage.data_nodes import random_bytes
from tests.agent.storage.test_blob_fetch import PULLER
from tests.agent.storage.test_blobs import opened
from tests.discovery.links.loopback_links import listening

SIZE = 2**30
FLAT_BYTES = 24 * 2**20
"""Memory that a download of 1 GiB may add to a process, including the connection's buffers."""


@pytest.mark.soak
@pytest.mark.real_time
def test_killed_download_of_one_gib_resumes_with_constant_memory(
    tmp_path: Path,
) -> None:
    block = random_bytes(CHUNK_BYTES, 7)
    store = opened(tmp_path / "from")
    sums = hash_chunks(block for _ in range(chunk_count(SIZE)))
    part = store.partial_file(sums.hash, SIZE, sums.list)
    part.open()
    for _ in range(chunk_count(SIZE)):
        part.add_chunk(block)
    store.add_blob(part)
    store.is_published = store.has  # type: ignore[method-assign]
    serving = BlobServer(store)
    here = psutil.Process()

    async def pull(port: int, until_bytes: int) -> tuple[int, int, int, int]:
        """Downloads this many bytes, then kills the process. Returns its first and last size and its memory growth."""
        argv = [sys.executable, "-c", textwrap.dedent(PULLER), str(tmp_path / "to"), str(port)]
        argv += [sums.hash, str(SIZE), list_digest(sums.list)]
        puller = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE)
        assert puller.stdout is not None
        there = psutil.Process(puller.pid)
        first = last = 0
        base = peak = served = 0
        try:
            while line := await puller.stdout.readline():
                last = int(line)
                first = first or last
                if last >= until_bytes:
                    break
                if (last // CHUNK_BYTES) % 16 == 0:
                    rss = there.memory_info().rss
                    base = base or rss
                    peak, served = max(peak, rss), max(served, here.memory_info().rss)
        finally:
            if puller.returncode is None and last < SIZE:
                puller.kill()
            await puller.wait()
        return first, last, peak - base, served

    async def run() -> None:
        async with listening(serving.methods()) as (_, addr):
            before = here.memory_info().rss
            _, half, grew, _ = await pull(addr[1], SIZE // 2)
            assert SIZE // 2 <= half < SIZE and grew < FLAT_BYTES
            first, last, grew, served = await pull(addr[1], SIZE + 1)
            assert first >= half and last == SIZE
            assert grew < FLAT_BYTES and served - before < FLAT_BYTES, (grew, served - before)
        assert serving.counters["blob_bytes"] < SIZE + 64 * CHUNK_BYTES, "what was there was not sent again"

    asyncio.run(run())
    to: Any = opened(tmp_path / "to").partial_file(sums.hash, SIZE, sums.list)
    to.open()
    assert to.intact
    to.close()
