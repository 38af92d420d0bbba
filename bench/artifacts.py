"""Cost of artifacts: transfer of a gigabyte over a link, resuming, the scrub, and tracking who holds what."""

import asyncio
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from agent.programs.reconciler.fold import fold
from agent.programs.reconciler.inputs import Tick
from agent.programs.reconciler.reconcile import run_pass
from agent.programs.reconciler.state import EngineState
from agent.programs.reconciler.tuning import EngineConfig
from agent.storage.blob_server import BlobServer
from agent.storage.blobs import BlobStore
from agent.storage.chunks import CHUNK_BYTES, chunk_count, hash_chunks, list_digest
from agent.storage.holdings import Holdings, Item, OwnHoldings
from bench.figures import Figure
from bench.fleet import Hangar
from tests.agent.storage.replica_simulation import Sim, in_virtual_time
from tests.discovery.links.loopback_links import listening

MIB = 2**20

PULLER = """
    import asyncio, sys, time
    from pathlib import Path
    from agent.storage.blobs import BlobStore
    from agent.storage.blob_fetch import LinkSource, WantedBlob, fetch
    from tests.discovery.links.loopback_links import dial_as_client
    place, port, hash, size, digest = Path(sys.argv[1]), *sys.argv[2:]

    async def run():
        store = BlobStore(place, 0).load()
        connection = await dial_as_client(("127.0.0.1", int(port)), {})
        async def link():
            return connection
        print("ready", flush=True)
        sys.stdin.readline()
        began = time.perf_counter()
        part = await fetch(WantedBlob(hash, int(size), digest), [LinkSource("server", link)],
                           lambda hashes: store.partial_file(hash, int(size), hashes))
        print(time.perf_counter() - began, flush=True)
        sys.stdin.readline()
        part.close()

    asyncio.run(run())
"""


def measure(hangar: Hangar) -> Iterator[Figure]:
    size = 64 * MIB if hangar.quick else 1024 * MIB
    with tempfile.TemporaryDirectory() as folder:
        yield from asyncio.run(_transfer(Path(folder), size))
        yield from _scrub(Path(folder))
    yield from _fold(1_000 if hangar.quick else 10_000)
    yield from _drain()


def _filled(place: Path, size: int) -> tuple[BlobStore, str, str]:
    """Returns a store with one blob of that size, the blob's hash, and the digest of its chunk list."""
    block = bytes(range(256)) * (CHUNK_BYTES // 256)
    chunks = chunk_count(size)
    store = BlobStore(place, 0).load()
    sums = hash_chunks(block for _ in range(chunks))
    part = store.partial_file(sums.hash, size, sums.list)
    part.open()
    for _ in range(chunks):
        part.add_chunk(block)
    store.add_blob(part)
    store.is_published = store.has  # type: ignore[method-assign]
    return store, sums.hash, list_digest(sums.list)


async def _transfer(folder: Path, size: int) -> list[Figure]:
    store, hash, digest = await asyncio.to_thread(_filled, folder / "from", size)
    name = f"artifact of {size // MIB} MiB"
    note = "two processes, one link over loopback, hashed and written at the other end"
    async with listening(BlobServer(store).methods()) as (_, addr):
        here = psutil.Process()
        before = here.memory_info().rss
        took_s, grew = await _pull(folder / "to", addr[1], hash, size, digest)
        served = max(0, here.memory_info().rss - before)
        again_s, _ = await _pull(folder / "to", addr[1], hash, size, digest)
    return [
        Figure(f"{name}: pulled", "MiB/s", [size / MIB / took_s], note=note),
        Figure(f"{name}: memory of the puller grew by", "MiB", [grew / MIB], bar=24.0),
        Figure(f"{name}: memory of the holder grew by", "MiB", [served / MIB], bar=24.0),
        Figure(
            f"{name}: taken up again after a crash at its end", "s", [again_s], note="every chunk checked"
        ),
    ]


async def _pull(place: Path, port: int, hash: str, size: int, digest: str) -> tuple[float, int]:
    """Pulls the blob in a process of its own. Returns the seconds and the largest growth of its memory."""
    argv = [sys.executable, "-c", textwrap.dedent(PULLER), str(place), str(port), hash, str(size), digest]
    puller = await asyncio.create_subprocess_exec(*argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert puller.stdin is not None and puller.stdout is not None
    try:
        await puller.stdout.readline()
        process = psutil.Process(puller.pid)
        base = peak = process.memory_info().rss
        puller.stdin.write(b"\n")
        answer = asyncio.ensure_future(puller.stdout.readline())
        while not answer.done():
            peak = max(peak, process.memory_info().rss)
            await asyncio.wait([answer], timeout=0.05)
        puller.stdin.write(b"\n")
        return float(answer.result()), peak - base
    finally:
        puller.stdin.close()
        await puller.wait()


def _scrub(folder: Path) -> Iterator[Figure]:
    size = 64 * MIB
    store, hash, _ = _filled(folder / "scrub", size)
    hashes = store.chunk_list(hash)
    rates = []
    for _ in range(3):
        began = time.process_time()
        assert all(store.check_chunk(hash, index, hashes) for index in range(chunk_count(size)))
        rates.append(1000 * (time.process_time() - began) / (size / MIB))
    yield Figure(
        "scrub: a MiB checked", "ms CPU", rates, note="at its pace of 8 MB/s, that much eight times a second"
    )


def _fold(items: int) -> Iterator[Figure]:
    """Measures how a node learns the holdings of ten others, and then one change."""
    nodes = 10
    owns = [OwnHoldings(1) for _ in range(nodes)]
    for node, own in enumerate(owns):
        for at in range(items):
            if at % nodes in (node, (node + 1) % nodes, (node + 2) % nodes):
                own.add(Item("artifact", f"a{at:06}", f"{at:064x}", 1_000, 3, 1, ""))
    holdings, engine = Holdings(99), EngineState(99, EngineConfig())
    began = time.perf_counter()
    holdings.update_liveness(range(nodes), (), 0)
    for node, own in enumerate(owns):
        holdings.apply_announcement(node, own.announcement())
    for event in holdings.take_events():
        fold(engine, event)
    yield Figure(f"{items:,} artifacts on 3 of 10 nodes learned", "s", [time.perf_counter() - began])
    fold(engine, Tick(at_ms=500))
    run_pass(engine)
    samples = []
    for at in range(200):
        owns[0].add(Item("artifact", f"new{at}", "aa", 1_000, 3, 1, ""))
        announcement = owns[0].announcement(holdings.version(0))
        began = time.perf_counter()
        holdings.apply_announcement(0, announcement)
        for event in holdings.take_events():
            fold(engine, event)
        samples.append(1000 * (time.perf_counter() - began))
    yield Figure("one artifact more, heard and folded", "ms", samples, bar=1.0)


def _drain() -> Iterator[Figure]:
    async def run() -> float:
        sim = Sim(5)
        for at in range(50):
            sim.nodes[4].take(Item("artifact", f"a{at}", "aa", 20_000_000, 1, 1, ""))
        await asyncio.sleep(5)
        began = asyncio.get_running_loop().time()
        await sim.admin("drain", 5)
        await sim.until(lambda: not sim.nodes[4].runtime.loop.state.remaining_work(), 300.0)
        took = asyncio.get_running_loop().time() - began
        await sim.close()
        return took

    note = "virtual time: 5 nodes, 20 MB each at 100 MB/s, pulls 250 ms apart"
    yield Figure("drain of a node with 50 artifacts", "s", [in_virtual_time(run)], note=note)
