"""A host so busy that every answer takes long: nobody is accused of it, and nobody makes it worse."""

import pytest

from discovery.lifecycle import Evidence, State
from discovery.swim.swim_config import suspicion_timeout_s
from tests.sim.net import Net

STARVED = (0.15, 0.6)
"""Seconds that each datagram takes there."""


def starved(n: int = 30) -> Net:
    net = Net(7, one_host=True)
    net.grow(n)
    assert net.run_until(net.all_see_all, 5.0)
    net.run(60)
    net.delay = STARVED
    net.run(60)
    return net


@pytest.mark.slow
def test_starved_pool_accuses_no_member_and_sends_less_than_healthy_one() -> None:
    net = starved()
    before = sum(net.packets.values())
    net.run(120)
    printed = (sum(net.packets.values()) - before) / 120 / len(net.nodes)
    assert not net.deaths() and net.all_see_all()
    assert not any(node.swim.counters["refuted"] for node in net.nodes)
    assert printed < 1.0, "a ping and an answer a second, when it is well"


@pytest.mark.slow
def test_round_trips_of_a_starved_host_are_no_figures_of_its_members() -> None:
    net = starved()
    late = [m for node in net.nodes for m in node.swim.members.values()]
    assert all(m.rtt_s < 0.2 for m in late if not m.is_rtt_provisional), "but for the first late answers"
    net.nodes[0].swim.join([net.add(seeds=(0,)).addr], net.nodes[0].clock(net.now))
    net.run(300)
    newcomer = net.nodes[-1].id
    assert all(node.swim.members[newcomer].is_rtt_provisional for node in net.nodes[:-1])
    net.delay = (0.0002, 0.001)
    net.run(200)
    assert all(
        m.rtt_s < 0.2 and not m.is_rtt_provisional for node in net.nodes for m in node.swim.members.values()
    )


@pytest.mark.slow
def test_death_is_noticed_as_ever_once_the_host_is_well_again() -> None:
    net = starved()
    net.delay = (0.0002, 0.001)
    net.run(60)
    net.crash_host(net.nodes[3])
    bound_s = suspicion_timeout_s(len(net.nodes), 0, net.config) + 3 * net.config.probe_interval_s
    assert net.run_until(lambda: net.all_hold(net.nodes[3], State.DEAD, Evidence.SILENT), bound_s)


@pytest.mark.slow
def test_burst_of_news_is_passed_on_slowly_by_a_starved_pool_and_still_reaches_all() -> None:
    net = starved()
    before = sum(net.packets.values())
    for version in range(20):
        for node in net.nodes[:5]:
            net.call(node, "update_self", reason=f"news {version}")
        net.run(0.5)
    assert (sum(net.packets.values()) - before) / 10 / len(net.nodes) < 10, "datagrams a second"
    net.run(30)
    first = {node.id for node in net.nodes[:5]}
    assert {m.record.reason for n in net.nodes for m in n.swim.members.values() if m.id in first} == {
        "news 19"
    }
