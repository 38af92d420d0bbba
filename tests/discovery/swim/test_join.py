"""Joining: who gets a hello, which answers count, and when a node knows its mesh."""

from typing import Any

import pytest

from discovery import wire
from discovery.lifecycle import State
from discovery.swim import (
    PushPull,
    Sentinels,
    SshHello,
    Synced,
)
from tests.discovery.swim.observer import ID, SECOND_ADDR, Observer, messages
from tests.discovery.swim.test_core import IDS, addr, of, record, sent, update


def hello_ack(nonce: int, *, signer: int = 1, members: int = 0) -> wire.HelloAck:
    sig = IDS[signer].sign(wire.hello_statement("alpha", nonce, ID[0], ID[1]))
    return wire.HelloAck(nonce, update(1).record, sig, members)


def joining(seed: tuple[str, int] = addr(1), **config: Any) -> tuple[Observer, int]:
    """Returns a node that has sent its first hello, and the nonce of that."""
    node = Observer(**config)
    node.call(node.swim.join, [seed])
    effects = node.run(0)
    assert not of(SshHello, effects)
    return node, messages(wire.Hello, effects)[0].nonce


@pytest.mark.parametrize(("sender", "signer"), [(1, 2), (2, 1)])
def test_hello_answer_signed_or_sent_by_another_node_is_refused(sender: int, signer: int) -> None:
    node, nonce = joining()
    node.tell(sender, hello_ack(nonce, signer=signer))
    assert not node.swim.members
    assert node.swim.counters == {"forged_ack": 1}


def test_hello_answer_counts_once_and_proves_only_the_greeted_address() -> None:
    node, nonce = joining()
    node.tell(1, hello_ack(nonce), source=SECOND_ADDR)
    node.tell(1, hello_ack(nonce))
    assert node.member(1).addr is None


def test_hello_answer_of_a_dead_member_gets_a_notice() -> None:
    node = Observer(1)
    node.run_until_dead(1)
    (hello,) = messages(wire.Hello, node.call(node.swim.send_hello, ID[1]))
    assert sent(node.tell(1, hello_ack(hello.nonce))) == [(addr(1), wire.DeadNotice(ID[1], 1))]


def test_hello_with_the_record_of_another_node_is_refused() -> None:
    node = Observer(1)
    assert not sent(node.tell(1, wire.Hello(4, update(2).record)))
    assert ID[2] not in node.swim.members


def test_hellos_beyond_the_rate_are_not_answered() -> None:
    node, hello = Observer(1), wire.Hello(4, update(1).record)
    for _ in range(300):
        node.tell(1, hello)
    assert not sent(node.tell(1, hello))
    node.run(0.1)
    assert messages(wire.HelloAck, node.tell(1, hello))


def test_node_without_seeds_is_synced_by_the_first_hello() -> None:
    node = Observer()
    effects = node.tell(1, wire.Hello(4, update(1).record))
    assert PushPull(ID[1]) in effects and Synced() in effects


@pytest.mark.parametrize("members_arrive", [True, False])
def test_joining_node_is_synced_by_the_announced_members_or_after_two_seconds(members_arrive: bool) -> None:
    node, nonce = joining()
    effects = node.tell(1, hello_ack(nonce, members=1)) + node.run(1.9)
    assert not node.swim.synced and not of(Sentinels, effects)
    effects = node.tell(1, update(2)) if members_arrive else node.run(0.2)
    assert of(Synced, effects) and of(Sentinels, effects)


def test_seed_that_answered_is_greeted_again_only_when_the_last_member_is_gone() -> None:
    node, nonce = joining(SECOND_ADDR)
    node.tell(1, hello_ack(nonce))
    assert not messages(wire.Hello, node.run(5))
    node.tell(1, update(1, version=2, state=State.LEAVING))
    assert messages(wire.Hello, node.run(1.1), SECOND_ADDR)


def test_seed_without_an_answer_gets_hellos_over_ssh_and_is_redialled_later() -> None:
    node, nonce = joining(join_retry_max_s=2, redial_interval_s=20)
    node.tell(1, hello_ack(nonce))
    node.call(node.swim.join, [addr(2)])
    assert [hello.addr for hello in of(SshHello, node.run(2))] == [addr(2)]
    assert not messages(wire.Hello, node.run(6))
    effects = node.run(22)
    assert messages(wire.Hello, effects, addr(2)) and of(SshHello, effects)


def test_seed_added_after_a_long_search_is_retried_soon() -> None:
    node, _ = joining()
    node.run(100)
    node.call(node.swim.join, [addr(2)])
    assert len(messages(wire.Hello, node.run(1.3), addr(2))) == 2


def test_redial_greets_dead_members_and_not_those_that_left() -> None:
    node = Observer(1, 2, redial_interval_s=1)
    node.tell(2, update(2, version=2, state=State.LEAVING))
    node.run_until_dead(1)
    effects = node.run(10)
    assert (
        {where for where, _ in sent(effects)} == {hello.addr for hello in of(SshHello, effects)} == {addr(1)}
    )


@pytest.mark.parametrize("over_ssh", [True, False])
def test_greeting_of_another_host_skips_its_loopback_address(over_ssh: bool) -> None:
    node = Observer()
    missing = record(1, addrs=[("127.0.0.1", 7000), addr(1), SECOND_ADDR])
    effects = node.call(node.swim.greet, missing, over_ssh=over_ssh)
    assert [where for where, _ in sent(effects)] == [addr(1), SECOND_ADDR]
    assert [hello.addr for hello in of(SshHello, effects)] == [addr(1)] * over_ssh


def test_hello_answer_over_ssh_proves_the_address_and_starts_a_push_pull() -> None:
    node = Observer()
    body = wire.join([wire.encode(update(1))])
    assert PushPull(ID[1]) in node.call(node.swim.merge_ssh_hello_response, body, ID[1], addr(1))
    assert node.member(1).addr == addr(1)


def test_lone_node_that_keeps_joining_also_tries_ssh() -> None:
    node, _ = joining()
    effects = []
    for _ in range(30):
        effects += node.call(node.swim.join, [addr(1)])
        effects += node.run(0.5)
    assert [hello.addr for hello in of(SshHello, effects)] == [addr(1)] * 2
