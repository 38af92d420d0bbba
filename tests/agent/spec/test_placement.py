"""Placement: every node works out the same, nothing moves that needn't, and nothing is given up too early."""

from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from agent.spec.placement import (
    PLACEMENT_SETTLE_MS,
    Candidate,
    HandoverDelay,
    Planner,
    Shortfall,
    is_bound_to_node,
    may_run,
    placed,
    plan,
)
from agent.spec.spec_file import DaemonSpec, FleetSpec, Resources


def daemon(name: str = "web", **fields: object) -> DaemonSpec:
    return DaemonSpec(name=name, command=["x"], **fields)


def node(number: int, **fields: object) -> Candidate:
    return Candidate(number, f"n{number}", "compute", **fields)


def spec(*daemons: DaemonSpec) -> FleetSpec:
    return FleetSpec(daemon=list(daemons))


candidates = st.builds(
    lambda ids, flags: [
        Candidate(
            i, f"n{i}", "console" if flag % 7 == 0 else "compute", {}, flag % 5 != 0, flag % 3 == 0, keeps
        )
        for i, (flag, keeps) in zip(ids, flags, strict=False)
    ],
    st.lists(st.integers(0, 2**64 - 1), unique=True, min_size=0, max_size=12),
    st.lists(
        st.tuples(st.integers(0, 100), st.sets(st.sampled_from(["web", "db"])).map(frozenset)),
        min_size=12,
        max_size=12,
    ),
)
counts = st.integers(1, 6)


@given(candidates, counts, st.randoms())
def test_same_view_in_any_order_gives_the_same_nodes(
    view: list[Candidate], count: int, random: object
) -> None:
    shuffled = list(view)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    web = daemon(count=count)
    assert placed(web, view) == placed(web, shuffled)
    for me in view:
        assert (me.id in placed(web, view)) == ("web" in plan(spec(web), me.id, shuffled).here)


@pytest.mark.parametrize(
    ("on", "nodes"),
    [
        ("", [1]),
        ("kind=compute", [1]),
        ("node=*", [1]),
        ("node=n2", [2]),
        ("node=n1,n2", [1, 2]),
        ("tag.a=b", []),
    ],
)
def test_workstation_runs_only_what_names_it(on: str, nodes: list[int]) -> None:
    assert placed(daemon(on=on, all=True), [node(1), node(2, workstation=True, tags={"a": "b"})]) == nodes


@given(candidates, counts)
def test_count_gives_that_many_different_nodes_or_all_there_are(view: list[Candidate], count: int) -> None:
    able = [c for c in view if c.eligible and c.kind != "console" and (not c.cordoned or "web" in c.keeps)]
    found = placed(daemon(count=count), view)
    assert len(found) == len(set(found)) == min(count, len(able)) and set(found) <= {c.id for c in able}
    shortfalls = plan(spec(daemon(count=count)), 0, view).shortfalls
    assert shortfalls == ((Shortfall("web", count, len(found)),) if len(found) < count else ())


@given(candidates, counts, st.data())
def test_leaving_node_moves_only_its_own_daemons(
    view: list[Candidate], count: int, data: st.DataObject
) -> None:
    if not view:
        return
    gone = data.draw(st.sampled_from(view))
    before = placed(daemon(count=count), view)
    after = placed(daemon(count=count), [c for c in view if c is not gone])
    assert set(before) - {gone.id} <= set(after)
    if gone.id not in before:
        assert before == after


@given(candidates, counts, st.integers(0, 2**64 - 1))
def test_joining_node_takes_at_most_one_place_of_a_daemon(
    view: list[Candidate], count: int, number: int
) -> None:
    if any(c.id == number for c in view):
        return
    before = placed(daemon(count=count), view)
    after = placed(daemon(count=count), [*view, node(number)])
    assert set(after) - set(before) <= {number} and len(set(before) - set(after)) <= 1


