"""Reads the state of the admin chain from the file of a node that needn't be running."""

from __future__ import annotations

from pathlib import Path

from agent.chain.admin.admin_fold import AdminFold
from agent.chain.admin.admin_reader import AdminReader, ReadMark
from agent.chain.admin.admin_state import AdminState
from agent.chain.replication.feed_store import FeedStore
from discovery.identity import Identity


async def read_stored_state(path: Path, identity: Identity, mesh: str, genesis: str) -> AdminState:
    """Computes the admin state from a node's `chains.db`, read-only. Raises LocalError if reading fails."""
    store = FeedStore(path, identity, mesh, read_only=True)
    try:
        reader = AdminReader(store, mesh)
        fold = AdminFold(genesis)
        sort_keys = await reader.sort_keys(ReadMark(), reader.heads())
        fold.add([event async for _, event in reader.in_order(sort_keys) if event.defect is None])
        return fold.advance()
    finally:
        await store.close()
