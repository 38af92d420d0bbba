"""Calls over a link whose path has died without any error: the same request takes another route."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from agent.mesh.network import connections
from agent.mesh.network import router as reach
from discovery.errors import Unreachable
from discovery.member import Addr
from tests.agent.mesh.network.relay_nodes import answer_of, network
from tests.raw_rpc import raw


class Path:
    """A network path that can die: it still accepts bytes and connections then, but forwards nothing."""

    def __init__(self) -> None:
        self.dead = False
        self._ends: list[asyncio.StreamWriter] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def _carry(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(65536):
                if not self.dead:
                    sink.write(data)
            if not self.dead:
                sink.close()

    async def _taken(self, target: Addr, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._ends.append(writer)
        if self.dead:
            return
        far_reader, far_writer = await asyncio.open_connection(*target)
        self._ends.append(far_writer)
        for pair in ((reader, far_writer), (far_reader, writer)):
            self._tasks.append(asyncio.create_task(self._carry(*pair)))

    @contextlib.asynccontextmanager
    async def to(self, target: Addr) -> AsyncIterator[Addr]:
        server = await asyncio.start_server(lambda r, w: self._taken(target, r, w), "127.0.0.1", 0)
        try:
            yield server.sockets[0].getsockname()
        finally:
            server.close()
            for task in self._tasks:
                task.cancel()
            for end in self._ends:
                end.close()


@pytest.mark.parametrize("mesh", ["alpha", "beta"])
@pytest.mark.parametrize("again", ["dialled", "relayed"])
def test_call_over_dead_path_is_answered_by_other_route(again: str, mesh: str) -> None:
    async def run() -> None:
        names = ("alpha-node", "alpha-gateway", f"{mesh}-far")
        path = Path()
        async with network(*names) as (w, caller, _, target), path.to(target.addr) as addr:
            w.wrong[caller.name, target.name] = [addr]
            assert (await answer_of(caller, target))[1] == "direct"
            path.dead = True
            if again == "dialled":
                del w.wrong[caller.name, target.name]
            answer, via = await answer_of(caller, target)
            assert answer[0] == target.name
            assert via == ("direct" if again == "dialled" else "relay")

    asyncio.run(run())


def test_call_after_dead_path_skips_other_links_on_that_path() -> None:
    async def run() -> None:
        path = Path()
        async with network("alpha-node", "alpha-far") as (w, caller, target), path.to(target.addr) as addr:
            w.wrong[caller.name, target.name] = [addr]
            first, _ = await caller.reach.link_to(target.member)
            caller.contacts.links.mark_unresponsive(first)
            await caller.reach.link_to(target.member)
            assert (await first.call(raw("who"), {}))[0] == target.name
            assert len(caller.contacts.links) == 2
            path.dead = True
            del w.wrong[caller.name, target.name]
            assert (await answer_of(caller, target))[1] == "direct"

    asyncio.run(run())


def test_link_answering_late_stays_open_and_is_used_again() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-other") as (_, caller, target):
            link = await caller.contacts.link_to(target.member)
            with pytest.raises(Unreachable):
                await caller.contacts.call(target.member, raw("hang"), 0.5, 0.1)
            caller.contacts.close_idle()
            assert not link.closed and caller.contacts.open_link(target.member.id) is None
            assert (await link.call(raw("who"), {}))[0] == target.name
            assert caller.contacts.open_link(target.member.id) is link

    asyncio.run(run())


def test_unresponsive_link_without_alternative_is_used_once_it_answers() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-far") as (w, caller, target):
            link, _ = await caller.reach.link_to(target.member)
            caller.reach.mark_unresponsive(link)
            w.part((caller.name, target.name))
            assert await answer_of(caller, target) == ([target.name, "member", f"of {caller.name}"], "direct")
            assert caller.contacts.open_link(target.member.id) is link

    asyncio.run(run())


def test_slow_call_on_healthy_link_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reach, "PROBE_TIMEOUT_S", 60.0)

    async def run() -> None:
        async with network("alpha-node", "alpha-other") as (_, caller, target):
            link, _ = await caller.reach.link_to(target.member)
            assert await caller.reach.call(target.member, raw("hang"), 2.0, 60.0) == ("late", "direct")
            assert caller.contacts.open_link(target.member.id) is link

    asyncio.run(run())


def test_link_slow_with_gossip_stays_usable_and_dead_link_does_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connections, "GOSSIP_HEAD_START_S", 0.1)

    async def run() -> None:
        async with network("alpha-node", "alpha-far") as (w, caller, target):
            target.methods["gossip"] = target.hang
            path = Path()
            async with path.to(target.addr) as addr:
                w.wrong[caller.name, target.name] = [addr]
                link, _ = await caller.reach.link_to(target.member)
                w.wrong[caller.name, target.name] = []
                hand = caller.contacts._send_gossip
                await hand(target.member, 0.4, dial=True)
                assert caller.contacts.open_link(target.member.id) is link
                path.dead = True
                del w.wrong[caller.name, target.name]
                await hand(target.member, 0.0, dial=True)
                assert caller.contacts.open_link(target.member.id) not in (None, link)

    asyncio.run(run())