@given(candidates, counts, st.integers(0, 2**64 - 1))
def test_joining_node_takes_no_daemon_that_runs_elsewhere(
    view: list[Candidate], count: int, number: int
) -> None:
    if any(c.id == number for c in view):
        return
    before = placed(daemon(count=count), view)
    ran = [replace(c, runs=frozenset({"web"})) if c.id in before else c for c in view]
    after = placed(daemon(count=count), [*ran, node(number)])
    assert set(before) <= set(after)
    assert before == after or len(before) < count


@given(candidates, counts)
def test_cordoned_node_loses_nothing_that_it_keeps_and_gains_nothing(
    view: list[Candidate], count: int
) -> None:
    found = set(placed(daemon(count=count), view))
    keepers = {c.id for c in view if c.cordoned and c.eligible and c.kind != "console" and "web" in c.keeps}
    assert keepers <= found or (len(keepers) > count and found < keepers)
    assert not found & {c.id for c in view if c.cordoned and "web" not in c.keeps}


@given(st.lists(st.tuples(candidates, counts), max_size=3), st.lists(st.integers(1, 12), max_size=6))
def test_planner_with_remembered_ranks_gives_the_same_plan(
    views: list[tuple[list[Candidate], int]], sizes: list[int]
) -> None:
    planner = Planner()
    views += [([node(n) for n in range(size)], 3) for size in sizes]
    for view, count in views:
        wanted = spec(daemon(count=count), daemon("db", count=2, on="kind=compute"), daemon("log", all=True))
        assert planner.plan(wanted, 1, view) == plan(wanted, 1, view)


def test_planner_computes_only_ranks_that_a_change_affects(monkeypatch: pytest.MonkeyPatch) -> None:
    from agent.spec import placement

    asked = []
    weight = placement._rank_hash
    monkeypatch.setattr(placement, "_rank_hash", lambda name, of: asked.append(of) or weight(name, of))
    planner, wanted = Planner(), spec(*(daemon(f"d{n}", count=2) for n in range(20)))
    view = [node(n) for n in range(50)]
    planner.plan(wanted, 1, view)
    assert len(asked) == 20 * 50
    asked.clear()
    planner.plan(wanted, 1, [*view, node(99)])
    assert asked == [99] * 20
    asked.clear()
    gone = planner.plan(wanted, 1, view[1:]).placed
    assert len(asked) < 20 * 50 / 4 and gone == plan(wanted, 1, view[1:]).placed


def test_cordon_moves_no_running_daemon() -> None:
    view = [node(n) for n in range(1, 8)]
    web = daemon(count=3)
    before = placed(web, view)
    cordoned = [replace(c, cordoned=True, keeps=frozenset({"web"})) if c.id in before else c for c in view]
    assert placed(web, cordoned) == before


@given(candidates, counts, st.booleans(), st.data())
def test_place_of_a_stopped_daemon_stays_empty_even_if_its_node_is_away(
    view: list[Candidate], count: int, sized: bool, data: st.DataObject
) -> None:
    web = daemon(count=count, **({"resources": Resources(cpu=1)} if sized else {}))
    ran = placed(web, view)
    stopped = data.draw(st.sets(st.sampled_from(ran))) if ran else set()
    gone = data.draw(st.sets(st.sampled_from(sorted(stopped)))) if stopped else set()
    drained = data.draw(st.sets(st.sampled_from(sorted(stopped)))) if stopped else set()
    later = [replace(c, eligible=c.eligible and c.id not in drained) for c in view if c.id not in gone]
    found = plan(spec(web), -1, later, {"web": stopped})
    away = len(gone | drained)
    assert stopped - gone - drained <= set(found.placed["web"])
    assert len(found.placed["web"]) <= count - away
    if not away:
        assert found.placed["web"] == tuple(ran)
    if len(ran) == count:
        assert found.shortfalls == ()


