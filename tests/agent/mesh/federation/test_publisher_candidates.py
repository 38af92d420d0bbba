"""Candidates that may publish a mesh, as each of its nodes sees them."""

from types import SimpleNamespace
from typing import Any

import msgspec

from agent.mesh.federation.publisher_candidates import PublisherCandidates
from agent.system.runtime.shutdown import Shutdown
from discovery.lifecycle import State
from discovery.member import Member, placeholder_member


def member(number: int, kind: str, state: State = State.ALIVE, *, fresh: bool | None = True) -> Member:
    found = placeholder_member(bytes([number]) * 32, "lab", f"web{number}", kind, [], b"")
    found.record, found.state = msgspec.structs.replace(found.record, fresh=fresh), state
    return found


class World:
    """A console and other members. `update` returns the names of the candidates that it sees."""

    def __init__(self, *others: Member, kind: str = "console") -> None:
        self.life = Shutdown()
        self.kinds: dict[int, str] = {}
        self.gateways: tuple[int, ...] = ()
        present = {one.id: one for one in others if one.present}
        swim: Any = SimpleNamespace(
            local=member(1, kind), present=present, ring=sorted(present), watch_changes=lambda: set(present)
        )
        me: Any = SimpleNamespace(settings=SimpleNamespace(kind="console"))
        self.lease = SimpleNamespace(last_holder=None, set_candidates=self._take)
        contacts: Any = SimpleNamespace(keep_gateway_link=self._keep)
        self.candidates = PublisherCandidates(me, swim, self.life, contacts, self.lease, has_mesh_key=True)
        self.names = {one.id: one.record.name for one in (swim.local, *others)}

    def _take(self, kinds: dict[int, str], now: float) -> None:
        self.kinds = kinds

    def _keep(self, nodes: tuple[int, ...]) -> None:
        self.gateways = nodes

    def update(self) -> set[str]:
        self.candidates.update()
        return {self.names[node] for node in self.kinds}


def test_candidates_are_present_gateways_and_consoles() -> None:
    world = World(
        member(2, "gateway"),
        member(3, "gateway", State.UPDATING),
        member(4, "gateway", State.DEAD),
        member(5, "compute"),
    )
    assert world.update() == {"web1", "web2"}


def test_candidates_without_gateway_or_console_are_few_stand_ins() -> None:
    known = [member(number, "compute") for number in range(3, 9)]
    world = World(*known, kind="compute")
    assert world.update() == {"web1", "web3", "web4", "web5"}


def test_stand_in_becomes_a_candidate_when_its_claim_arrives() -> None:
    others = [member(number, "compute") for number in range(2, 9)]
    world = World(*others, kind="compute")
    assert "web8" not in world.update()
    world.lease.last_holder = others[-1].id
    world.candidates.update_if_holder_changed()
    assert others[-1].id in world.kinds


def test_stopping_node_is_no_candidate() -> None:
    world = World(member(2, "gateway"))
    world.life.request_stop("signal")
    assert world.update() == {"web2"}
