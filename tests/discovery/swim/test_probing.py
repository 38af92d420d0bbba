"""Probes: what an ack proves, relays, the health score, and members that datagrams don't reach."""

from itertools import pairwise
from typing import Any

import pytest
from msgspec.structs import replace

from discovery import wire
from discovery.member import Vitals
from discovery.swim import (
    Changed,
    Evicted,
    PushPull,
    Send,
    SendOverLink,
)
from tests.discovery.swim.observer import ID, SECOND_ADDR, Observer, accusation, ack, messages
from tests.discovery.swim.test_core import START, addr, of, sent, update


def without_datagrams() -> Observer:
    """Returns a node whose last two probes of node 1 were answered only through node 2."""
    node = Observer(1, 2)
    node.tell(2, ack(1, node.probe(1)))
    assert not node.swim.udp_unreachable
    assert of(Changed, node.tell(2, ack(1, node.probe(1))))
    assert node.swim.udp_unreachable == {ID[1]: node.now}
    return node


@pytest.mark.parametrize(
    ("sender", "source", "incarnation", "proven"),
    [(1, addr(1), 1, addr(1)), (2, addr(1), 1, None), (1, SECOND_ADDR, 1, None), (1, addr(1), 2, None)],
    ids=["direct", "relayed", "other source", "other incarnation"],
)
def test_ack_proves_an_address_only_if_direct_and_current(
    sender: int, source: Any, incarnation: int, proven: Any
) -> None:
    node = Observer(2)
    node.tell(2, update(1))
    node.tell(sender, ack(1, node.probe(1), incarnation), source=source)
    assert node.member(1).addr == proven


def test_ack_of_a_removed_member_is_ignored() -> None:
    node = Observer(1, 2)
    nonce = node.probe(1)
    node.call(node.swim.expel, ID[1])
    assert not node.tell(2, ack(1, nonce))
    assert not messages(wire.Ping, node.run(2), addr(1))


def test_ack_that_waited_during_a_pause_does_not_stretch_timeouts() -> None:
    node = Observer(1, 2, 3, 4, 5)
    nonce = node.probe(1)
    node.now += 30
    node.tell(1, ack(1, nonce))
    assert node.swim.slowness == 1


@pytest.mark.parametrize(("others", "slow"), [(4, False), (5, True)])
def test_late_ack_stretches_timeouts_only_in_a_pool_of_some_size(others: int, slow: bool) -> None:
    node = Observer(*range(1, others + 1))
    node.silent = {1}
    nonce = node.probe(1)
    node.run(1.1)
    node.tell(1, ack(1, nonce))
    assert (node.swim.slowness > 1) == slow
    assert node.swim.slowness <= node.swim.config.awareness_max


def test_round_trip_moves_by_an_eighth_of_each_measurement() -> None:
    node = Observer(1)
    nonce = node.probe(1)
    node.run(0.16)
    node.tell(1, ack(1, nonce))
    assert node.member(1).rtt_s == pytest.approx(0.02)


def test_probe_without_an_answer_tries_all_addresses_and_the_source_of_the_last_ping() -> None:
    node, router = Observer(1), ("10.0.2.1", 40000)
    node.silent = {1}
    node.tell(1, update(1, version=2, addrs=[SECOND_ADDR, ("127.0.0.1", 7000), addr(1)]))
    node.tell(1, wire.Ping(4, ID[0], 1, 2), source=router)
    assert {where for where, _ in sent(node.call(node.swim.probe, ID[1]))} == {addr(1)}
    assert not node.call(node.swim.probe, ID[1])
    assert {where for where, _ in sent(node.run(0.25))} == {addr(1), SECOND_ADDR, router}


@pytest.mark.parametrize(("silent", "rises"), [({1}, False), ({1, 2, 3}, True)])
def test_health_score_rises_only_without_nacks_and_recovers_with_acks(silent: set[int], rises: bool) -> None:
    node = Observer(1, 2, 3)
    node.silent = silent
    scores = []
    for _ in range(50):
        node.run(0.1)
        scores.append(node.swim.awareness)
    assert any(scores) == rises
    node.silent = set()
    node.run(25)
    assert node.swim.awareness == 0


def test_probe_of_an_unhealthy_node_waits_longer() -> None:
    node = Observer(1)
    node.silent = {1}
    node.tell(1, wire.DeadNotice(ID[0], 1))
    node.probe(1)
    node.run(1.9)
    assert not node.suspects(1)
    node.run(0.2)
    assert node.suspects(1)


