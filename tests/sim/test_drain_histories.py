"""Plays seeded drains against the real `Assignments` of three nodes, with slow gossip and daemons that stop slowly."""

import asyncio
import copy
import random

import msgspec
import pytest

from agent.operations import assignments
from agent.spec.spec_file import DaemonSpec
from discovery.identity import Identity
from discovery.lifecycle import State
from tests.agent.operations.test_assignments import Host, member, sized

DAEMONS = (DaemonSpec(name="db", command=["x"]), sized("queue", count=1))
NAMES = {daemon.name for daemon in DAEMONS}
TICK_S = 0.1
SETTLE_S = 15


class Node(Host):
    """Starts a daemon at once, and takes up to four seconds to stop one."""

    def __init__(self, number: int, rng: random.Random) -> None:
        super().__init__(*DAEMONS, me=Identity.from_seed(bytes([number]) * 32))
        self.rng = rng
        self.peers: list[Node] = []
        self.state = self.engine.loop.state
        self.stopping: dict[str, int] = {}

    def _update_record(self) -> None:
        me = self.swim.local
        me.state = State.DRAINING if self.state.draining else State.ALIVE
        keeps = self.wanted.assignment_bits(cordoned=self.state.draining)
        me.record = msgspec.structs.replace(
            me.record, keeps=keeps, state=me.state, version=me.record.version + 1
        )
        for peer in self.peers:
            asyncio.get_running_loop().call_later(self.rng.uniform(0, 0.5), peer.hear, copy.copy(me))

    def hear(self, news) -> None:
        if news.record.version > self.swim.members[news.id].record.version:
            self.swim.members[news.id] = news
            self.wanted.evaluate()

    def set_draining(self, is_draining: bool) -> None:
        self.state.draining = is_draining
        self._update_record()
        self.wanted.evaluate()

    def tick(self) -> None:
        wanted = set() if self.state.draining else self.runs()
        for name in sorted(set(self.there) - wanted):
            self.stopping.setdefault(name, self.rng.randrange(1, 40))
        for name in list(self.stopping):
            self.stopping[name] -= 1
            if not self.stopping[name]:
                del self.stopping[name]
                self.there.remove(name)
                self._update_record()
        self.there += sorted(wanted - set(self.there))


async def play(rng: random.Random) -> None:
    nodes = [Node(number, rng) for number in rng.sample(range(1, 99), 3)]
    for node in nodes:
        node.peers = [peer for peer in nodes if peer is not node]
        node.swim.members = {peer.swim.local.id: member(peer.me) for peer in node.peers}
    for node in nodes:
        await node.wanted.begin()

    def running(name: str) -> list[Node]:
        return [node for node in nodes if name in node.there]

    async def run(seconds: float) -> None:
        for _ in range(round(seconds / TICK_S)):
            await asyncio.sleep(TICK_S)
            for node in nodes:
                node.tick()
            assert all(len(running(name)) <= 1 for name in NAMES), "two instances ran at once"

    await run(SETTLE_S)
    for _ in range(6):
        name = rng.choice(sorted(NAMES))
        (old,) = running(name)
        ending = rng.choice(("moved", "reclaimed", "resumed at once"))
        old.set_draining(True)
        if ending == "resumed at once":
            old.stopping = dict.fromkeys(old.there, 30)
            await run(1)
        else:
            await run(SETTLE_S)
            assert running(name) not in ([], [old])
        expected = running(name) if ending == "moved" else [old]
        if ending == "reclaimed":  # as a job does if the replacement isn't healthy
            old.wanted.reclaim([name])
            await run(SETTLE_S)
            assert not running(name) and not old.wanted.claimed_elsewhere([name])
        old.set_draining(False)
        await run(SETTLE_S)
        assert running(name) == expected
    for node in nodes:
        node.wanted.close()


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(20))
def test_single_daemon_never_runs_twice_and_returns_when_reclaimed(seed: int, monkeypatch) -> None:
    monkeypatch.setattr(assignments, "JOIN_SETTLE_S", 0.0)
    asyncio.run(play(random.Random(seed)))
