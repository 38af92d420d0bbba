"""What gossip says of others is told once, however often it says so."""

from types import SimpleNamespace
from typing import Any

import pytest

from agent.context.node_topics import NodeTopics
from agent.node.member_events import MemberEvents
from agent.rpc.nodes.member_rows import MemberRows
from agent.system.runtime.shutdown import Shutdown
from discovery.lifecycle import Evidence, State
from discovery.member import Member, placeholder_member
from discovery.swim.effects import Changed, Evicted, Joined, LeaveDone


def member(number: int, **record: Any) -> Member:
    found = placeholder_member(
        bytes([number]) * 32, "lab", f"web{number}", "compute", [("10.0.0.9", 7420)], b""
    )
    found.state = State.ALIVE
    return found


class World:
    """A node that has one other member, and what it tells of that."""

    def __init__(self) -> None:
        self.other = member(2)
        self.reported: list[str] = []
        self.counted = 0
        self.life = Shutdown()
        self.lost: set[int] = set()
        swim = SimpleNamespace(
            local=member(1), members={self.other.id: self.other}, udp_unreachable=self.lost
        )
        me: Any = SimpleNamespace(name="web1", events=SimpleNamespace(emit=self._emit), topics=NodeTopics())
        pool: Any = SimpleNamespace(swim=swim, flush=lambda: None)
        self.view = MemberRows(swim.local.id, str, {})
        ignored: Any = SimpleNamespace(schedule_write=lambda swim: None, stale="")
        self.hearing = MemberEvents(
            me,
            pool,
            self.life,
            connections=ignored,
            peer_cache=ignored,
            member_rows=self.view,
            code_watch=ignored,
            name_of=str,
        )
        me.topics.members_changed.subscribe(self._count, self._count)

    def _emit(self, kind: str, **fields: Any) -> None:
        self.reported.append(kind)

    def _count(self) -> None:
        self.counted += 1

    def again(self) -> None:
        """Gossip has something about the member that is in the same state as before."""
        self.hearing.handle_effect(Changed(self.other, State.ALIVE, State.ALIVE, None, ()))


@pytest.fixture
def world() -> World:
    return World()


def test_member_that_udp_does_not_reach_is_told_once_and_once_when_it_does(world: World) -> None:
    world.again()
    world.lost.add(world.other.id)
    world.again()
    world.again()
    world.lost.clear()
    world.again()
    world.again()
    assert world.reported == ["udp.lost", "udp.back"]


def test_member_that_came_and_went_is_told_to_every_room_that_counts_members(world: World) -> None:
    world.hearing.handle_effect(Joined(world.other))
    world.hearing.handle_effect(Evicted(world.other.id, "web2", "compute", "lab", Evidence.LEFT, 1))
    assert world.reported == ["node.joined", "node.evicted"]
    assert world.counted == 4


def test_peer_of_another_wire_version_is_told_once_and_shown_as_such(world: World) -> None:
    for _ in range(3):
        world.hearing.report_incompatible(("10.0.0.9", 7420), 2, 1)
    assert world.reported == ["wire.incompatible"]
    assert world.view.incompatible == {world.other.id}


def test_goodbye_that_has_gone_out_lets_the_node_end(world: World) -> None:
    world.hearing.handle_effect(LeaveDone())
    assert world.life.goodbye_sent.is_set()
