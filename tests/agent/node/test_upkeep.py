"""Tests which changes of its problems a node announces to the node that sends alerts, and what it deletes."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from agent.node.upkeep import delete_expired, problem_keys
from agent.protocol.lists.listing import UnreadSource
from agent.protocol.lists.unwatched import UNWATCHED
from agent.rpc.doctor.unwatched import source_rows
from agent.storage import blobs
from tests.agent.mesh.network.fake_members import fake_mesh


def keys_of_gap(since_ms: int, *, is_absent: bool) -> set[object]:
    (row,) = source_rows([UnreadSource("security", "failed to fetch", since_ms, is_absent=is_absent)], ())
    return problem_keys(UNWATCHED, msgspec.to_builtins(row))


def test_tolerated_gap_is_announced_again_only_when_it_becomes_a_blind_spot() -> None:
    tolerated = keys_of_gap(0, is_absent=True)
    assert keys_of_gap(60_000, is_absent=True) == tolerated
    assert keys_of_gap(0, is_absent=False) != tolerated


@pytest.mark.slow
def test_quarantine_is_kept_while_a_stored_file_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs, "ABANDONED_S", -(10**9))

    async def scenario() -> None:
        async with fake_mesh(tmp_path, 1) as there:
            store = there.node.workload.data.store
            content = store.folder / "quarantine" / ("0" * 64)
            content.write_text("intact")
            store.unreadable_names.add("notes")
            await delete_expired(there.node)
            assert content.exists()
            store.unreadable_names.clear()
            await delete_expired(there.node)
            assert not content.exists()

    asyncio.run(scenario())
