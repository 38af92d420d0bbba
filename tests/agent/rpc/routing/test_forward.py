"""Forwarded calls: a console may name any node as target, a forwarding node only the one that it calls."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from agent.protocol.rights import FORWARDERS, READERS
from agent.rpc.routing.forward import Forwarder
from agent.rpc.routing.op_methods import OpMethods
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import id_text
from discovery.lifecycle import State
from tests.raw_rpc import raw

ME, OTHER = 1, 2


async def ready() -> None:
    """Returns at once: the rows of other meshes are complete."""


async def cut_off(target: Any) -> Any:
    raise Unreachable("no way to it")


class Lossy:
    """A router on which attempts fail with these errors, in turn, before one succeeds. The node answers other calls, or
    it doesn't."""

    def __init__(self, *errors: QuarterdeckError, lives: bool = True) -> None:
        self.errors, self.lives = list(errors), lives

    async def link_to(self, target: Any) -> tuple[None, str]:
        return None, "direct"

    async def call(self, target: Any, *asked: Any) -> tuple[str, str]:
        if self.errors:
            raise self.errors.pop(0)
        return "done", "direct"

    def has_responded_since(self, node: int, since: float) -> bool:
        return self.lives


def call_over(way: Lossy) -> tuple[Any, str]:
    target: Any = SimpleNamespace(id=OTHER)
    forwarder = Forwarder(cast(Any, None), cast(Any, None), cast(Any, None), cast(Any, way))
    return asyncio.run(forwarder.call_with_retries(target, raw("op"), {}, 1.0))


def passing() -> Forwarder:
    who = SimpleNamespace(by_id=lambda text: None if text == id_text(ME) else text)
    me, following = SimpleNamespace(id=ME, name="me"), SimpleNamespace(ready=ready)
    reach = SimpleNamespace(link_to=cut_off)
    return Forwarder(cast(Any, me), cast(Any, who), cast(Any, following), cast(Any, reach))


def link(kind: str) -> Any:
    return SimpleNamespace(login=SimpleNamespace(kind=kind))


@pytest.mark.parametrize("kind", sorted(FORWARDERS))
def test_forwarding_node_with_other_target_is_refused(kind: str) -> None:
    assert asyncio.run(passing().resolve_target(link(kind), id_text(ME))) is None
    with pytest.raises(Refused) as refused:
        asyncio.run(passing().resolve_target(link(kind), id_text(OTHER)))
    assert refused.value.code == "wrong_target"


@pytest.mark.parametrize("kind", sorted(READERS))
def test_console_may_target_any_node(kind: str) -> None:
    assert asyncio.run(passing().resolve_target(link(kind), id_text(OTHER))) == id_text(OTHER)


def test_updating_target_raises_in_update() -> None:
    def target(state: State) -> Any:
        return SimpleNamespace(state=state, record=SimpleNamespace(name="web"))

    with pytest.raises(Refused) as refused:
        asyncio.run(passing().link_to(target(State.UPDATING)))
    assert refused.value.code == "in_update"
    with pytest.raises(Unreachable):
        asyncio.run(passing().link_to(target(State.ALIVE)))


def test_repeated_call_ends_when_target_is_silent() -> None:
    lost, never_sent = Unreachable("no answer", maybe_arrived=True), Unreachable("no way")
    updating = Refused("in_update", "it updates")
    assert call_over(Lossy(never_sent, lost, updating)) == ("done", "direct")
    silent = Lossy(lost, never_sent, lives=False)
    with pytest.raises(Unreachable):
        call_over(silent)
    assert silent.errors == [never_sent]


def test_call_that_may_have_arrived_keeps_that_mark() -> None:
    """A client that gets `in_update` signs a second op, which must not happen here."""
    way = Lossy(Unreachable("no answer", maybe_arrived=True), Refused("in_update", "it updates"))
    way.has_responded_since = lambda node, since: len(way.errors) > 0  # type: ignore[method-assign]
    with pytest.raises(Unreachable) as why:
        call_over(way)
    assert why.value.maybe_arrived
    with pytest.raises(Refused):
        call_over(Lossy(Refused("in_update", "it updates")))


def test_challenge_after_many_attempts_is_not_ahead_of_target() -> None:
    """A client adds half of its whole wait to the time in the answer."""

    class Slow(Forwarder):
        async def resolve_target(self, link: Any, text: str) -> Any:
            return SimpleNamespace(id=OTHER, record=SimpleNamespace(name="far"))

        async def call_with_retries(self, *asked: Any) -> tuple[Any, str]:
            await asyncio.sleep(0.2)
            return {"wall_ms": 1_000_000, "nonce": "n"}, "relay"

    me: Any = SimpleNamespace(local=SimpleNamespace(record=None))
    slow = Slow(me, me, me, me)
    single: Any = SimpleNamespace(refuse_twins=lambda *_: None)
    ops = OpMethods(me, me, slow, processor=me, authority=me, duplicates=single, access=me)
    answer = asyncio.run(ops.challenge(link("home"), {"target": id_text(OTHER)}))
    assert 999_000 < answer["wall_ms"] <= 1_000_000 - 100
    assert (answer["nonce"], answer["route"]) == ("n", "relay")
