"""The failure detector: what opens a suspicion, what ends it, and what a verdict needs."""

from typing import Any

import pytest
from msgspec.structs import replace

from discovery import wire
from discovery.lifecycle import Evidence, State
from discovery.swim import (
    Changed,
    Connect,
    Evicted,
    PersistIncarnation,
    SendOverLink,
)
from tests.discovery.swim.observer import ID, SECOND_ADDR, Observer, accusation, ack, messages, retraction
from tests.discovery.swim.test_core import addr, of, sent, update


def updating(deadline_ms: int | None, state: State = State.UPDATING) -> wire.Update:
    return update(1, version=2, state=state, deadline_ms=deadline_ms)


@pytest.mark.parametrize(
    "void",
    [accusation(0), accusation(1), accusation(5), accusation(2, incarnation=0), accusation(2, incarnation=2)],
    ids=["own", "by the target", "by a stranger", "earlier incarnation", "later incarnation"],
)
def test_accusation_that_is_void_opens_no_suspicion_and_is_not_passed_on(void: wire.Accuse) -> None:
    node = Observer(1, 2)
    node.tell(2, void)
    assert not node.suspects(1)
    assert not messages(wire.Accuse, node.run(0.1))


@pytest.mark.parametrize("dead", [1, 2], ids=["target", "accuser"])
def test_accusation_of_or_by_a_dead_member_opens_no_suspicion(dead: int) -> None:
    node = Observer(1, 2, 3, suspicion_fixed_s=1)
    node.run_until_dead(dead)
    node.tell(3, accusation(2))
    assert not node.suspects(1)


def test_accusation_of_a_live_member_is_passed_on_and_checked_once() -> None:
    node = Observer(1, 2, 3)
    assert of(Changed, node.tell(2, accusation(2)))
    effects = node.run(0.02)
    assert accusation(2) in messages(wire.Accuse, effects, addr(3))
    assert of(Changed, effects) and not node.suspects(1)
    assert not messages(wire.Accuse, node.run(0.5))
    node.tell(3, accusation(2))
    assert not node.suspects(1)
    node.tell(3, accusation(2, stamp=6))
    assert node.suspects(1)


def test_accusation_that_is_forged_does_not_block_the_real_one() -> None:
    node = Observer(1, 2)
    node.tell(2, replace(accusation(2), stamp=99), replace(retraction(2), stamp=99))
    node.tell(2, accusation(2))
    assert node.suspects(1)


def test_suspect_gets_its_accusation_with_each_ping_and_after_its_answer() -> None:
    node = Observer(1, 2, 3)
    node.silent = {1}
    node.tell(2, accusation(2))
    node.run(0.15)  # the broadcast is over
    assert messages(wire.Accuse, node.run(0.1), addr(1)) == [accusation(2)]
    assert messages(wire.Accuse, node.tell(3, wire.PingRequest(8, ID[1])), addr(1)) == [accusation(2)]
    assert messages(wire.Accuse, node.call(node.swim.link_responded, ID[1]), addr(1)) == [accusation(2)]


@pytest.mark.parametrize(
    "other",
    [retraction(2, stamp=4), retraction(2, incarnation=0), retraction(3), retraction(5)],
    ids=["earlier stamp", "earlier incarnation", "other member", "stranger"],
)
def test_retraction_of_another_accusation_keeps_the_suspicion(other: wire.Retract) -> None:
    node = Observer(1, 2, 3)
    node.tell(2, accusation(2), other)
    assert node.suspects(1)


def test_retraction_by_one_of_two_accusers_is_passed_on_once_and_keeps_the_suspicion() -> None:
    node = Observer(1, 2, 3)
    node.silent = {1}
    node.tell(2, accusation(2), accusation(3), retraction(2))
    effects = node.run(0.3)
    assert retraction(2) in messages(wire.Retract, effects)
    assert accusation(2) not in messages(wire.Accuse, effects)
    node.tell(3, retraction(2))
    assert not messages(wire.Retract, node.run(0.1))
    assert node.suspects(1)
    node.tell(3, retraction(3))
    assert not node.suspects(1)


def test_retraction_of_a_confirmation_restores_the_longer_timeout() -> None:
    node = Observer(1, 2, 3)
    node.silent = {1}
    node.tell(2, accusation(2), accusation(3))
    node.run(1.5)
    node.tell(2, retraction(2))
    node.run(6)
    assert node.member(1).state is State.ALIVE


