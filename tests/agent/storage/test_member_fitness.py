"""Placement data of members from their records, load and distance."""

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from agent.storage.holder_score import is_eligible
from agent.storage.member_fitness import placement_candidate
from discovery.identity import Identity
from discovery.lifecycle import State
from discovery.member import Member, Vitals, placeholder_member

PUB = Identity.from_seed(b"p" * 32).pub


def member(kind: str = "compute", state: State = State.ALIVE, **changes: Any) -> Member:
    made = placeholder_member(PUB, "alpha", "n", kind, [], b"")
    return replace(made, record=msgspec.structs.replace(made.record, **changes), state=state)


def test_candidate_has_load_rtt_and_zone_and_none_for_unknown_values() -> None:
    seen = replace(member(tags={"zone": "east"}), vitals=Vitals(100, 200, 300), rtt_s=0.004)
    found = placement_candidate(seen, False)
    assert (found.cpu, found.mem, found.disk, found.rtt_ms, found.zone) == (0.1, 0.2, 0.3, 4.0, "east")
    bare = placement_candidate(member(), True)
    assert (bare.cpu, bare.disk, bare.rtt_ms, bare.zone, bare.avoided) == (None, None, None, "", True)


def test_disk_is_full_by_the_budget_of_the_node_that_would_hold_the_copy() -> None:
    def takes_copies(budget: int | None) -> bool:
        seen = replace(member(), vitals=Vitals(disk=850, disk_budget=budget))
        return is_eligible(placement_candidate(seen, False, disk_budget=80.0))

    assert [takes_copies(budget) for budget in (800, 900, None)] == [False, True, False]


@pytest.mark.parametrize(
    ("seen", "is_fit", "counts"),
    [
        (member(), True, True),
        (member(cordoned=True), False, True),
        (member(kind="console"), False, True),
        (member(state=State.DRAINING), False, False),
        (member(maintenance="entering_maintenance"), False, False),
        (member(maintenance="drain_failed"), False, False),
        (member(maintenance="recovery"), True, True),
        (member(maintenance="a state of a newer build"), True, True),
        (member(state=State.DEAD), False, True),
        (member(state=State.LEAVING), False, True),
    ],
)
def test_candidate_eligibility_follows_from_record(seen: Member, is_fit: bool, counts: bool) -> None:
    found = placement_candidate(seen, False)
    assert is_eligible(found) is is_fit and (not found.draining) is counts
