"""Rows of other meshes that arrive together are verified in batches, so that other requests are answered meanwhile."""

import asyncio
from typing import Any, cast

import pytest

from agent.mesh.federation import directory_client
from agent.mesh.federation.directory_client import VERIFY_BATCH, DirectoryClient, PartialUpdate
from agent.system.runtime.tasks import Tasks
from discovery.directory import NodeEntry, encode_entries
from discovery.identity import Identity
from discovery.lifecycle import State
from discovery.member import Record, SignedRecord, seal_record

NODE = Identity.from_seed(b"n" * 32)
RECORD = Record(
    pub=NODE.pub, mesh="beta", name="b", kind="compute", incarnation=1, version=1, state=State.ALIVE, addrs=[]
)
ENTRY = NodeEntry(seal_record(RECORD, NODE.sign), State.ALIVE, 0, 0, 0)


class Meshes:
    """Takes the rows that the client sends. Notes each verified record with the turn of the event loop."""

    def __init__(self) -> None:
        self.directory = self
        self.turn = 0
        self.opened: list[int] = []
        self.fed: list[int] = []
        self.full: list[bool] = []
        self.gone: list[dict[int, str]] = []

    def verified_record(self, signed: SignedRecord) -> None:
        self.opened.append(self.turn)

    def merge_rows(self, mesh: str, entries: list[NodeEntry], gone: Any, now: float, *, full: bool) -> None:
        self.fed.append(len(entries))
        self.full.append(full)
        self.gone.append(dict(gone))

    def mark_rows_current(self, mesh: str, now: float) -> None: ...


def follower() -> tuple[DirectoryClient, Meshes]:
    meshes = Meshes()
    nobody: Any = None
    return DirectoryClient(nobody, Tasks("federation"), nobody, cast(Any, meshes)), meshes


@pytest.mark.parametrize("streams", [1, 50])
def test_rows_of_many_streams_are_verified_in_short_turns(streams: int) -> None:
    async def run() -> None:
        asked, meshes = follower()
        frame = {"mesh": "beta", "full": True, "more": False, "entries": encode_entries([ENTRY] * 200)}
        takes = [
            asyncio.create_task(asked._apply_frame(frame, PartialUpdate(), mesh="beta"))
            for _ in range(streams)
        ]
        while not all(take.done() for take in takes):
            meshes.turn += 1
            await asyncio.sleep(0)
        assert meshes.fed == [200] * streams
        assert max(meshes.opened.count(turn) for turn in set(meshes.opened)) <= VERIFY_BATCH

    asyncio.run(run())


def test_few_rows_are_not_delayed_by_long_list(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        asked, meshes = follower()
        long = {"mesh": "beta", "full": True, "more": False, "entries": encode_entries([ENTRY] * 400)}
        short = {"mesh": "beta", "full": False, "more": False, "entries": encode_entries([ENTRY])}
        takes = [
            asyncio.create_task(asked._apply_frame(frame, PartialUpdate(), mesh="beta"))
            for frame in (long, short)
        ]
        await asyncio.gather(*takes)
        assert meshes.fed == [1, 400]

    monkeypatch.setattr(directory_client, "VERIFY_BATCH", 8)
    asyncio.run(run())


@pytest.mark.parametrize("full", [True, False])
def test_update_in_several_frames_is_applied_at_once(full: bool) -> None:
    async def run() -> None:
        asked, meshes = follower()
        pieces, entries = PartialUpdate(), encode_entries([ENTRY])
        first = {"mesh": "beta", "full": full, "more": True, "entries": entries, "gone": [[1, "left"]]}
        last = {"mesh": "beta", "full": False, "more": False, "entries": entries, "gone": [[2, "exited"]]}
        change = {**last, "gone": []}
        for frame in (first, last, change):
            await asked._apply_frame(frame, pieces, mesh="beta")
        assert meshes.fed == [2, 1] and meshes.full == [full, False]
        assert meshes.gone == [{1: "left", 2: "exited"}, {}]

    asyncio.run(run())
