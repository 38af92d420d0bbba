"""The directory of a mesh: each follower gets each change, whenever other followers join."""

import asyncio
import contextlib
import time
from types import SimpleNamespace
from typing import Any, cast

from agent.mesh.federation.directory_server import ENTRIES_PER_FRAME, Delta, DirectoryServer, _row_frames
from discovery.directory import NodeEntry, decode_entries
from discovery.identity import Identity
from discovery.lifecycle import Evidence, State
from discovery.member import Member, Record, seal_record
from tests.waiting import async_wait_until


def member(name: str, incarnation: int = 1, state: State = State.ALIVE) -> Member:
    key = Identity.from_seed(name.encode().ljust(32, b"-"))
    record = Record(
        pub=key.pub,
        mesh="alpha",
        name=name,
        kind="compute",
        incarnation=incarnation,
        version=1,
        state=State.ALIVE,
        addrs=[],
    )
    now = time.monotonic()
    return Member(record, seal_record(record, key.sign), state, since=now, last_seen=now, received=now)


class Mesh:
    """A mesh as its directory server sees it. A test changes `members`."""

    def __init__(self) -> None:
        self.local = member("me")
        self.members: dict[int, Member] = {}
        self.tombstones: dict[int, Any] = {}
        me: Any = SimpleNamespace(mesh="alpha", id=self.local.id)
        self.changed: set[int] = set()
        inventory = SimpleNamespace(machine=lambda node: None, changed_machines=set(), away=list)
        meshes: Any = SimpleNamespace(own_summary=dict, inventory=inventory, flush_soon=lambda: None)
        self.server = DirectoryServer(me, cast(Any, self), str, meshes)

    def watch_changes(self, *, vitals: bool) -> set[int]:
        return self.changed

    def request_loads(self, now: float) -> None:
        """Does nothing, because these members have no load."""

    def has(self, one: Member) -> None:
        self.members[one.id] = one
        self.changed.add(one.id)
        self.server.schedule_update()


async def follow(mesh: Mesh, reported: dict[str, NodeEntry]) -> None:
    async for frame in mesh.server._own_frames():
        for entry in decode_entries(frame.get("entries", b"\x90")):
            reported[next(n for n in ("me", "b") if member(n).record.pub in entry.record.blob)] = entry


def test_change_before_second_follower_reaches_both() -> None:
    async def run() -> None:
        mesh = Mesh()
        mesh.has(member("b", state=State.DEAD))
        first: dict[str, NodeEntry] = {}
        second: dict[str, NodeEntry] = {}
        tasks = [asyncio.create_task(follow(mesh, first))]
        try:
            await async_wait_until(lambda: "b" in first)
            mesh.has(back := member("b", incarnation=2))  # told with what else changes within some 30 ms
            tasks.append(asyncio.create_task(follow(mesh, second)))
            await async_wait_until(lambda: "b" in second)
            await async_wait_until(lambda: first["b"].record == second["b"].record == back.signed)
            assert first["b"].state is State.ALIVE
        finally:
            for task in tasks:
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task
            mesh.server.close()

    asyncio.run(run())


def first_frame(mesh: Mesh) -> dict[str, Any]:
    async def run() -> dict[str, Any]:
        async with contextlib.aclosing(cast(Any, mesh.server._own_frames())) as frames:
            return cast(dict[str, Any], await anext(frames))

    return asyncio.run(run())


def test_new_follower_gets_recent_departures() -> None:
    mesh = Mesh()
    now, left, lost, long_gone, back = time.monotonic(), 1, 2, 3, member("b")
    mesh.members[back.id] = back
    mesh.tombstones = {
        left: SimpleNamespace(evidence=Evidence.LEFT, at=now),
        lost: SimpleNamespace(evidence=Evidence.EXITED, at=now),
        long_gone: SimpleNamespace(evidence=Evidence.LEFT, at=now - 86_000),
        back.id: SimpleNamespace(evidence=Evidence.LEFT, at=now),
    }
    frame = first_frame(mesh)
    assert frame["full"] and frame["gone"] == [(left, "left"), (lost, "exited")]


def test_follower_of_leaving_node_gets_its_goodbye() -> None:
    mesh = Mesh()
    mesh.server.announce_leave()
    frame = first_frame(mesh)
    assert frame["gone"] == [(mesh.local.id, "left")] and decode_entries(frame["entries"]) == []


def test_long_update_lists_departed_nodes_in_last_frame() -> None:
    entry = NodeEntry(member("b").signed, State.ALIVE, 0, 0, 0)
    frames = list(_row_frames(Delta("alpha", (entry,) * (ENTRIES_PER_FRAME + 1), ((1, "left"),), full=True)))
    assert [(frame["more"], frame["gone"]) for frame in frames] == [(True, []), (False, [(1, "left")])]