def test_probe_sent_before_a_retraction_opens_no_suspicion() -> None:
    node = Observer(1, 2)
    node.silent = {1}
    node.probe(1)
    node.run(0.5)
    node.tell(2, retraction(2))
    node.run(0.6)
    assert not node.suspects(1)


def test_own_accusation_is_retracted_once_and_the_next_has_a_higher_stamp() -> None:
    node = Observer(1, 2)
    early = node.probe(1)
    node.silent = {1}
    node.run(0.1)
    first = messages(wire.Accuse, node.connect(1, "refused"))[0]
    assert not messages(wire.Retract, node.tell(1, ack(1, early)) + node.run(0.1))
    node.silent = set()
    assert {m.stamp for m in messages(wire.Retract, node.run(1))} == {first.stamp}
    node.call(node.swim.link_responded, ID[1])
    assert not messages(wire.Retract, node.run(0.1))
    second = messages(wire.Accuse, node.connect(1, "refused"))[0]
    assert second.stamp > first.stamp


def test_own_accusation_after_a_restart_has_a_higher_stamp() -> None:
    before, after = Observer(1, 2), Observer(1, 2, incarnation=2)
    first = messages(wire.Accuse, before.connect(1, "refused"))[0]
    second = messages(wire.Accuse, after.connect(1, "refused"))[0]
    assert second.stamp > first.stamp + 1000


@pytest.mark.parametrize(
    ("newer", "ends"),
    [
        (update(1, incarnation=2), True),
        (updating(9000), True),
        (update(1, version=2), False),
        (updating(None), False),
        (updating(9000, State.DRAINING), False),
    ],
)
def test_suspicion_ends_only_with_a_refutation_or_an_announced_update(newer: wire.Update, ends: bool) -> None:
    node = Observer(1, 2)
    node.tell(2, accusation(2), newer)
    assert node.suspects(1) != ends
    assert bool(messages(wire.Accuse, node.run(0.1))) != ends


@pytest.mark.parametrize(("deadline_ms", "excused_s"), [(3000, 3), (10**9, 5)])
def test_updating_member_is_excused_until_its_limited_deadline_and_then_checked(
    deadline_ms: int, excused_s: int
) -> None:
    node = Observer(1, 2, update_deadline_max_s=5)
    node.silent = {1}
    node.call(node.swim.link_closed, ID[1])
    node.tell(1, updating(deadline_ms))
    node.call(node.swim.connect_result, ID[1], 1, addr(1), "refused")
    node.run(excused_s - 0.01)
    node.tell(2, accusation(2))
    assert not node.call(node.swim.link_closed, ID[1])
    assert not node.suspects(1)
    effects = node.run(0.02)
    assert of(Connect, effects) and messages(wire.Ping, effects, addr(1))
    node.tell(2, accusation(2))
    assert node.suspects(1)


def test_silent_verdict_names_all_accusers_and_repeats_the_own_accusation() -> None:
    node = Observer(1, 2, 3, dead_shown_s=2)
    node.tell(2, accusation(2), accusation(3))
    by = tuple(sorted([ID[0], ID[2], ID[3]]))
    effects = node.run_until_dead(1)
    assert Changed(node.member(1), State.ALIVE, State.DEAD, Evidence.SILENT, by, 1) in effects
    assert not node.suspects(1)
    assert node.swim.tombstones[ID[1]].by == by
    later = node.run(2)
    assert {m.accuser for m in messages(wire.Accuse, later)} == {ID[0]}
    assert of(Evicted, later) == [Evicted(ID[1], "n1", "compute", "alpha", Evidence.SILENT, 1, by)]


def test_silent_verdict_waits_for_the_answer_over_a_link() -> None:
    node = Observer(1, suspicion_fixed_s=1)
    node.silent = {1}
    node.probe(1)
    assert any(request.dial for request in of(SendOverLink, node.run(1.01)))
    node.run(2.9)
    assert node.member(1).state is State.ALIVE
    node.run(1.2)
    assert node.member(1).state is State.DEAD


def test_suspicion_after_a_pause_has_the_rest_of_its_timeout() -> None:
    node = Observer(1, 2, suspicion_fixed_s=10)
    node.silent = {1}
    node.tell(2, accusation(2))
    node.run(2)
    node.now += 100
    node.run(6)
    assert node.member(1).state is State.ALIVE
    node.run(3)
    assert node.member(1).state is State.DEAD


