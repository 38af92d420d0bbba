"""Firewalls that let only TCP through, or only UDP: nobody dies of them, and who is concerned is known."""

from collections.abc import Callable

import pytest

from discovery.lifecycle import Evidence, State
from discovery.swim import SwimConfig
from discovery.swim.join import Joiner
from discovery.swim.swim_config import suspicion_timeout_s
from tests.sim.net import Net, SimNode

Cut = Callable[[SimNode, SimNode], bool]
CUTS: dict[str, Cut] = {
    "everywhere": lambda a, b: True,
    "into one host": lambda a, b: b.index == 1,
    "out of one host": lambda a, b: a.index == 1,
    "between two": lambda a, b: {a.index, b.index} == {1, 2},
    "one way between two": lambda a, b: (a.index, b.index) == (1, 2),
}


def grown(n: int, seed: int = 1) -> Net:
    net = Net(seed)
    net.grow(n)
    assert net.run_until(net.all_see_all, 5.0)
    net.run(5)
    return net


@pytest.mark.slow
def test_known_member_gets_no_hello_over_ssh(monkeypatch: pytest.MonkeyPatch) -> None:
    knocked = []
    monkeypatch.setattr(Joiner, "send_ssh_hello", lambda greeter, addr: knocked.append(addr))
    net = grown(6)
    for node in net.nodes:
        node.swim.join([other.addr for other in net.nodes if other is not node], node.clock(net.now))
    net.run(300)
    assert not knocked
    nobody = ("10.9.9.9", 1)
    net.nodes[0].swim.join([nobody], net.nodes[0].clock(net.now))
    net.run(300)
    assert set(knocked) == {nobody}


@pytest.mark.parametrize("n", [2, 5])
@pytest.mark.parametrize("where", CUTS)
def test_no_member_dies_when_only_datagrams_are_lost(where: str, n: int) -> None:
    if n == 2 and "two" in where:
        pytest.skip("there is no such pair")
    net = grown(n)
    net.deaf = CUTS[where]
    net.run(90)
    assert not net.deaths()
    assert net.all_see_all()


@pytest.mark.parametrize("where", CUTS)
def test_datagrams_lost_are_known_for_exactly_the_pairs_concerned(where: str) -> None:
    net = grown(6)
    cut = net.deaf = CUTS[where]
    net.run(60)
    for a in net.nodes:
        others = {b.id for b in net.nodes if b is not a and (cut(a, b) or cut(b, a))}
        assert set(a.swim.udp_unreachable) == others
    net.deaf = lambda a, b: False
    assert net.run_until(lambda: not any(a.swim.udp_unreachable for a in net.nodes), 20.0)


def test_few_lost_datagrams_do_not_count_as_blocked_udp() -> None:
    net = grown(10)
    net.loss = 0.1
    net.run(100)
    assert not any(a.swim.udp_unreachable for a in net.nodes)


@pytest.mark.parametrize("n", [2, 4, 30])
@pytest.mark.slow_variants
def test_a_host_that_goes_down_is_silent_to_all_no_later_than_without_the_question(n: int) -> None:
    net = grown(n)
    victim = net.nodes[1]
    net.crash_host(victim)
    config = SwimConfig.lan()
    most = suspicion_timeout_s(n, config.confirmations, config) + n * config.probe_interval_s + 4.0
    assert net.run_until(lambda: net.all_hold(victim, State.DEAD, Evidence.SILENT), most)


def test_a_host_down_among_those_without_datagrams_is_found_out() -> None:
    net = grown(5)
    net.deaf = CUTS["everywhere"]
    net.run(30)
    net.crash_host(net.nodes[3])
    assert net.run_until(lambda: net.all_hold(net.nodes[3], State.DEAD, Evidence.SILENT), 40.0)


def test_news_reaches_a_host_without_datagrams_over_its_links() -> None:
    net = grown(5)
    net.deaf = CUTS["into one host"]
    net.run(30)
    net.call(net.nodes[3], "update_self", cordoned=True)
    seen = net.nodes[1].swim.members[net.nodes[3].id]
    assert net.run_until(lambda: seen.record.cordoned, 1.0)


@pytest.mark.slow
def test_one_host_without_datagrams_in_a_large_pool_is_not_asked_by_everybody_at_once() -> None:
    net = grown(50)
    net.deaf = CUTS["into one host"]
    before = net.dialled[1]
    net.run(20)
    assert not net.deaths()
    assert net.dialled[1] - before < 20 * 4


@pytest.mark.parametrize("where", CUTS)
@pytest.mark.parametrize("how", ["killed", "left"])
def test_a_host_started_again_without_datagrams_finds_its_mesh(how: str, where: str) -> None:
    net = grown(5)
    net.deaf = CUTS[where]
    again = net.nodes[1]
    if how == "killed":
        net.kill(again)
    else:
        net.leave(again)
    net.run(100)
    net.start(again, (0, 2))
    assert net.run_until(lambda: again.swim.synced and len(again.swim.members) == 4, 3.0)
    assert net.run_until(net.all_see_all, 30.0)


def test_a_split_among_hosts_without_datagrams_heals() -> None:
    net = grown(6)
    net.deaf = CUTS["everywhere"]
    net.split((0, 1, 2))
    net.run(150)
    assert len(net.nodes[0].swim.members) == 2
    net.heal()
    assert net.run_until(net.all_see_all, 60.0)


@pytest.mark.parametrize("n", [2, 5])
def test_host_whose_firewall_refuses_tcp_alone_is_not_taken_for_a_process_that_is_gone(n: int) -> None:
    net = grown(n)
    victim = net.nodes[1]
    net.closed.add(victim.index)
    for node in net.nodes:
        if node is not victim:
            net.call(node, "link_closed", victim.id)
    net.run(60)
    assert not net.deaths()


@pytest.mark.parametrize("icmp", [True, False])
def test_process_that_is_gone_is_known_to_have_exited_at_once_or_after_one_more_datagram(icmp: bool) -> None:
    net = grown(5)
    net.icmp = icmp
    net.kill(net.nodes[1])
    within_s = 0.05 if icmp else 0.3
    assert net.run_until(lambda: net.all_hold(net.nodes[1], State.DEAD, Evidence.EXITED), within_s)
