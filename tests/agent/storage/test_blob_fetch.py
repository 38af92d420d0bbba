"""Blob downloads over links: ranges, resuming, verification, other holders after a failure, and access rights."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from agent.storage import blob_fetch
from agent.storage.blob_fetch import BlobSource, LinkSource, WantedBlob, fetch
from agent.storage.blob_server import BlobServer, ServingLimits
from agent.storage.chunks import CHUNK_BYTES, hash_chunks, list_digest
from agent.storage.partial_file import PartialFile
from agent.storage.scrub import Scrub
from discovery.errors import Refused, RemoteError, Unreachable
from discovery.links import Link
from tests.agent.storage.data_nodes import random_bytes, running_nodes, split_chunks, wait_for_holders
from tests.agent.storage.test_blobs import filled, opened
from tests.discovery.links.loopback_links import linked, listening
from tests.raw_rpc import raw, raw_stream
from tests.waiting import async_wait_until

DATA = random_bytes(3 * CHUNK_BYTES + 77)
SUMS = hash_chunks(split_chunks(DATA))
WANT = WantedBlob(SUMS.hash, len(DATA), list_digest(SUMS.list))


class FakeSource:
    """Source in this process. `spoil(index, chunk)` returns the bytes to send instead; it fails after `breaks_after`
    bytes.
    """

    def __init__(
        self,
        name: str = "giver",
        data: bytes = DATA,
        spoil: Callable[[int, bytes], bytes] = lambda index, chunk: chunk,
        breaks_after: int | None = None,
        hashes: bytes | None = None,
    ) -> None:
        self.name, self.data, self.spoil, self.breaks_after = name, data, spoil, breaks_after
        self.hashes = hash_chunks(split_chunks(data)).list if hashes is None else hashes
        self.asked: list[tuple[int, int]] = []
        self.suspected: list[int] = []

    async def chunk_list(self, hash: str, size: int) -> bytes:
        return self.hashes

    async def read(self, hash: str, offset: int, length: int) -> AsyncIterator[bytes]:
        self.asked.append((offset, length))
        sent = 0
        for at in range(offset, offset + length, CHUNK_BYTES):
            chunk = self.spoil(at // CHUNK_BYTES, self.data[at : min(at + CHUNK_BYTES, offset + length)])
            for piece in (chunk[:1000], chunk[1000:]):
                if self.breaks_after is not None and sent + len(piece) > self.breaks_after:
                    raise Unreachable("gone")
                sent += len(piece)
                yield piece

    async def suspect(self, hash: str, index: int) -> None:
        self.suspected.append(index)


def flip(index: int) -> Callable[[int, bytes], bytes]:
    def spoil(at: int, chunk: bytes) -> bytes:
        return chunk if at != index else bytes([chunk[0] ^ 1]) + chunk[1:]

    return spoil


async def fetch_into(place: Path, *sources: BlobSource, want: WantedBlob = WANT, **more: Any) -> bytes:
    """Fetches a blob from these sources into a store."""
    store = opened(place)
    part = await fetch(want, sources, lambda hashes: store.partial_file(want.hash, want.size, hashes), **more)
    store.add_blob(part)
    return store.read(want.hash, 0, want.size)


def test_interrupted_blob_resumes_from_next_source(tmp_path: Path) -> None:
    first, second = FakeSource("first", breaks_after=2 * CHUNK_BYTES + 5), FakeSource("second")
    seen: list[int] = []
    assert asyncio.run(fetch_into(tmp_path, first, second, progress=seen.append)) == DATA
    assert second.asked == [(2 * CHUNK_BYTES, len(DATA) - 2 * CHUNK_BYTES)]
    assert seen == sorted(seen) and seen[-1] == len(DATA)


def test_bad_chunk_is_reported_to_sender_and_fetched_from_other_holder(tmp_path: Path) -> None:
    bad, good = FakeSource("bad", spoil=flip(1)), FakeSource("good")
    reported: list[tuple[str, int]] = []
    on_bad = lambda source, chunk: reported.append((source, chunk))  # noqa: E731
    assert asyncio.run(fetch_into(tmp_path, bad, good, on_bad=on_bad)) == DATA
    assert reported == [("bad", 1)] and bad.suspected == [1]
    assert good.asked == [(CHUNK_BYTES, len(DATA) - CHUNK_BYTES)]


def test_chunk_damaged_at_all_sources_is_refused_and_good_chunks_are_kept(tmp_path: Path) -> None:
    with pytest.raises(Refused) as reported:
        asyncio.run(fetch_into(tmp_path, FakeSource("a", spoil=flip(2)), FakeSource("b", spoil=flip(2))))
    assert (
        reported.value.code == "corrupt"
        and "chunk 2 is damaged on all nodes that have it (a, b)" in reported.value.sentence
    )
    giver = FakeSource("c")
    assert asyncio.run(fetch_into(tmp_path, giver)) == DATA
    assert giver.asked == [(2 * CHUNK_BYTES, len(DATA) - 2 * CHUNK_BYTES)]


def test_unsigned_chunk_list_is_refused_before_download(tmp_path: Path) -> None:
    liar = FakeSource("liar", hashes=bytes(len(SUMS.list)))
    with pytest.raises(RemoteError, match="not the list of chunks that was signed"):
        asyncio.run(fetch_into(tmp_path, liar))
    assert liar.asked == []
    assert asyncio.run(fetch_into(tmp_path, liar, FakeSource())) == DATA


def test_wrong_chunk_list_without_signed_digest_is_detected_by_blob_hash(tmp_path: Path) -> None:
    forged = random_bytes(len(DATA), 5)
    liar = FakeSource("liar", forged)
    want = WantedBlob(WANT.hash, WANT.size, None)
    assert asyncio.run(fetch_into(tmp_path, liar, FakeSource("honest"), want=want)) == DATA
    with pytest.raises(Refused) as reported:
        asyncio.run(fetch_into(tmp_path / "other", liar, want=want))
    assert reported.value.code == "corrupt"


def test_stalled_source_is_skipped(tmp_path: Path) -> None:
    class Stalling(FakeSource):
        async def read(self, hash: str, offset: int, length: int) -> AsyncIterator[bytes]:
            yield b""
            await asyncio.Event().wait()

    assert asyncio.run(fetch_into(tmp_path, Stalling("slow"), FakeSource(), stall_s=0.05)) == DATA


def test_source_with_too_few_bytes_causes_error_and_no_endless_loop(tmp_path: Path) -> None:
    class Short(FakeSource):
        async def read(self, hash: str, offset: int, length: int) -> AsyncIterator[bytes]:
            return
            yield b""

    with pytest.raises(RemoteError, match="closed the connection before everything was sent"):
        asyncio.run(fetch_into(tmp_path, Short()))
    with pytest.raises(Unreachable):
        asyncio.run(fetch_into(tmp_path))


def test_busy_source_is_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blob_fetch, "BUSY_RETRY_S", 0.001)

    class Busy(FakeSource):
        left = 10

        async def read(self, hash: str, offset: int, length: int) -> AsyncIterator[bytes]:
            if self.left:
                self.left -= 1
                raise Refused("busy", "try again")
            async for piece in super().read(hash, offset, length):
                yield piece

    assert asyncio.run(fetch_into(tmp_path, Busy())) == DATA
    hopeless = Busy()
    hopeless.left = 10**6
    with pytest.raises(Refused) as reported:
        asyncio.run(fetch_into(tmp_path / "other", hopeless))
    assert reported.value.code == "busy"


def test_cancelled_fetch_keeps_and_closes_partial_file(tmp_path: Path) -> None:
    async def run() -> None:
        store = opened(tmp_path)
        parts: list[PartialFile] = []

        def part(hashes: bytes) -> PartialFile:
            parts.append(store.partial_file(WANT.hash, WANT.size, hashes))
            return parts[-1]

        class Waiting(FakeSource):
            async def read(self, hash: str, offset: int, length: int) -> AsyncIterator[bytes]:
                yield self.data[:CHUNK_BYTES]
                await asyncio.Event().wait()

        task = asyncio.create_task(fetch(WANT, [Waiting()], part))
        await async_wait_until(lambda: bool(parts) and parts[0].verified == CHUNK_BYTES)
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
        assert parts[0]._handle is None
        assert await fetch_into(tmp_path, FakeSource()) == DATA

    asyncio.run(run())


# --- over a link


def source(link: Link) -> LinkSource:
    async def there() -> Link:
        return link

    return LinkSource("server", there)


async def refusal(work: Any) -> str:
    with pytest.raises(Refused) as reported:
        await work
    return reported.value.code


@pytest.mark.slow
def test_blob_of_32_mib_is_fetched_with_constant_memory(tmp_path: Path) -> None:
    """Both ends run in this process. Python's allocated memory may grow by a few chunks only."""
    import tracemalloc

    size = 32 * 2**20
    block = random_bytes(CHUNK_BYTES, 7)
    store = opened(tmp_path / "from")
    sums = hash_chunks(block for _ in range(size // CHUNK_BYTES))
    part = store.partial_file(sums.hash, size, sums.list)
    part.open()
    for _ in range(size // CHUNK_BYTES):
        part.add_chunk(block)
    store.add_blob(part)
    store._entries["x"] = filled(opened(tmp_path / "x"), "x", b"")
    store.is_published = store.has  # type: ignore[method-assign]
    to = opened(tmp_path / "to")

    async def run() -> int:
        async with linked(BlobServer(store).methods(), {}) as (link, _, _):
            tracemalloc.start()
            try:
                want = WantedBlob(sums.hash, size, list_digest(sums.list))
                done = await fetch(
                    want, [source(link)], lambda hashes: to.partial_file(sums.hash, size, hashes)
                )
                peak = tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()
            to.add_blob(done)
            return peak

    peak = asyncio.run(run())
    assert to.size(sums.hash) == size
    assert peak < 12 * 2**20, f"{peak / 2**20:.1f} MiB for {size / 2**20:.0f}"


NO_HASHES: list[Any] = [
    {"hash": "../names/model.json"},
    {"hash": "..%2f..%2fetc%2fpasswd"},
    {"hash": "/etc/passwd"},
    {"hash": "a" * 64},
    {"hash": SUMS.hash.upper()},
    {"hash": SUMS.hash + "\x00"},
    {"hash": SUMS.hash + "\n"},
]


def test_blob_server_serves_only_published_hashes(tmp_path: Path) -> None:
    async def run() -> None:
        store = opened(tmp_path)
        filled(store, data=DATA)
        serving = BlobServer(store)
        async with linked(serving.methods(), {}) as (link, _, _):
            for params in NO_HASHES:
                assert await refusal(link.call(raw("blob_list"), params)) == "unknown"
                assert await refusal(anext(aiter(link.stream(raw_stream("blob"), params)))) == "unknown"
                assert await refusal(link.call(raw("blob_suspect"), params)) == "unknown"
            invalid: list[object] = [None, {}, {"hash": ["a"]}]
            for params in invalid:
                for method in ("blob_list", "blob_suspect"):
                    with pytest.raises(RemoteError, match="invalid request"):
                        await link.call(raw(method), params)
                with pytest.raises(RemoteError, match="invalid request"):
                    await anext(link.stream(raw_stream("blob"), params))
        assert serving.counters == {"blob_unknown": 3 * len(NO_HASHES)}

    asyncio.run(run())


def test_invalid_ranges_are_refused_and_counted(tmp_path: Path) -> None:
    async def run() -> None:
        store = opened(tmp_path)
        entry = filled(store, data=DATA)
        serving = BlobServer(store)
        async with linked(serving.methods(), {}) as (link, _, _):
            for value in (-1, 2**60, "0", 1.5, True, None):
                with pytest.raises(RemoteError):
                    await anext(aiter(link.stream(raw_stream("blob"), {"hash": entry.hash, "offset": value})))
            beyond = {"hash": entry.hash, "offset": len(DATA) + 5, "length": 10}
            assert [piece async for piece in link.stream(raw_stream("blob"), beyond)] == []
        assert serving.counters["blob_malformed"] == 2, "values of the wrong type never reach the handler"

    asyncio.run(run())


def test_idle_reader_uses_one_chunk_of_memory_and_one_slot(tmp_path: Path) -> None:
    async def run() -> None:
        store = opened(tmp_path)
        entry = filled(store, data=DATA)
        serving = BlobServer(store, limits=ServingLimits(max_streams=8, max_streams_per_login=2))
        async with linked(serving.methods(), {}) as (link, _, _):
            slow = [aiter(link.stream(raw_stream("blob"), {"hash": entry.hash})) for _ in range(2)]
            for reader in slow:
                await anext(reader)
            assert (
                await refusal(anext(aiter(link.stream(raw_stream("blob"), {"hash": entry.hash})))) == "busy"
            )
            sent = serving.counters["blob_bytes"]
            assert sent < CHUNK_BYTES, "it reads on only as fast as it is taken"
            await link.call(raw("blob_list"), {"hash": entry.hash})
            for reader in slow:
                await reader.aclose()  # type: ignore[attr-defined]
            await async_wait_until(lambda: serving._readers.total() == 0)
            assert [piece async for piece in link.stream(raw_stream("blob"), {"hash": entry.hash})]

    asyncio.run(run())


# --- damage


@pytest.mark.slow
def test_flipped_byte_is_found_by_scrub_and_only_its_chunk_is_fetched_again(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2, scrub_bytes_per_s=1e12) as stations:
            entry = await stations[0].take("model", DATA, replicas=2)
            await wait_for_holders(stations, "model", 2)
            hurt, other = stations
            before = other.data.blob_server.counters["blob_bytes"]
            with hurt.data.store.blob_file(entry.hash).open("r+b") as file:
                file.seek(CHUNK_BYTES + 500)
                byte = file.read(1)
                file.seek(CHUNK_BYTES + 500)
                file.write(bytes([byte[0] ^ 4]))
            assert not await hurt.data.scrub.check_entry(entry)
            assert hurt.emitted[-1] == (
                "artifact.damaged",
                {"reason": "model: chunk 1 is damaged; fetched again"},
            )
            await wait_for_holders(stations, "model", 2)
            assert hurt.data.store.blob_file(entry.hash).read_bytes() == DATA
            assert other.data.blob_server.counters["blob_bytes"] - before == CHUNK_BYTES
            assert await hurt.data.scrub.check_entry(entry)

    asyncio.run(run())


@pytest.mark.slow
def test_holder_of_damaged_copy_checks_and_repairs_it(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as stations:
            entry = await stations[0].take("model", DATA, replicas=2)
            holding = await wait_for_holders(stations, "model", 2)
            hurt = min(holding, key=lambda s: s.id)
            path = hurt.data.store.blob_file(entry.hash)
            path.write_bytes(b"\x00" + DATA[1:] if DATA[0] else b"\x01" + DATA[1:])
            for station in stations:
                station.data.set_replica_counts({("artifact", "model"): 3})
            await async_wait_until(lambda: ("artifact.damaged") in [kind for kind, _ in hurt.emitted])
            await wait_for_holders(stations, "model", 3)
            assert path.read_bytes() == DATA

    asyncio.run(run())


def test_scrub_keeps_its_rate_and_repeats_rounds(tmp_path: Path) -> None:
    async def run() -> None:
        store = opened(tmp_path)
        filled(store, "one", DATA)
        filled(store, "two", b"abc")
        scrub = Scrub(store, lambda entry, chunk: None, bytes_per_s=40 * CHUNK_BYTES, rest_s=0.01)
        began = time.monotonic()
        task = asyncio.create_task(scrub.run())
        await async_wait_until(lambda: scrub.rounds == 1)
        assert time.monotonic() - began > 5 / 40 * 0.9
        await async_wait_until(lambda: scrub.rounds == 2)
        task.cancel()
        assert scrub.damaged == 0

    asyncio.run(run())


# --- kill -9


PULLER = """
    import asyncio, sys
    from pathlib import Path
    from agent.storage.blobs import BlobStore
    from agent.storage.blob_fetch import LinkSource, WantedBlob, fetch
    from tests.discovery.links.loopback_links import dial_as_client
    place, port, hash, size, digest = Path(sys.argv[1]), *sys.argv[2:]

    async def run():
        store = BlobStore(place, 0).load()
        async def link():
            return await dial_as_client(("127.0.0.1", int(port)), {})
        await fetch(WantedBlob(hash, int(size), digest), [LinkSource("server", link)],
                    lambda hashes: store.partial_file(hash, int(size), hashes),
                    progress=lambda done: print(done, flush=True))

    asyncio.run(run())
"""


@pytest.mark.real_time
def test_killed_download_resumes_and_is_verified(tmp_path: Path) -> None:
    """A separate process downloads over a real link and is killed with SIGKILL in the middle."""
    data = random_bytes(12 * CHUNK_BYTES + 1, 4)
    store = opened(tmp_path / "from")
    entry = filled(store, "big", data)
    serving = BlobServer(store)

    async def slowed(link: Link, params) -> AsyncIterator[bytes]:
        async for piece in serving.blob(link, params):
            if serving.counters["blob_bytes"] > len(data) // 2:
                await asyncio.Event().wait()
            yield piece

    async def run() -> None:
        async with listening({**serving.methods(), "blob": slowed}) as (_, addr):
            argv = [sys.executable, "-c", textwrap.dedent(PULLER), str(tmp_path / "to"), str(addr[1])]
            argv += [entry.hash, str(entry.size), entry.list]
            puller = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE)
            assert puller.stdout is not None
            try:
                async with asyncio.timeout(60):
                    while int(await puller.stdout.readline()) < 5 * CHUNK_BYTES:
                        pass
            finally:
                os.kill(puller.pid, signal.SIGKILL)
                await puller.wait()
        before = serving.counters["blob_bytes"]
        to = opened(tmp_path / "to")
        async with linked(serving.methods(), {}) as (link, _, _):
            want = WantedBlob(entry.hash, entry.size, entry.list)
            part = await fetch(
                want, [source(link)], lambda hashes: to.partial_file(want.hash, want.size, hashes)
            )
        to.add_blob(part)
        assert to.blob_file(entry.hash).read_bytes() == data
        assert serving.counters["blob_bytes"] - before <= len(data) - 5 * CHUNK_BYTES

    asyncio.run(run())


def test_invalid_chunk_list_is_an_error_of_the_source(tmp_path: Path) -> None:
    answers: list[Any] = [None, [], {"list": "text"}, {"list": b""}, {"list": b"odd"}, {"list": bytes(10**5)}]

    async def odd(link: Link, params) -> Any:
        return answers[0]

    async def run() -> None:
        async with linked({"blob_list": odd}, {}) as (link, _, _):
            while answers:
                with pytest.raises(RemoteError):
                    await fetch_into(tmp_path, source(link))
                answers.pop(0)

    asyncio.run(run())
