"""One engine among scripted members, which answer its probes unless a test makes them silent."""

from collections.abc import Callable
from typing import Any

from discovery import wire
from discovery.lifecycle import State
from discovery.member import Addr, Member
from discovery.swim import Effect, SwimConfig
from tests.discovery.swim.test_core import IDS, START, addr, engine, sent, update

ID = [identity.id for identity in IDS]
SECOND_ADDR = ("10.0.1.1", 7000)
"""Another address of node 1."""


def messages(kind: type, effects: list[Effect], to: Addr | None = None) -> list[Any]:
    """Returns the messages of this kind in the datagrams among the effects."""
    return [m for where, m in sent(effects) if isinstance(m, kind) and to in (None, where)]


def ack(i: int, nonce: int, incarnation: int = 1, view: int = 0) -> wire.Ack:
    sig = IDS[i].sign(wire.ack_statement("alpha", nonce, ID[i], incarnation))
    return wire.Ack(nonce, ID[i], incarnation, 0, sig, view)


def accusation(
    by: int, *, target: int = 1, stamp: int = 5, incarnation: int = 1, refused: bool = False
) -> wire.Accuse:
    fields = (ID[target], incarnation, ID[by], stamp, [addr(target)] if refused else [])
    return wire.Accuse(*fields, IDS[by].sign(wire.accuse_statement("alpha", *fields)))


def retraction(by: int, *, stamp: int = 5, incarnation: int = 1) -> wire.Retract:
    """Returns the retraction of an accusation of node 1."""
    fields = (ID[1], incarnation, ID[by], stamp)
    return wire.Retract(*fields, IDS[by].sign(wire.retract_statement("alpha", *fields)))


class Observer:
    """Node 0, after each of the `others` has answered a probe. Each input returns its effects."""

    def __init__(self, *others: int, incarnation: int = 1, **config: Any) -> None:
        self.swim = engine(0, SwimConfig.lan(**config), incarnation=incarnation)
        self.now = START
        self.silent: set[int] = set()
        for i in others:
            self.tell(i, update(i))
        self.run(1)

    def member(self, i: int) -> Member:
        return self.swim.members[ID[i]]

    def suspects(self, i: int) -> bool:
        return self.member(i).suspect_since is not None

    def tell(self, i: int, *received: wire.AnyMessage, source: Addr | None = None) -> list[Effect]:
        body = wire.join(map(wire.encode, received))
        return self.call(self.swim.receive, body, ID[i], source or addr(i))

    def call(self, method: Callable[..., object], *args: Any, **options: Any) -> list[Effect]:
        """Calls an input method of the engine at the present time."""
        method(*args, now=self.now, **options)
        return self.swim.drain()

    def probe(self, i: int) -> int:
        """Starts a probe, and returns the nonce of its unanswered ping."""
        return int(messages(wire.Ping, self.call(self.swim.probe, ID[i]))[0].nonce)

    def connect(self, i: int, outcome: str) -> list[Effect]:
        """Closes the link to a member, and reports this outcome of the connect that follows."""
        self.call(self.swim.link_closed, ID[i])
        return self.call(self.swim.connect_result, ID[i], self.member(i).record.incarnation, addr(i), outcome)

    def run(self, seconds: float) -> list[Effect]:
        until, effects = self.now + seconds, []
        while self.swim.deadline() <= until:
            self.now = max(self.now, self.swim.deadline())
            due = self.call(self.swim.wake)
            effects += due
            for where, message in sent(due):
                effects += self._answer(where, message)
        self.now = until
        return effects

    def run_until_dead(self, i: int) -> list[Effect]:
        self.silent.add(i)
        limit, effects = self.now + 60, []
        while self.member(i).state is not State.DEAD:
            assert self.now < limit
            effects += self.run(0.1)
        return effects

    def _answer(self, where: Addr, message: wire.AnyMessage) -> list[Effect]:
        i = int(where[0].rpartition(".")[2])
        if i in self.silent or where != addr(i):
            return []
        if isinstance(message, wire.Ping) and not (message.looks or message.is_pulse):
            answer = ack(i, message.nonce, self.member(i).record.incarnation, message.view)
            return self.tell(i, answer)
        return self.tell(i, wire.Nack(message.nonce)) if isinstance(message, wire.PingRequest) else []
