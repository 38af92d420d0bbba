"""Who is told how loaded a member is: whoever looks, and nobody else."""

import pytest

from discovery import wire
from discovery.member import Vitals
from discovery.swim import Swim
from discovery.swim.load_reports import FRESH_S, REQUEST_FOR_S, REQUESTS_BURST, REQUESTS_PER_S
from tests.discovery.swim.observer import ID, Observer, accusation, messages
from tests.discovery.swim.test_core import IDS, START, addr, engine, run, sent, tell, update, with_members


def asked(swim: Swim) -> list[tuple[str, int]]:
    """Whom it asks for their load."""
    return [where for where, m in sent(swim.drain()) if isinstance(m, wire.Ping) and m.looks]


def test_load_that_changes_is_told_to_nobody_who_does_not_look() -> None:
    swim = with_members(1, 2, 3)
    run(swim, START + 5)
    swim.drain()
    for cpu in (0, 999, 0, 999):
        swim.set_vitals(Vitals(cpu=cpu), START + 5)
        assert not sent(swim.drain())


def test_who_looks_is_answered_with_the_load_as_it_is_and_was_of_late() -> None:
    a, b = with_members(1), engine(1)
    tell(b, 0, update(0))
    for at, cpu in ((0.0, 100), (5.0, None), (6.0, 250), (10.0, 995)):
        b.set_vitals(Vitals(cpu=cpu, failures=2), START + at)
    a.request_loads(START + 11)
    (question,) = [m for _, m in sent(a.drain()) if isinstance(m, wire.Ping) and m.looks]
    assert a.pending_loads == {IDS[1].id}
    (answer,) = [m for _, m in sent(tell(b, 0, question, now=START + 11)) if isinstance(m, wire.Load)]
    tell(a, 1, answer, now=START + 11.01)
    assert a.members[IDS[1].id].vitals == Vitals(cpu=995, failures=2)
    assert a.members[IDS[1].id].vitals_at == START + 11.01
    assert list(a.load_history[IDS[1].id]) == [20, 50, 199] and not a.pending_loads


def test_processor_that_cannot_be_measured_is_unknown_in_the_past_too() -> None:
    swim = engine(0)
    swim.set_vitals(Vitals(mem=1), START)
    assert list(swim.load_history[IDS[0].id]) == [wire.PAST_UNKNOWN]


def test_members_are_asked_while_somebody_looks_and_not_for_figures_that_are_young() -> None:
    swim = with_members(1, 2)
    swim.request_loads(START)
    assert sorted(asked(swim)) == [addr(1), addr(2)]
    tell(swim, 1, wire.Load(IDS[1].id, 1, 1, Vitals(cpu=1)), now=START + 0.1)
    swim.request_loads(START + 1)
    assert not asked(swim)
    for at in range(2, 7):
        swim.request_loads(START + at)
    run(swim, START + FRESH_S + 1.1)
    swim.request_loads(START + FRESH_S + REQUEST_FOR_S)
    run(swim, START + 60)
    swim.set_vitals(Vitals(), START + 60)
    assert not asked(swim), "nobody has looked for a while"


def test_members_that_have_not_answered_since_a_moment_are_asked_at_once() -> None:
    swim = with_members(1, 2)
    swim.request_loads(START)
    asked(swim)
    tell(swim, 1, wire.Load(IDS[1].id, 1, 1, Vitals(cpu=1), b"\x01"), now=START + 1)
    tell(swim, 2, wire.Load(IDS[2].id, 1, 1, Vitals(cpu=1), b"\x01"), now=START + 2)
    swim.request_loads(START + 2.5, newer_than=START + 1.5)
    assert asked(swim) == [addr(1)]
    swim.request_loads(START + 2.7, newer_than=START + 1.5)
    assert not asked(swim)


def test_load_requests_per_second_are_limited() -> None:
    swim = with_members(1)
    now, count = START, 0
    for second in range(20):
        for _ in range(200):
            now = START + second
            swim.view.members[IDS[1].id].vitals_at = None
            swim._load_reports._requested_at.clear()
            swim._set_time(now)
            swim._load_reports.request([IDS[1].id])
        count += len(asked(swim))
    assert count <= REQUESTS_BURST + 20 * REQUESTS_PER_S


def test_load_requests_repeat_for_old_figures_and_end_when_nobody_looks() -> None:
    node = Observer(1)
    effects = []
    for _ in range(4):
        effects += node.call(node.swim.request_loads)
        effects += node.run(2)
    assert sum(ping.looks for ping in messages(wire.Ping, effects)) == 2
    assert not any(ping.looks for ping in messages(wire.Ping, node.run(10)))
    assert not node.swim.pending_loads


def test_load_known_only_from_a_probe_is_requested_for_its_history() -> None:
    swim = with_members(1)
    tell(swim, 1, wire.Ping(4, ID[0], 1, 1, 0, Vitals(cpu=1)))
    swim.request_loads(START)
    assert asked(swim) == [addr(1)]


def test_load_of_a_suspected_or_removed_member_is_not_awaited() -> None:
    swim = with_members(1, 2, 3)
    tell(swim, 2, accusation(2), wire.Load(ID[3], 1, 1, Vitals(), b"\x01"))
    swim.request_loads(START, newer_than=START)
    swim.expel(ID[3], START)
    assert swim.pending_loads == {ID[2]}
    assert not swim.load_history


def test_load_answers_replace_each_other_also_after_a_restart() -> None:
    swim = with_members(1)
    for incarnation in (1, 2):
        other = engine(1, incarnation=incarnation)
        tell(other, 0, update(0))
        tell(swim, 1, update(1, incarnation=incarnation))
        for cpu in (10, 20):
            other.set_vitals(Vitals(cpu=cpu), START)
            (answer,) = messages(wire.Load, tell(other, 0, wire.Ping(4, ID[1], 1, 1, looks=True)))
            tell(swim, 1, answer)
            assert swim.members[ID[1]].vitals == Vitals(cpu=cpu)


def test_load_requests_beyond_the_burst_follow_in_later_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.swim.load_reports.REQUESTS_BURST", 1)
    node = Observer(1, 2, 3)
    first = messages(wire.Ping, node.call(node.swim.request_loads))
    later = [ping for ping in messages(wire.Ping, node.run(3)) if ping.looks]
    assert len(first) == 1
    assert {ping.target for ping in first + later} == set(ID[1:4])