def test_stopped_daemon_keeps_no_place_on_a_node_that_no_longer_matches() -> None:
    here, there = node(1), replace(node(2), tags={"zone": "a"})
    on_a = daemon(on="tag.zone=a")
    assert plan(spec(on_a), 2, [here, there], {"web": {1}}).placed["web"] == (2,)
    assert plan(spec(daemon()), 2, [there], {"web": {1}}).placed["web"] == ()
    assert plan(spec(daemon(all=True)), 2, [there], {"web": {1}}).placed["web"] == (2,)


def test_all_is_every_eligible_node_that_matches_cordoned_or_not() -> None:
    view = [node(1), node(2, cordoned=True), node(3, eligible=False), replace(node(4), kind="console")]
    assert placed(daemon(all=True), view) == [1, 2]
    assert plan(spec(daemon(all=True)), 9, view).shortfalls == ()


def test_daemon_without_count_and_all_runs_on_one_node() -> None:
    assert len(placed(daemon(), [node(n) for n in range(5)])) == 1


def test_daemons_spread_over_the_nodes() -> None:
    view = [node(n * 0x9E3779B97F4A7C15 % 2**64) for n in range(1, 11)]
    load = Counter(i for n in range(300) for i in placed(daemon(f"d{n}", count=2), view))
    assert len(load) == 10 and min(load.values()) > 30 and max(load.values()) < 95


def test_selector_without_a_matching_node_gives_a_shortfall() -> None:
    found = plan(spec(daemon(on="tag.gpu=*", count=2)), 1, [node(1)])
    assert [str(s) for s in found.shortfalls] == ["web: 2 wanted, no node can run it"]


def test_node_that_is_not_in_its_own_view_runs_nothing() -> None:
    assert plan(spec(daemon(all=True)), 9, [node(1)]).here == {}


@pytest.mark.parametrize(
    ("state", "maintenance", "may"),
    [
        ("alive", "active", True),
        ("degraded", "active", True),
        ("joining", "active", True),
        ("updating", "active", True),
        ("draining", "active", False),
        ("leaving", "active", False),
        ("dead", "active", False),
        ("alive", "entering_maintenance", False),
        ("draining", "maintenance", False),
        ("draining", "drain_failed", False),
        ("alive", "exiting_maintenance", True),
        ("alive", "recovery", True),
    ],
)
def test_node_may_run_daemons_in_these_states(state: str, maintenance: str, may: bool) -> None:
    assert may_run(state, maintenance) is may


# --- settling


def winner_and_loser(count: int = 1) -> tuple[Candidate, Candidate]:
    """Two nodes, the first of which comes first for `web`."""
    a, b = node(1), node(2)
    return (a, b) if placed(daemon(count=count), [a, b]) == [1] else (b, a)


def test_daemon_lost_to_a_new_node_is_given_up_only_after_the_view_is_stable() -> None:
    first, me = winner_and_loser()
    wanted, settling = spec(daemon()), HandoverDelay()
    assert set(settling.step(wanted, plan(wanted, me.id, [me]), 0)) == {"web"} and settling.due_ms is None
    both = plan(wanted, me.id, [me, first])
    assert set(settling.step(wanted, both, 10_000)) == {"web"}
    assert settling.due_ms == 10_000 + PLACEMENT_SETTLE_MS
    assert set(settling.step(wanted, both, 10_000 + PLACEMENT_SETTLE_MS - 1)) == {"web"}
    assert settling.step(wanted, both, 10_000 + PLACEMENT_SETTLE_MS) == {} and settling.due_ms is None


def test_new_node_that_leaves_and_returns_restarts_the_delay() -> None:
    first, me = winner_and_loser()
    wanted, settling = spec(daemon()), HandoverDelay(1000)
    alone, both = plan(wanted, me.id, [me]), plan(wanted, me.id, [me, first])
    for at_ms, view in ((0, alone), (1, both), (900, alone), (950, both)):
        assert set(settling.step(wanted, view, at_ms)) == {"web"}
    assert set(settling.step(wanted, both, 1_900)) == {"web"}
    assert settling.step(wanted, both, 1_950) == {}


