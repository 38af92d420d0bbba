"""Stores of feeds for the tests of them: opened, filled, and one brought up to another as replication does."""

import contextlib
from pathlib import Path
from typing import Any

import pytest

from agent.chain.replication.feed_reader import FetchRequest
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.feed_writer import Draft, MergeResult
from discovery.identity import Identity

ME = Identity.from_seed(b"f" * 32)
OTHER = Identity.from_seed(b"g" * 32)
MESH = "alpha"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "state" / "chains.db"


@contextlib.asynccontextmanager
async def opened(path: Path, identity: Identity = ME, **options: Any):
    store = FeedStore(path, identity, MESH, **options)
    try:
        yield store
    finally:
        await store.close()


async def filled(path: Path, count: int = 50, identity: Identity = ME, chain: str = "admin") -> None:
    async with opened(path, identity) as store:
        await store.append_all(chain, [Draft("n", {"n": n}, at_ms=n) for n in range(1, count + 1)])


async def copied(source: FeedStore, to: FeedStore, chain: str = "admin", limit: int = 10**6) -> MergeResult:
    """Brings `to` up to `source`, as replication does."""
    while True:
        wants = [FetchRequest(w, to.head_of(chain, w)) for w in source.heads(chain)]
        given = source.fetch(chain, wants, limit)
        taken = await to.merge(chain, given.runs, durable=False)
        if not given.more:
            return taken


def numbers(store: FeedStore, chain: str = "admin", writer: bytes | None = None) -> list[int]:
    return [stored.record.id for stored in store.records(chain, writer)]