def test_probe_on_a_loop_that_is_always_late_still_fails() -> None:
    node = Observer(1)
    while not node.suspects(1):
        assert node.now < START + 15
        node.now = node.swim.deadline() + 0.2
        node.call(node.swim.wake)


@pytest.mark.parametrize(
    ("incarnation", "version", "extra"),
    [(1, 1, []), (1, 2, [wire.Want([ID[1]])]), (2, 0, [wire.Want([ID[1]])]), (0, 9, [update(1)])],
)
def test_ping_or_ack_with_another_version_starts_an_exchange_of_the_record(
    incarnation: int, version: int, extra: list[wire.AnyMessage]
) -> None:
    node = Observer(1)
    effects = node.tell(1, wire.Ping(4, ID[0], incarnation, version))
    assert [m for _, m in sent(effects)][1:] == extra
    effects = node.tell(1, replace(ack(1, node.probe(1), incarnation), version=version))
    assert [m for _, m in sent(effects)] == extra


def test_ping_and_ack_carry_the_senders_load_and_version() -> None:
    node = Observer(1, incarnation=3)
    node.call(node.swim.set_vitals, Vitals(cpu=5))
    (ping,) = messages(wire.Ping, node.call(node.swim.probe, ID[1]))
    (answer,) = messages(wire.Ack, node.tell(1, wire.Ping(4, ID[0], 1, 1, 0, Vitals(cpu=9))))
    for message in (ping, answer):
        assert (message.incarnation, message.version, message.vitals) == (3, 1, Vitals(cpu=5))
    node.tell(1, ack(1, ping.nonce))
    assert node.member(1).vitals == Vitals(cpu=9)


def test_dead_member_that_makes_contact_is_told_to_refute() -> None:
    node, notice = Observer(1, dead_shown_s=1), [wire.DeadNotice(ID[1], 1)]
    ping, hello = wire.Ping(4, ID[0], 1, 1), wire.Hello(4, update(1).record)
    node.run_until_dead(1)
    assert messages(wire.DeadNotice, node.tell(1, ping)) == notice
    assert messages(wire.DeadNotice, node.call(node.swim.link_responded, ID[1])) == notice
    assert messages(wire.DeadNotice, node.call(node.swim.link_opened, ID[1], addr(1))) == notice
    assert of(Evicted, node.run(1))
    assert [m for _, m in sent(node.tell(1, ping))] == notice
    assert messages(wire.DeadNotice, node.tell(1, hello)) == notice
    answer = node.swim.respond_to_ssh_hello(wire.join([wire.encode(hello)]), ID[1], addr(1), node.now)
    assert wire.decode(answer)[0] == [update(0), *notice]


def test_relay_for_an_unknown_target_is_a_nack_at_once() -> None:
    node = Observer(1)
    assert sent(node.tell(1, wire.PingRequest(8, ID[5]))) == [(addr(1), wire.Nack(8))]


@pytest.mark.parametrize(("late_s", "forwarded"), [(1, 1), (3, 0)])
def test_relay_forwards_only_the_targets_ack_once_and_for_a_limited_time(late_s: int, forwarded: int) -> None:
    node = Observer(1, 2)
    (ping,) = messages(wire.Ping, node.tell(2, wire.PingRequest(8, ID[1])))
    assert not ping.accepts_mac, "the origin couldn't check a MAC"
    assert not node.tell(2, ack(2, 8))
    assert messages(wire.Nack, node.run(late_s)) == [wire.Nack(8)]
    assert len(messages(wire.Ack, node.tell(1, ack(1, 8), ack(1, 8)), addr(2))) == forwarded


def test_member_without_datagrams_gets_probes_notes_and_loads_over_a_link() -> None:
    node = without_datagrams()
    for effects in (
        node.call(node.swim.probe, ID[1]),
        node.call(node.swim.send_note, [ID[1]], 1, "lease", b"claim"),
        node.call(node.swim.request_loads),
        node.tell(1, wire.Ping(4, ID[0], 1, 1, looks=True)),
    ):
        assert [(e.node, e.dial) for e in of(SendOverLink, effects)] == [(ID[1], True)]
        assert addr(1) in [e.addr for e in of(Send, effects)]


def test_member_without_datagrams_is_normal_after_a_direct_ack() -> None:
    node = without_datagrams()
    assert of(Changed, node.tell(1, ack(1, node.probe(1))))
    assert not node.swim.udp_unreachable
    assert not of(SendOverLink, node.run(3))


