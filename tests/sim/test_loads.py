"""Loads that change all the time: a pool doesn't gossip itself warm, and who looks sees them as they are."""

import pytest

from discovery.lifecycle import Evidence, State
from discovery.swim.load_reports import FRESH_S
from tests.sim.net import Net
from tests.sim.test_datagrams_lost import CUTS


def busy(n: int, seed: int = 1) -> Net:
    """A pool whose members measure another load whenever they look."""
    net = Net(seed)
    net.grow(n)
    assert net.run_until(net.all_see_all, 5.0)
    net.change_loads()
    net.run(20)
    return net


def sent_by_each(net: Net, seconds: float = 30.0) -> tuple[float, float]:
    """Datagrams and bytes a second that a node sends, push/pull included."""
    packets, size = net.packets.total(), net.bytes.total()
    net.run(seconds)
    each = seconds * len(net.running())
    return (net.packets.total() - packets) / each, (net.bytes.total() - size) / each


@pytest.mark.slow
def test_loads_that_change_all_the_time_cost_a_pool_the_same_at_any_size() -> None:
    few, many = sent_by_each(busy(10)), sent_by_each(busy(60))
    assert many[0] < 1.1 * few[0] < 2.3, "a probe and an answer"
    assert many[1] < 1.5 * few[1] + 60 * 2


@pytest.mark.parametrize("size", [20, 100])
@pytest.mark.slow_variants
def test_node_of_a_pool_at_rest_checks_hardly_any_signature_and_hears_of_a_death_at_once(size: int) -> None:
    net = Net(size)
    net.stage(size)
    assert net.all_see_all()
    net.change_loads()
    net.run(5)
    checked = net.keys.checked
    net.run(10)
    assert (net.keys.checked - checked) / 10 / size < 0.1
    net.kill(net.nodes[3])
    assert net.run_until(lambda: net.all_hold(net.nodes[3], State.DEAD, Evidence.EXITED), 0.5)
    assert len(net.deaths()) == size - 1


@pytest.mark.slow
@pytest.mark.parametrize("where", ["nowhere", *CUTS])
def test_viewer_sees_recent_load_of_all_members(where: str) -> None:
    net = busy(20)
    if where != "nowhere":
        net.deaf = CUTS[where]
        net.run(60)
    viewer = net.nodes[1]
    for _ in range(12):
        net.call(viewer, "request_loads")
        net.run(1)
    now = viewer.clock(net.now)
    ages = [now - (member.vitals_at or 0.0) for member in viewer.swim.members.values()]
    assert max(ages) <= FRESH_S + 2
    assert len(viewer.swim.load_history) == 20


@pytest.mark.slow
def test_one_viewer_costs_other_members_little() -> None:
    net = busy(40)
    idle, _ = sent_by_each(net, 20)
    before = net.packets.copy()
    for _ in range(20):
        net.call(net.nodes[0], "request_loads")
        net.run(1)
    others = [(net.packets[node.index] - before[node.index]) / 20 for node in net.nodes[1:]]
    assert max(others) <= idle + 1.0 and sum(others) / len(others) <= idle + 2 / FRESH_S