def test_unrelated_nodes_do_not_delay_giving_up_a_daemon() -> None:
    first, me = winner_and_loser()
    wanted, settling = spec(daemon(on="kind=compute")), HandoverDelay(1000)
    first, me = (first, me) if placed(wanted.daemon[0], [first, me]) == [first.id] else (me, first)
    settling.step(wanted, plan(wanted, me.id, [me]), 0)
    for at_ms in range(1, 1001, 100):
        other = replace(node(100 + at_ms), kind="broker")
        assert settling.step(wanted, plan(wanted, me.id, [me, first, other]), at_ms)
    assert settling.step(wanted, plan(wanted, me.id, [me, first]), 1_001) == {}


def test_new_daemon_starts_without_delay() -> None:
    first, me = winner_and_loser()
    wanted, settling = spec(daemon()), HandoverDelay()
    assert settling.step(wanted, plan(wanted, me.id, [me, first]), 0) == {}
    assert set(settling.step(wanted, plan(wanted, me.id, [me]), 1)) == {"web"}


def test_changed_spec_applies_at_once_to_changed_daemons_only() -> None:
    first, me = winner_and_loser()
    old, settling = spec(daemon(), daemon("db", all=True)), HandoverDelay()
    settling.step(old, plan(old, me.id, [me]), 0)
    other = spec(daemon(), daemon("db", all=True, env={"A": "1"}))
    now = settling.step(other, plan(other, me.id, [me, first]), 1)
    assert set(now) == {"web", "db"} and now["db"].env == {"A": "1"}
    changed = spec(daemon(env={"B": "2"}), daemon("db", all=True, env={"A": "1"}))
    assert set(settling.step(changed, plan(changed, me.id, [me, first]), 2)) == {"db"}
    assert settling.step(spec(), plan(spec(), me.id, [me, first]), 3) == {}


def test_own_drain_and_own_tags_apply_at_once() -> None:
    wanted, settling = spec(daemon(on="tag.zone=a", all=True)), HandoverDelay()
    me = node(1, tags={"zone": "a"})
    for other in (replace(me, eligible=False), replace(me, tags={"zone": "b"})):
        assert settling.step(wanted, plan(wanted, 1, [me]), 0)
        assert settling.step(wanted, plan(wanted, 1, [other, node(2, tags={"zone": "a"})]), 1) == {}


@given(st.lists(st.tuples(st.sets(st.integers(1, 6)), st.integers(0, 2_000)), max_size=12), counts)
def test_settling_keeps_every_daemon_of_the_plan(views: list[tuple[set[int], int]], count: int) -> None:
    wanted, settling, at_ms = spec(*(daemon(f"d{n}", count=count) for n in range(4))), HandoverDelay(), 0
    for others, passed in views:
        at_ms += passed
        now = plan(wanted, 1, [node(n) for n in {1, *others}])
        acted = settling.step(wanted, now, at_ms)
        assert acted.items() >= dict(now.here).items() and set(acted) <= set(now.here) | now.outranked
    end = plan(wanted, 1, [node(n) for n in range(1, 7)])
    settling.step(wanted, end, at_ms)
    assert settling.step(wanted, end, at_ms + PLACEMENT_SETTLE_MS) == dict(end.here)


@pytest.mark.parametrize(
    ("fields", "own"),
    [
        ({}, False),
        ({"all": True}, True),
        ({"on": "node=n1"}, True),
        ({"on": "kind=compute,node=n1"}, True),
        ({"on": "node=n*"}, False),
        ({"on": "kind=compute", "count": 2}, False),
    ],
)
def test_daemon_is_bound_to_a_node_if_no_other_can_run_it_instead(fields: dict[str, Any], own: bool) -> None:
    assert is_bound_to_node(DaemonSpec(name="d", command=["true"], **fields)) is own