def test_member_without_datagrams_is_not_listed_after_its_death() -> None:
    node = without_datagrams()
    node.run_until_dead(1)
    assert not node.swim.udp_unreachable


@pytest.mark.parametrize(("port", "proven"), [(7000, True), (40000, False)])
def test_link_that_opens_answers_a_probe_and_proves_only_a_listening_port(port: int, proven: bool) -> None:
    node, source = Observer(1), (SECOND_ADDR[0], port)
    node.silent = {1}
    node.probe(1)
    node.call(node.swim.link_opened, ID[1], source)
    node.run(1.1)
    assert not node.suspects(1)
    assert node.swim.is_member_addr(source) == proven


def idle_node():
    """Returns an idle node with three members, and the numbers of those with the next lower and next higher id."""
    node = Observer(1, 2, 3)
    node.call(node.swim.set_idle, True)
    node.run(1.3)
    ring = sorted(range(4), key=ID.__getitem__)
    own = ring.index(0)
    return node, ring[own - 1], ring[(own + 1) % 4]


def pulse(node, view=None):
    return wire.Ping(0, ID[0], 1, 0, node.swim.view.hash if view is None else view, is_pulse=True)


def probed(effects):
    return [ping.target for ping in messages(wire.Ping, effects) if not ping.is_pulse]


def test_calm_node_probes_every_member_and_speeds_up_when_the_calm_ends() -> None:
    node, _, _ = idle_node()
    assert set(probed(node.run(301))) == {ID[1], ID[2], ID[3]}
    node.call(node.swim.set_idle, False)
    assert probed(node.run(1.01))


def test_calm_node_sends_pulses_to_its_predecessor():
    node, predecessor, _ = idle_node()
    pulses = [ping.target for ping in messages(wire.Ping, node.run(20)) if ping.is_pulse]
    assert pulses == [ID[predecessor]] * 4


def test_successor_is_probed_only_while_its_pulses_are_missing():
    node, _, successor = idle_node()
    for _ in range(8):
        assert not sent(node.tell(successor, pulse(node)))
        assert not probed(node.run(5))
    assert probed(node.run(0.6)) == [ID[successor]]
    assert probed(node.run(5.5)) == [ID[successor]]


def test_pulses_of_another_member_do_not_hide_a_hung_successor():
    node, predecessor, successor = idle_node()
    node.silent.add(successor)
    for _ in range(2):
        node.tell(predecessor, pulse(node))
        node.run(4)
    assert node.suspects(successor)


def test_pulse_is_no_proof_that_a_suspect_is_alive():
    node, predecessor, successor = idle_node()
    node.silent.add(successor)
    node.tell(predecessor, accusation(predecessor, target=successor))
    node.tell(successor, pulse(node))
    assert node.suspects(successor)


def test_pulse_with_another_view_starts_a_push_pull():
    node, _, successor = idle_node()
    assert of(PushPull, node.tell(successor, pulse(node, view=1)))


def test_quiet_node_rarely_starts_a_push_pull_and_resumes_when_it_has_news():
    node, _, _ = idle_node()
    node.call(node.swim.set_quiet, True)
    assert len(of(PushPull, node.run(300))) == 2
    node.call(node.swim.set_quiet, False)
    assert of(PushPull, node.run(34))


@pytest.mark.parametrize("check_every_s", [1.0, 5 / 3, 2.5])
def test_pulses_move_to_the_callers_wake_ups_and_keep_their_interval(check_every_s: float) -> None:
    node, _, _ = idle_node()
    sent_at = []
    for _ in range(round(60 / check_every_s)):
        node.call(node.swim.advance_pulse, 0.9 * check_every_s)
        if any(ping.is_pulse for ping in messages(wire.Ping, node.run(0))):
            sent_at.append(node.now)
        assert not any(ping.is_pulse for ping in messages(wire.Ping, node.run(check_every_s - 0.001)))
    assert {round(later - earlier, 1) for earlier, later in pairwise(sent_at)} == {5.0}


def test_overloaded_node_stretches_its_probes_threefold_at_most_and_gossips_less() -> None:
    node = Observer(1, 2, 3, 4, 5)
    for i in range(1, 6):
        node.tell(1, accusation(i % 5 + 1, target=i), update(i, incarnation=2, version=0))
    assert node.swim.slowness == 5
    node.run(3)
    assert len(messages(wire.Ping, node.run(9))) == 3
    node.call(node.swim.broadcast_note, 1, "a", b"")
    assert len(messages(wire.Note, node.run(0))) == 3
    assert not messages(wire.Note, node.run(0.2))
