"""What a feed says is kept is there after SIGKILL, and a full disk refuses commits and nothing else."""

import asyncio
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.chain.record import genesis_hash
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.feed_writer import Draft
from agent.chain.verify import feed_genesis_hash
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from tests.agent.chain.feed_stores import ME, MESH, OTHER, numbers, opened
from tests.agent.chain.feed_stores import path as path
from tests.needs import small_disk

ROOT = Path(__file__).parents[4]


def test_records_appended_are_there_after_reopening_and_follow_each_other(path: Path) -> None:
    async def scenario() -> None:
        async with opened(path) as store:
            assert await store.append("admin", "a", {"x": 1}) == store.head_of("admin", ME.pub)
            await store.append_all("notes", [Draft("b"), Draft("c")])
        async with opened(path) as store:
            assert store.chains() == ["admin", "notes"]
            assert numbers(store, "notes") == [1, 2]
            first, second = store.tail("notes", ME.pub, 2)
            assert second.record.prev == first.digest
            assert (
                first.record.prev
                == feed_genesis_hash(MESH, "notes", ME.pub)
                != feed_genesis_hash("beta", "notes", ME.pub)
            )
            assert (await store.append("notes", "d")).id == 3
            assert store.problems == [] and await store.scrub() == []
        assert all(file.stat().st_mode & 0o077 == 0 for file in path.parent.iterdir())

    asyncio.run(scenario())


def test_appends_at_once_share_a_commit(path: Path) -> None:
    async def scenario() -> None:
        async with opened(path) as store:
            commits = 0
            was = store._file.run_transaction

            def counted(*args: Any, **kwargs: Any) -> Any:
                nonlocal commits
                commits += 1
                return was(*args, **kwargs)

            store._file.run_transaction = counted  # type: ignore[method-assign]
            links = await asyncio.gather(*(store.append("admin", "n", {"n": n}) for n in range(300)))
            assert sorted(link.id for link in links) == list(range(1, 301))
            assert commits < 60

    asyncio.run(scenario())


def test_record_that_cannot_be_encoded_fails_alone(path: Path) -> None:
    async def scenario() -> None:
        async with opened(path) as store:
            good, bad = await asyncio.gather(
                store.append("admin", "a"),
                store.append("admin", "b", {"x": object()}),
                return_exceptions=True,
            )
            assert good.id == 1
            assert isinstance(bad, LocalError)
            assert (await store.append("admin", "c")).id == 2

    asyncio.run(scenario())


def test_chain_of_a_node_begins_as_its_journal_does() -> None:
    assert feed_genesis_hash(MESH, f"node/{id_text(ME.id)}", ME.pub) == genesis_hash(ME.pub)
    assert feed_genesis_hash(MESH, f"node/{id_text(OTHER.id)}", ME.pub) != genesis_hash(ME.pub)


def written_by_a_process(path: Path, until: int) -> list[tuple[int, int, int]]:
    """What a process that appends in four lanes was told is kept, before it was killed at its `until`th word."""
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            asyncio.run(_write_for_ever(path, write))
        finally:
            os._exit(1)
    os.close(write)
    reported = []
    with os.fdopen(read) as lines:
        for line in lines:
            if line.endswith("\n"):
                number, lane, n = map(int, line.split())
                reported.append((number, lane, n))
            if len(reported) == until:
                os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    return reported


async def _write_for_ever(path: Path, out: int) -> None:
    store = FeedStore(path, ME, MESH)

    async def write(lane: int) -> None:
        for n in range(10**6):
            link = await store.append("admin", "sure", {"lane": lane, "n": n})
            os.write(out, f"{link.id} {lane} {n}\n".encode())

    await asyncio.gather(*(write(lane) for lane in range(4)))


