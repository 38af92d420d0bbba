"""One real node among fake members, in a mesh of any size, without a packet on the network.

The members' keys and signatures are real. Messages of the node are answered here as a healthy member would. The node
knows no address to open a link to, and the addresses of the members belong to no host (RFC 5737): nothing leaves this
process.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec

from agent.chain.admin.membership import InheritedMember
from agent.mesh.admission.bootstrap import create_mesh
from agent.node.components import Components
from agent.node.node import Node
from agent.protocol.settings import config
from agent.system.home import Home
from discovery import wire
from discovery.identity import Identity
from discovery.lifecycle import State
from discovery.member import Addr, Record, SignedRecord, Vitals, seal_record
from discovery.swim.effects import Connect, PushPull, Send, SendOverLink, Sentinels, SshHello
from discovery.versions import LEVEL

MESH = "crowd"
ROUND_TRIP_S = 0.001
SPARE = 100


class FakeMember:
    """One member of the mesh."""

    def __init__(self, number: int, rng: random.Random) -> None:
        self.key = Identity.from_seed(rng.randbytes(32))
        self.addr: Addr = ("198.51.100.1", number)
        self.load = rng.randrange(1000)
        self.figures: dict[str, Any] = {}
        """Further fields of its load."""
        self.record = Record(
            pub=self.key.pub,
            mesh=MESH,
            name=f"n{number}",
            kind="compute",
            incarnation=1,
            version=1,
            state=State.ALIVE,
            addrs=[self.addr],
            fresh=True,
            holds=False,
            level=LEVEL,
        )

    def says(self, **changes: Any) -> SignedRecord:
        """Returns a new signed record of the member, with these changes."""
        self.record = msgspec.structs.replace(self.record, version=self.record.version + 1, **changes)
        return seal_record(self.record, self.key.sign)

    @property
    def vitals(self) -> Vitals:
        """A load that differs from the last one."""
        self.load = (self.load + 137) % 1000
        return Vitals(self.load, 500, 500, **self.figures)


class FakeMesh:
    """The real node with `size` fake members."""

    def __init__(self, node: Components, size: int, seed: int = 1) -> None:
        self.node, self.size, self.rng = node, size, random.Random(seed)
        self.pool, self.swim = node.gossip.pool, node.gossip.swim
        self.members: list[FakeMember] = []
        self.by_addr: dict[Addr, FakeMember] = {}
        self._admitted: list[FakeMember] = []
        self.sent = self.sent_bytes = 0
        self._pass_on = self.pool._apply_effect
        self.pool._apply_effect = self._apply_effect  # type: ignore[method-assign]

    async def meet(self) -> None:
        """Adds all members, as the node knows them after a while."""
        for number in range(1, self.size + 1):
            self._add(self._next_member())
            if number % 200 == 0:
                self.pool.flush()
                await asyncio.sleep(0)
        for member in self.members:  # all have met long ago
            self.swim.view.timers.cancel(("first_probe", member.key.id))
        self.swim.view.synced = True
        self.pool.flush()

    def _next_member(self) -> FakeMember:
        """Returns a new member. They are admitted in batches, so that most arrivals don't include that work."""
        if not self._admitted:
            first = len(self.by_addr) + 1
            self._admitted = [FakeMember(first + offset, self.rng) for offset in range(self.size + SPARE)]
            self.node.network.access.inherit(
                InheritedMember(member.key.pub, member.record.name, 0) for member in self._admitted
            )
        return self._admitted.pop(0)

    def _add(self, member: FakeMember) -> FakeMember:
        self.members.append(member)
        self.by_addr[member.addr] = member
        signed = seal_record(member.record, member.key.sign)
        self.swim.view.now = time.monotonic()
        self.swim.view.merge_record(signed, None, None, rebroadcast=False)
        return member

    def come(self) -> None:
        """Adds one more member."""
        member = self._next_member()
        self.members.append(member)
        self.by_addr[member.addr] = member
        self.hear(member, wire.Update(seal_record(member.record, member.key.sign)))

    def change(self) -> None:
        """Changes the state of a member."""
        member = self.rng.choice(self.members)
        moved = State.ALIVE if member.record.state is State.DEGRADED else State.DEGRADED
        self.hear(member, wire.Update(member.says(state=moved)))

    def load(self) -> None:
        """Changes the load of a member, as if it responded to a load request."""
        member = self.rng.choice(self.members)
        self.hear(member, wire.Load(member.key.id, 1, time.monotonic_ns(), member.vitals))

    def ping(self) -> None:
        """Sends a ping with the load of a member, as each member does every second."""
        member, view = self.rng.choice(self.members), self.swim.view
        record = member.record
        nonce = self.rng.getrandbits(60)
        self.hear(member, wire.Ping(nonce, view.id, 1, record.version, view.hash, member.vitals))

    def leave(self) -> None:
        """Removes a member, which says goodbye."""
        member = self.members.pop(self.rng.randrange(len(self.members)))
        self.hear(member, wire.Goodbye(1, member.says(state=State.LEAVING)))

    def hear(self, member: FakeMember, message: wire.AnyMessage) -> None:
        """Gives the node a datagram of that member."""
        body = wire.join([wire.encode(message)])
        self.swim.receive(body, member.key.id, member.addr, time.monotonic())
        self.pool.flush()

    def _apply_effect(self, effect: Any) -> None:
        match effect:
            case Send(addr=addr, body=body):
                self.sent += 1
                self.sent_bytes += len(body)
                asyncio.get_running_loop().call_later(ROUND_TRIP_S, self._answer, addr, body)
            case Connect() | SshHello() | SendOverLink() | PushPull() | Sentinels():
                pass
            case _:
                self._pass_on(effect)

    def _answer(self, addr: Addr, body: bytes) -> None:
        member, view = self.by_addr.get(addr), self.swim.view
        for message in wire.decode(body)[0]:
            if member is None or not isinstance(message, wire.Ping):
                continue
            record = member.record
            if message.looks:
                self.hear(member, wire.Load(member.key.id, 1, time.monotonic_ns(), member.vitals, b"2" * 60))
            else:
                sig = member.key.sign(wire.ack_statement(MESH, message.nonce, member.key.id, 1))
                ack = wire.Ack(message.nonce, member.key.id, 1, record.version, sig, view.hash, member.vitals)
                self.hear(member, ack)


@contextlib.asynccontextmanager
async def fake_mesh(place: Path, size: int) -> AsyncIterator[FakeMesh]:
    """Returns a node that runs in this process, with that many fake members."""
    home = Home.open(place)
    create_mesh(home, MESH)
    flags = {"mesh": MESH, "kind": "compute", "name": "me", "bind": "127.0.0.1", "port": 0, "no_mdns": True}
    node = Node(config.load(flags, home.config, {}), home)
    running = asyncio.create_task(node.run())
    try:
        while node.components is None:
            await asyncio.sleep(0.01)
            if running.done():
                await running
        node.components.network.connections.usable_addrs = lambda member: []  # it can't dial any member
        made = FakeMesh(node.components, size)
        await made.meet()
        yield made
    finally:
        node.shutdown.request_stop("signal")
        await running
