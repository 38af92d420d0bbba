"""Chains and files that are down to one copy: when that is reported, and when the next copy is made."""

from types import SimpleNamespace
from typing import Any, cast

from agent.programs.reconciler.inputs import LocalFailure
from agent.storage.artifact_requests import ArtifactRequests
from agent.storage.data_service import REPORTED_AFTER_S, SingleCopies
from agent.storage.holdings import Holdings, Item, OwnHoldings

ME, OTHER = 1, 2


class World:
    """This node and another one, which both hold the file `db.sql`. Two copies are wanted."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.holdings = Holdings(ME)
        self.events: list[Any] = []
        self.silent_left_ms: int | None = None
        """Time for which the engine still counts the other node, once that is out of reach."""
        own = OwnHoldings(1)
        own.add(Item("artifact", "db.sql", "ab", 5, 2))
        for node in (ME, OTHER):
            self.holdings.apply_announcement(node, own.announcement())
        self.context = cast(
            Any,
            SimpleNamespace(
                node_id=ME,
                holdings=self.holdings,
                own_holdings=own,
                clock=lambda: self.now_s,
                send_event=self.events.append,
                node_name=lambda node: f"n{node}",
                uncounted_in_ms=lambda node: self.silent_left_ms,
            ),
        )
        self.copies = SingleCopies(self.context)

    def pass_s(self, seconds: float, *live: int, left: tuple[int, ...] = ()) -> None:
        """Lets time pass, with these other nodes in reach."""
        self.now_s += seconds
        self.holdings.update_liveness(live, left, int(self.now_s * 1000))
        changed = self.holdings.changed_names()
        self.holdings.take_events()
        self.copies.update(changed)


def test_last_copy_is_a_failure_once_it_lasts() -> None:
    world = World()
    world.pass_s(1, OTHER)
    world.pass_s(1)
    world.pass_s(REPORTED_AFTER_S - 1, OTHER)
    world.pass_s(REPORTED_AFTER_S, OTHER)
    assert world.events == [], "the other node was back in time"
    world.pass_s(1)
    for _ in range(3):
        world.pass_s(REPORTED_AFTER_S)
    reason = "only one copy is left, 2 are wanted; n2 had one, too"
    assert world.events == [LocalFailure("copies", "db.sql", reason)]
    world.pass_s(1, OTHER)
    world.pass_s(1)
    world.pass_s(REPORTED_AFTER_S)
    assert len(world.events) == 2, "it happened again"


def test_next_copy_is_made_when_the_missing_holder_no_longer_counts() -> None:
    world = World()
    requests = cast(Any, SimpleNamespace(context=world.context))

    def next_copy_ms() -> int:
        return ArtifactRequests._next_copy_ms(requests, ("artifact", "db.sql"))

    world.pass_s(1)
    world.silent_left_ms = 52_000
    assert next_copy_ms() == 52_000
    world.silent_left_ms = None
    world.pass_s(1, left=(OTHER,))
    world.pass_s(8, left=(OTHER,))
    assert next_copy_ms() == 52_000, "a node that said goodbye counts as long"