def test_suspicion_paused_just_before_its_verdict_asks_over_a_link_again() -> None:
    node = Observer(1, 2, suspicion_fixed_s=6)
    node.silent = {1}
    node.tell(2, accusation(2))
    node.run(4.9)
    node.now += 100
    assert of(SendOverLink, node.run(0.01))
    node.run(2.5)
    assert node.member(1).state is State.ALIVE


@pytest.mark.parametrize(
    ("outcome", "at_once", "after_a_probe"),
    [("refused", Evidence.EXITED, Evidence.EXITED), ("error", None, Evidence.EXITED), ("open", None, None)],
)
def test_refusals_of_others_count_only_as_far_as_the_own_check_agrees(
    outcome: str, at_once: Evidence | None, after_a_probe: Evidence | None
) -> None:
    node = Observer(1, 2, 3)
    node.silent = {1}
    effects = node.tell(2, accusation(2, refused=True), accusation(3, refused=True))
    assert of(Connect, effects) and messages(wire.Ping, effects, addr(1))
    node.call(node.swim.connect_result, ID[1], 1, addr(1), outcome)
    node.run(0.2)
    assert node.member(1).evidence is at_once
    node.run(1)
    assert node.member(1).evidence is after_a_probe


def test_exited_verdict_names_only_refused_members_even_if_they_accused_again() -> None:
    node = Observer(1, 2, 3, 4)
    node.tell(2, accusation(2, refused=True), accusation(2, stamp=6))
    node.tell(3, accusation(3), accusation(3, stamp=6, refused=True), accusation(4))
    node.run_until_dead(1)
    assert node.member(1).evidence is Evidence.EXITED
    assert set(node.member(1).evidence_by) == {ID[2], ID[3]}
    assert accusation(2, refused=True) in messages(wire.Accuse, node.run(0.2))


@pytest.mark.parametrize(
    ("age_s", "restarts", "state"),
    [(0, False, State.DEAD), (1.1, False, State.ALIVE), (0, True, State.ALIVE)],
)
def test_own_refusal_at_an_unproven_address_confirms_others_only_while_current(
    age_s: float, restarts: bool, state: State
) -> None:
    node = Observer(2, 3)
    node.silent = {1}
    node.tell(2, update(1))
    node.connect(1, "refused")
    assert not node.suspects(1)
    node.run(age_s)
    incarnation = 1 + restarts
    node.tell(2, update(1, incarnation=incarnation))
    node.tell(2, *(accusation(by, refused=True, incarnation=incarnation) for by in (2, 3)))
    node.run(0.2)
    assert node.member(1).state is state


@pytest.mark.parametrize(("outcome", "state"), [("refused", State.DEAD), ("error", State.ALIVE)])
def test_connect_to_an_unproven_address_confirms_earlier_refusals_only_if_refused(
    outcome: str, state: State
) -> None:
    node = Observer(2, 3)
    node.silent = {1}
    node.tell(2, update(1), accusation(2, refused=True), accusation(3, refused=True))
    node.connect(1, outcome)
    node.run(0.2)
    assert node.member(1).state is state


@pytest.mark.parametrize(("outcome", "suspected"), [("refused", True), ("error", False), ("open", False)])
def test_refusal_is_evidence_only_at_all_proven_addresses(outcome: str, suspected: bool) -> None:
    node = Observer(1)
    node.call(node.swim.link_opened, ID[1], SECOND_ADDR)
    assert not node.connect(1, "refused")
    effects = node.call(node.swim.connect_result, ID[1], 1, SECOND_ADDR, outcome)
    assert node.suspects(1) == suspected
    assert messages(wire.Ping, effects)


def test_refusal_at_an_address_that_this_host_has_too_is_no_evidence() -> None:
    node = Observer(1)
    node.call(node.swim.update_self, addrs=[addr(0), (addr(1)[0], 7001)])
    node.connect(1, "refused")
    assert not node.suspects(1)


@pytest.mark.parametrize(
    ("changes", "suspected"),
    [
        ({"version": 0}, True),
        ({"version": 1}, False),
        ({"version": 0, "addrs": [addr(1), SECOND_ADDR]}, False),
    ],
)
def test_refusal_after_a_new_incarnation_is_evidence_only_for_the_same_process(
    changes: dict[str, Any], suspected: bool
) -> None:
    node = Observer(1)
    node.tell(1, update(1, incarnation=2, **changes))
    node.connect(1, "refused")
    assert node.suspects(1) == suspected


