"""Time until a member that answers nobody is dead: counted from the first ping without an answer."""

import pytest

from discovery.lifecycle import Evidence, State
from discovery.swim.swim_config import SwimConfig, suspicion_min_s
from tests.sim.net import Net, SimNode

LAN = SwimConfig.lan()


def staged(n: int, seed: int) -> Net:
    net = Net(seed)
    net.stage(n)
    net.run(20 + net.rng.random())
    return net


def freeze(net: Net, victim: SimNode) -> tuple[float, list[float]]:
    """Stops the victim until all others hold it dead. Returns the time of the first ping that it left unanswered, and
    the times of the verdicts."""
    stopped_at = net.now
    pings: list[float] = []
    net.tap = lambda node, addr, body: pings.append(net.now) if addr == victim.addr else None
    net.pause(victim)
    assert net.run_until(lambda: net.all_hold(victim, State.DEAD, Evidence.SILENT), 60), f"seed {net.seed}"
    return pings[0], [reported.at for _, reported in net.deaths() if reported.at > stopped_at]


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("n", [2, 3, 5, 25])
def test_silent_member_has_the_least_suspicion_timeout_from_the_first_ping(n: int, seed: int) -> None:
    net = staged(n, seed)
    asked_at, verdicts = freeze(net, net.nodes[seed % n])
    assert min(verdicts) >= asked_at + suspicion_min_s(n, LAN) - 0.01, f"seed {seed}"
    assert min(verdicts) <= asked_at + suspicion_min_s(n, LAN) + 2 * LAN.probe_interval_s, f"seed {seed}"


@pytest.mark.parametrize("n", [3, 5, 10])
@pytest.mark.slow_variants
def test_members_that_slept_before_delay_no_later_verdict(n: int) -> None:
    """The late answers of one that slept are no sign of a slow network."""
    net = staged(n, 1)
    for victim in net.nodes[:5]:
        asked_at, verdicts = freeze(net, victim)
        assert max(verdicts) - asked_at <= suspicion_min_s(n, LAN) + 4 * LAN.probe_interval_s
        net.resume(victim)
        assert net.run_until(net.all_see_all, 20)
        net.run(3)


@pytest.mark.parametrize("seed", range(4))
def test_member_that_stops_for_three_seconds_again_and_again_stays_alive(seed: int) -> None:
    net = staged(5, seed)
    for _ in range(60):
        net.pause(net.nodes[0])
        net.run(net.rng.uniform(0.2, 3.0))
        net.resume(net.nodes[0])
        net.run(net.rng.uniform(0.05, 0.5))
    assert not net.deaths(), f"seed {seed}: {net.deaths()[:3]}"