@pytest.mark.real_time
def test_kill_9_at_any_moment_loses_no_acknowledged_record(path: Path) -> None:
    dice = random.Random(5)
    acknowledged: dict[int, dict[str, int]] = {}
    for _ in range(20):
        for number, lane, n in written_by_a_process(path, dice.randrange(60, 140)):
            assert number not in acknowledged
            acknowledged[number] = {"lane": lane, "n": n}

    async def check() -> None:
        async with opened(path) as store:
            assert store.problems == [] and store.missing() == []
            kept = {s.record.id: s.record.body for s in store.records("admin")}
            assert list(kept) == list(range(1, len(kept) + 1))
            assert {n: kept.get(n) for n in acknowledged} == acknowledged
            assert await store.scrub(10**6) == []

    assert len(acknowledged) >= 1200
    asyncio.run(check())


FULL = """
import asyncio, resource, sys
from pathlib import Path
from agent.chain.replication.feed_store import FeedStore
from discovery.errors import Refused
from discovery.identity import Identity

async def main():
    path = Path(sys.argv[1])
    store = FeedStore(path, Identity.from_seed(b"f" * 32), "alpha")
    await store.append("admin", "first")
    room = max(file.stat().st_size for file in path.parent.iterdir()) + 40_000
    resource.setrlimit(resource.RLIMIT_FSIZE, (room, resource.RLIM_INFINITY))
    done, refused = 0, None
    while refused is None:
        try:
            await store.append("admin", "more", {"pad": "x" * 4000})
            done += 1
        except Refused as why:
            refused = why
    assert refused.code == "journal_full", refused.code
    assert len(list(store.records("admin"))) == done + 1
    ticks = 0
    async def tick():
        nonlocal ticks
        while True:
            ticks += 1
            await asyncio.sleep(0)
    ticking = asyncio.create_task(tick())
    for _ in range(3):
        try:
            await store.append("admin", "more", {"pad": "x" * 4000})
        except Refused:
            pass
    assert ticks > 3
    ticking.cancel()
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    link = await store.append("admin", "after")
    assert link.id == done + 2, (link.id, done)
    assert await store.scrub(10**6) == []
    await store.close()
    print("recovered", done)

asyncio.run(main())
"""


def test_full_disk_refuses_commits_and_nothing_else_and_is_over_when_there_is_room(path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-c", FULL, str(path)],
        capture_output=True,
        text=True,
        cwd=ROOT,
        env={"PYTHONPATH": str(ROOT)},
        timeout=60,
    )
    assert done.stdout.startswith("recovered"), done.stderr

    async def check() -> None:
        async with opened(path) as store:
            assert store.problems == []
            assert [s.record.kind for s in store.records("admin")][-1] == "after"

    asyncio.run(check())


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A disk of 600 KB."""
    with small_disk(tmp_path / "disk", "600k") as disk:
        yield disk


def test_disk_that_is_really_full_refuses_too_and_reading_goes_on(disk: Path) -> None:
    async def scenario() -> None:
        path = disk / "state" / "chains.db"
        async with opened(path) as store:
            await store.append("admin", "first")
            ballast = disk / "ballast"
            ballast.write_bytes(b"x" * 200_000)
            done = 1
            with pytest.raises(Refused) as refused:
                for _ in range(1000):
                    await store.append("admin", "more", {"pad": "x" * 4000})
                    done += 1
            assert refused.value.code == "journal_full" and "full" in refused.value.sentence
            assert numbers(store) == list(range(1, done + 1))
            ballast.unlink()
            assert (await store.append("admin", "after")).id == done + 1
        async with opened(path) as store:
            assert numbers(store) == list(range(1, done + 2)) and store.problems == []

    asyncio.run(scenario())


def test_closed_store_refuses(path: Path) -> None:
    async def scenario() -> None:
        store = FeedStore(path, ME, MESH)
        await store.append("admin", "a")
        await store.close()
        await store.close()
        with pytest.raises(Refused):
            await store.append("admin", "b")

    asyncio.run(scenario())