def test_refusal_without_a_request_or_for_an_earlier_incarnation_is_ignored() -> None:
    node = Observer(1)
    assert not node.call(node.swim.connect_result, ID[1], 1, addr(1), "refused")
    node.call(node.swim.link_closed, ID[1])
    node.tell(1, update(1, incarnation=2, version=0))
    node.run(0.6)
    assert of(Connect, node.call(node.swim.link_closed, ID[1]))
    assert not node.call(node.swim.connect_result, ID[1], 1, addr(1), "refused")


@pytest.mark.parametrize(("first", "second"), [("open", "refused"), ("refused", "error")])
def test_connect_is_judged_without_the_result_of_the_one_before(first: str, second: str) -> None:
    node = Observer(1, 2)
    node.connect(1, first)
    node.run(1)
    node.connect(1, second)
    assert node.suspects(1) == (second == "refused")


@pytest.mark.parametrize(("has_result", "spacing_s"), [(True, 0.5), (False, 5)])
def test_connects_after_repeated_hints_are_spaced(has_result: bool, spacing_s: float) -> None:
    node = Observer(1)
    assert of(Connect, node.call(node.swim.datagram_refused, addr(1)))
    if has_result:
        node.call(node.swim.connect_result, ID[1], 1, addr(1), "open")
    node.run(spacing_s - 0.05)
    assert not node.call(node.swim.link_closed, ID[1])
    node.run(0.1)
    assert of(Connect, node.call(node.swim.link_closed, ID[1]))


def test_exited_verdict_gives_a_distant_member_two_round_trips_despite_an_old_icmp_error() -> None:
    node = Observer(1)
    node.call(node.swim.datagram_refused, addr(1))
    node.run(1)
    node.silent = {1}
    node.member(1).rtt_s = 0.3
    node.connect(1, "refused")
    node.run(0.55)
    assert node.member(1).state is State.ALIVE
    node.run(0.1)
    assert node.member(1).state is State.DEAD


def test_single_refusal_decides_when_the_other_witness_leaves() -> None:
    node = Observer(1, 2)
    node.silent = {1}
    node.connect(1, "refused")
    node.run(0.3)
    assert node.member(1).state is State.ALIVE
    node.tell(2, update(2, version=2, state=State.LEAVING))
    assert node.member(1).evidence is Evidence.EXITED


@pytest.mark.parametrize(("refused", "slowness"), [(False, 3), (True, 1)])
def test_ended_suspicions_count_as_overload_unless_the_processes_restarted(
    refused: bool, slowness: int
) -> None:
    node = Observer(1, 2, 3, 4, 5)
    for i in (1, 2, 3):
        node.tell(5, accusation(i + 1, target=i, refused=refused), update(i, incarnation=2))
    assert node.swim.slowness == slowness


def test_refutation_right_after_another_follows_later_above_the_highest_claim() -> None:
    node = Observer(1)
    node.call(node.swim.set_idle, True)
    node.run(1)
    node.tell(1, wire.DeadNotice(ID[0], 1))
    assert not of(PersistIncarnation, node.tell(1, wire.DeadNotice(ID[0], 7), wire.DeadNotice(ID[0], 2)))
    assert of(PersistIncarnation, node.run(0.25)) == [PersistIncarnation(8)]
    assert (node.swim.local.record.incarnation, node.swim.local.record.version) == (8, 0)
    assert node.swim.awareness == 1


@pytest.mark.parametrize("claim", [wire.DeadNotice(ID[0], 1), accusation(1, target=0)])
def test_claim_about_an_earlier_incarnation_is_answered_with_the_current_record(
    claim: wire.AnyMessage,
) -> None:
    node = Observer(1, incarnation=2)
    assert sent(node.tell(1, claim)) == [(addr(1), update(0, incarnation=2))]


@pytest.mark.parametrize(
    ("message", "incarnation"),
    [
        (wire.DeadNotice(ID[2], 1), 1),
        (update(0, version=0), 1),
        (update(0, incarnation=2**62), 1),
        (update(0, name="twin"), 2),
    ],
    ids=["notice for another", "older record", "highest incarnation", "second process"],
)
def test_own_incarnation_rises_only_for_a_current_claim_about_this_node(
    message: wire.AnyMessage, incarnation: int
) -> None:
    node = Observer(1)
    node.tell(1, message)
    assert node.swim.local.record.incarnation == incarnation


def test_suspect_in_a_calm_pool_counts_as_seen_one_calm_interval_before() -> None:
    node = Observer(1, 2)
    node.call(node.swim.set_idle, True)
    node.member(1).last_seen -= 500
    node.tell(2, accusation(2))
    assert node.member(1).last_seen == node.now - 6.5
