"""A calm pool in virtual time: few probes, and a lease without renewals."""

import pytest

from discovery.lifecycle import Evidence, State
from discovery.swim.swim_config import SwimConfig, suspicion_min_s
from tests.sim.leases import LeaseNet
from tests.sim.net import Net
from tests.sim.test_lease import changes_since, settled, taken_over, the_holder

LAN = SwimConfig.lan()


def calm(n: int, seed: int) -> Net:
    net = Net(seed)
    net.stage(n)
    net.run(20)
    for node in net.nodes:
        net.call(node, "set_idle", True)
    net.run(30 + 12 * net.rng.random())
    return net


def datagrams(net: Net, seconds: float) -> int:
    sent = []
    net.tap = lambda node, addr, body: sent.append(addr)
    net.run(seconds)
    return len(sent)


def test_calm_pool_sends_a_third_and_as_much_as_before_when_the_calm_ends() -> None:
    net = calm(5, 1)
    few = datagrams(net, 120)
    for node in net.nodes:
        net.call(node, "set_idle", False)
    assert 3 * few < datagrams(net, 120)
    assert not net.deaths()


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("n", [2, 3, 5, 25])
def test_agent_that_hangs_is_dead_within_fifteen_seconds(n: int, seed: int) -> None:
    net = calm(n, seed)
    victim = net.nodes[seed % n]
    net.pause(victim)
    assert net.run_until(lambda: net.all_hold(victim, State.DEAD, Evidence.SILENT), 15)


@pytest.mark.parametrize("seed", range(12))
def test_probe_on_request_finds_a_lost_host_as_fast_as_ever(seed: int) -> None:
    net = calm(5, seed)
    victim, *others = net.nodes
    net.crash_host(victim)
    for node in others[:3]:
        net.call(node, "probe", victim.id)
    assert net.run_until(lambda: net.all_hold(victim, State.DEAD), suspicion_min_s(5, LAN) + 1.5)


@pytest.mark.parametrize("seed", range(4))
def test_two_seconds_of_lost_packets_make_nobody_dead(seed: int) -> None:
    net = calm(5, seed)
    for _ in range(40):
        net.split([0])
        net.run(2)
        net.heal()
        net.run(net.rng.uniform(3, 20))
    assert not net.deaths()


def resting(seed: int, *kinds: str) -> LeaseNet:
    net = settled(seed, *(kinds or ["compute"] * 4), run_s=30)
    allow_rest(net, True)
    net.run(10)
    return net


def allow_rest(net: LeaseNet, may_rest: bool) -> None:
    for node in net.running():
        net.lease(node).allow_idle(may_rest, node.clock(net.now))
        net.after(node)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_resting_lease_is_not_renewed_and_publishes_at_once_when_it_is_woken(seed: int) -> None:
    net = resting(seed)
    holder, since = the_holder(net), net.now
    renewal, published = net.lease(holder).renewal, net.side(holder).published
    net.run(3600)
    assert net.one_holder() and changes_since(net, since) == [], net.report()
    assert net.lease(holder).renewal == renewal and published[-1] < since
    allow_rest(net, False)
    net.run(0.1)
    assert published[-1] > since
    net.run(60)
    assert the_holder(net) is holder and changes_since(net, since) == [], net.report()
    ends = [net.lease(node).expires_in_s(node.clock(net.now)) for node in net.running()]
    assert 0 < max(filter(None, ends)) <= net.lease(holder).config.ttl_s


@pytest.mark.parametrize("seed", range(3))
def test_resting_holder_that_loses_its_power_is_replaced(seed: int) -> None:
    net = resting(seed)
    old = the_holder(net)
    net.crash_host(old)
    taken_over(net, old, 12)


def test_gateway_never_rests_and_takes_over_from_a_resting_host() -> None:
    net = resting(1)
    gateway = net.add(kind="gateway", seeds=(0,))
    assert net.run_until(lambda: net.one_holder() and the_holder(net) is gateway, 20), net.report()
    allow_rest(net, True)
    net.run(60)
    assert net.side(gateway).published[-1] > net.now - 3
