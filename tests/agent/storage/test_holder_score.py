"""Default scorer: each term of the formula, ineligible nodes, and properties that hold for any nodes."""

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from agent.programs.reconciler.rebalance import choose_victim
from agent.programs.reconciler.tuning import EngineConfig
from agent.storage.holder_score import (
    HolderCandidate,
    is_eligible,
    placement_obstacle,
    rank_candidates,
    scores,
)

ME = 1
FINE = HolderCandidate(2, disk=0.5, cpu=0.2, mem=0.4, rtt_ms=0.0)


def alone(candidate: HolderCandidate) -> float | None:
    return scores([candidate], [], ME).get(candidate.id)


def test_score_follows_documented_formula() -> None:
    assert alone(FINE) == pytest.approx(0.4 * 0.5 + 0.2 * 0.6 + 0.2 * 1 + 0.2 * 1)
    assert alone(HolderCandidate(2)) == pytest.approx(0.4 * 0.5 + 0.2 * 0.5 + 0.2 * 0.5 + 0.2)
    assert alone(HolderCandidate(ME)) == pytest.approx(0.4 * 0.5 + 0.2 * 0.5 + 0.2 + 0.2)
    assert alone(replace(FINE, rtt_ms=50.0)) == pytest.approx(0.2 + 0.12 + 0.1 + 0.2)
    assert alone(replace(FINE, pending=10)) == pytest.approx(0.16 + 0.12 + 0.2 + 0.2)


def test_workstation_takes_no_copy_and_its_own_moves_to_a_host() -> None:
    laptop = replace(FINE, id=3, workstation=True)
    assert rank_candidates([FINE, laptop], [], [], ME) == [FINE.id]
    graded = {str(node): score for node, score in scores([FINE, laptop], [laptop.id], ME).items()}
    assert choose_victim([laptop.id], graded, None, 0, EngineConfig()) == laptop.id


@pytest.mark.parametrize("why", ["cordoned", "draining"])
def test_ineligible_node_has_no_score_even_as_holder(why: str) -> None:
    out = replace(FINE, **{why: True})
    assert scores([out], [], ME) == {} == scores([out], [2], ME)
    assert alone(replace(FINE, live=False)) is None


@pytest.mark.parametrize("why", [{"avoided": True}, {"disk": 0.96}, {"disk": 1.0, "cpu": 0.0, "mem": 0.0}])
def test_avoided_node_takes_no_copy_and_scores_zero_as_holder(why: dict[str, Any]) -> None:
    bad, good = replace(FINE, **why), replace(FINE, id=3)
    assert scores([bad], [], ME) == {}
    graded = {str(node): value for node, value in scores([bad, good], [2], ME).items()}
    assert choose_victim([2], graded, None, 0, EngineConfig()) == 2
    assert choose_victim([2], {"2": graded["2"]}, None, 0, EngineConfig()) is None, "there is no better place"


def test_disk_counts_as_full_at_configured_budget() -> None:
    archive = HolderCandidate(3, disk=0.97, cpu=0.1, mem=0.1, least_free=0.01)
    assert is_eligible(archive) and not is_eligible(replace(archive, least_free=0.05))


def test_other_holders_in_zone_lower_score_and_own_copy_does_not() -> None:
    a, b, c = (replace(FINE, id=n, zone=z) for n, z in ((2, "east"), (3, "east"), (4, "west")))
    graded = scores([a, b, c], [2], ME)
    assert graded[2] == graded[4] > graded[3]
    assert rank_candidates([a, b, c], [2], (), ME) == [4, 3]


def test_ranking_omits_holders_and_excluded_nodes_and_prefers_highest_id() -> None:
    same = [replace(FINE, id=n) for n in (2, 3, 4, 5)]
    assert rank_candidates(same, [5], [3], ME) == [4, 2]


def test_pending_copies_lower_score() -> None:
    nodes = [replace(FINE, id=n) for n in (2, 3)]
    pending = {2: 0, 3: 0}
    for _ in range(10):
        best = rank_candidates([replace(n, pending=pending[n.id]) for n in nodes], [], (), ME)[0]
        pending[best] += 1
    assert pending == {2: 5, 3: 5}


shares = st.one_of(st.none(), st.floats(0, 1), st.just(math.nan))
candidates = st.builds(
    HolderCandidate,
    id=st.integers(1, 8),
    live=st.booleans(),
    cordoned=st.booleans(),
    draining=st.booleans(),
    avoided=st.booleans(),
    disk=shares,
    cpu=shares,
    mem=shares,
    rtt_ms=st.one_of(st.none(), st.floats(0, 1e6), st.just(math.inf), st.just(math.nan)),
    zone=st.sampled_from(["", "a", "b"]),
    pending=st.integers(0, 1000),
)
fleets = st.lists(candidates, max_size=8, unique_by=lambda c: c.id)


@given(fleets, st.sets(st.integers(1, 8)))
def test_scores_are_from_0_to_1_and_only_of_eligible_nodes(
    fleet: list[HolderCandidate], holders: set[int]
) -> None:
    graded = scores(fleet, holders, ME)
    assert all(0 <= value <= 1 for value in graded.values())
    for candidate in fleet:
        if not candidate.live or candidate.cordoned or candidate.draining:
            assert candidate.id not in graded
        elif candidate.avoided:
            assert graded.get(candidate.id) == (0.0 if candidate.id in holders else None)


@given(fleets, st.sets(st.integers(1, 8)), st.permutations(range(8)))
def test_scores_do_not_depend_on_order_of_nodes(
    fleet: list[HolderCandidate], holders: set[int], order: list[int]
) -> None:
    shuffled = [fleet[at] for at in order if at < len(fleet)]
    assert scores(fleet, holders, ME) == scores(shuffled, holders, ME)
    assert rank_candidates(fleet, holders, (), ME) == rank_candidates(shuffled, holders, (), ME)


@given(candidates, st.floats(0, 1), st.floats(0, 1))
def test_more_free_disk_less_load_or_shorter_rtt_never_lowers_score(
    candidate: HolderCandidate, one: float, other: float
) -> None:
    better, worse = sorted((one, other))
    for field, scale in (("disk", 1.0), ("cpu", 1.0), ("rtt_ms", 500.0)):
        good = alone(replace(candidate, mem=None, **{field: better * scale}))
        bad = alone(replace(candidate, mem=None, **{field: worse * scale}))
        assert bad is None or (good is not None and good >= bad)


def test_placement_obstacle_counts_nodes_by_reason() -> None:
    one, two, three = HolderCandidate(1), HolderCandidate(2, cordoned=True), HolderCandidate(3, draining=True)
    full, gone = HolderCandidate(4, disk=0.99), HolderCandidate(5, live=False)
    assert placement_obstacle([one, two], []) is None
    assert placement_obstacle([one, gone], [1]) == "every running node has a copy"
    assert placement_obstacle([gone], []) == "no node is running"
    assert placement_obstacle([two], []) == "no node can take it: 1 accepting no new copies"
    why = "no other node can take it: 1 accepting no new copies, 1 draining or in maintenance, 1 low on disk space"
    assert placement_obstacle([one, two, three, full], [1]) == why
