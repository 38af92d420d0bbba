"""Agents that share processors: after a burst of work or a freeze the mesh becomes idle again, and nobody is declared
dead for being busy."""

from collections.abc import Callable

import pytest

from discovery import wire
from discovery.lifecycle import Evidence, State
from discovery.swim import PushPull
from discovery.swim.false_suspicions import WINDOW_S
from tests.sim.net import Net
from tests.sim.shared_cores import SharedCores

Fault = Callable[[SharedCores], None]
"""Causes an overload, and returns when its cause has ended."""


def burst(seconds: float) -> Fault:
    """Each agent gets work that takes up to this much processor time in one piece."""

    def fault(net: SharedCores) -> None:
        for node in net.nodes:
            net.at(net.now + 3 * net.rng.random(), net.compute, node, net.rng.uniform(0, seconds))
        net.run(3 + len(net.nodes) * seconds / 2 / net.cores)

    return fault


def freeze(count: int, seconds: float) -> Callable[[Net], None]:
    def fault(net: Net) -> None:
        for node in net.nodes[:count]:
            net.pause(node)
        net.run(seconds)
        for node in net.nodes[:count]:
            net.resume(node)

    return fault


def squeeze(net: SharedCores) -> None:
    """Other programs take 90 % of the processors for a minute."""
    net.cores /= 10
    net.run(60)
    net.cores *= 10


def assert_idle_within_a_minute(net: SharedCores, fault: Fault) -> None:
    net.run(5)
    idle_load = net.load(5)
    fault(net)
    net.run(50)
    assert net.load(10) < 1.2 * idle_load


def assert_recovery(net: SharedCores, fault: Fault) -> None:
    assert_idle_within_a_minute(net, fault)
    assert not net.deaths()
    assert not any(node.swim.udp_unreachable for node in net.nodes)


@pytest.mark.slow
def test_small_mesh_on_a_slow_processor_recovers_from_a_freeze() -> None:
    assert_recovery(SharedCores(0, size=30, cores=0.2), freeze(8, 5))


@pytest.mark.slow
def test_small_mesh_on_a_slow_processor_recovers_from_a_burst() -> None:
    assert_recovery(SharedCores(0, size=40, cores=0.35), burst(0.3))


FAULTS: dict[str, Fault] = {
    "burst": burst(0.3),
    "freeze of 10": freeze(10, 6),
    "freeze of 30": freeze(30, 6),
    "squeeze": squeeze,
}


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("fault", FAULTS)
def test_mesh_of_100_on_two_cores_is_idle_within_a_minute(fault: str, seed: int) -> None:
    assert_recovery(SharedCores(seed, size=100, cores=2), FAULTS[fault])


@pytest.mark.soak
def test_mesh_of_100_is_idle_and_complete_within_a_minute_after_a_long_burst() -> None:
    """Agents are blocked for much longer than the suspicion timeout, so some may count as dead meanwhile."""
    net = SharedCores(0, size=100, cores=2)
    assert_idle_within_a_minute(net, burst(1.0))
    assert net.all_see_all()


@pytest.mark.slow
def test_host_that_goes_down_during_an_overload_is_found_when_the_overload_ends() -> None:
    net = SharedCores(0, size=20, cores=0.15)
    net.run(5)
    freeze(4, 3.5)(net)
    victim = net.nodes[-1]
    net.crash_host(victim)
    assert net.run_until(lambda: net.all_hold(victim, State.DEAD, Evidence.SILENT), 60, every_s=1)
    assert {report.node for _, report in net.deaths()} == {victim.id}


def staged(size: int) -> Net:
    net = Net(0)
    net.stage(size)
    net.run(1)
    return net


def test_silent_member_of_a_large_mesh_gets_logins_from_few_members() -> None:
    net = staged(30)
    victim = net.nodes[0]
    net.crash_host(victim)
    assert net.run_until(lambda: net.all_hold(victim, State.DEAD, Evidence.SILENT), 15, every_s=0.5)
    assert 3 <= net.dialled[victim.index] < 20


def test_member_that_leaves_a_suspect_to_others_keeps_its_health_score() -> None:
    """A worse score would delay its verdict."""
    net = staged(30)
    victim = net.nodes[0]
    net.crash_host(victim)
    net.call(net.nodes[1], "probe", victim.id)
    net.run(2)
    node = next(node for node in net.nodes if node.swim._detector.is_left_to_others(victim.id))
    node.swim._prober.forget(victim.id)
    node.swim._prober.start_probe(victim.id, node.swim.members[victim.id], routine=True)
    net.after(node)
    assert not net.run_until(lambda: node.swim.awareness > 0, 1.5)


def test_refutation_keeps_proven_addresses_and_a_crash_after_it_is_found_at_once() -> None:
    net = staged(20)
    victim, observer, *_ = net.nodes
    proven_before = dict(observer.swim.view.contacts[victim.id].proven_addrs)
    net.deaf = lambda sender, receiver: sender is observer  # so that no new probe can prove an address
    net.carry(net.nodes[2], victim.addr, wire.join([wire.encode(wire.DeadNotice(victim.id, 1))]))
    net.run(0.5)
    assert observer.swim.members[victim.id].record.incarnation == 2
    assert observer.swim.view.contacts[victim.id].proven_addrs == proven_before
    net.deaf = lambda sender, receiver: False
    net.kill(victim)
    assert net.run_until(lambda: net.all_hold(victim, State.DEAD, Evidence.EXITED), 0.3)


def test_several_false_suspicions_stretch_timeouts_for_a_limited_time() -> None:
    net = staged(12)
    freeze(5, 3.5)(net)
    net.run(1)
    assert all(node.swim.slowness > 1 for node in net.nodes)
    net.run(WINDOW_S + 10)
    assert all(node.swim.slowness == 1 for node in net.nodes)


def overload(net: Net) -> None:
    """Gives all nodes the greatest slowness for `WINDOW_S`."""
    for node in net.nodes:
        for number in range(net.config.awareness_max):
            node.swim.view.false_suspicions.add(number, [number], node.clock(net.now))


def test_open_suspicion_lasts_longer_when_an_overload_begins_and_expires_when_it_ends() -> None:
    net = staged(10)
    victim = net.nodes[0]
    net.crash_host(victim)
    net.call(net.nodes[1], "probe", victim.id)
    net.run(2.5)
    overload(net)
    net.run(WINDOW_S - 1)
    assert not net.deaths()
    assert net.run_until(lambda: net.all_hold(victim, State.DEAD), 6)


def test_crashed_process_is_found_at_once_during_an_overload() -> None:
    net = staged(10)
    overload(net)
    net.kill(net.nodes[0])
    assert net.run_until(lambda: net.all_hold(net.nodes[0], State.DEAD, Evidence.EXITED), 1.0)


def test_overloaded_node_does_push_pull_only_with_its_sentinels() -> None:
    net = staged(20)
    overload(net)
    node = net.nodes[0]
    view, sync = node.swim.view, node.swim._state_sync
    stranger = next(other for other in view.ring if other not in view.sentinels)
    sync.on_view_differs(stranger)
    for _ in range(30):
        sync.push_pull_random()
    partners = [effect.node for effect in node.swim.drain() if isinstance(effect, PushPull)]
    assert len(partners) == 31
    assert set(partners) <= set(view.sentinels)


def test_mesh_regains_its_pace_within_a_minute_after_very_slow_responses() -> None:
    net = staged(10)
    for node in net.nodes:
        node.swim.view.mean_rtt_s = 1.0
    net.run(50)
    assert all(node.swim.slowness == 1 for node in net.nodes)
