"""Plays single situations that once sent a wrong notification, with random timing."""

import random

import pytest

from agent.chain.admin.admin_state import AdminState, Silence
from agent.spec.builtin_alerts import active_rules
from agent.spec.spec_file import AlertSpec
from tests.sim.alerts.full_world import FullHost, FullWorld
from tests.sim.alerts.world import Host, World


@pytest.mark.slow
@pytest.mark.parametrize("cut_site", [0, 1])
@pytest.mark.parametrize("rejects", [False, True])
def test_half_of_the_mesh_without_uplink_never_reports_the_other_half(cut_site: int, rejects: bool) -> None:
    for seed in range(5):
        hosts = [Host(number, site=number % 2) for number in range(1, 5)]
        rules = active_rules(
            [AlertSpec(name="dead", when="fleet state:dead", for_="10s", to=["phone"])], {"other": 0}
        )
        world = World(random.Random(seed), hosts, rules)
        world.rejects = rejects
        world.run(10)
        world.sites_without_line = {cut_site}
        world.changed()
        world.run(60)
        world.sites_without_line = set()
        world.changed()
        world.run(200)
        sent = sorted((each.alert.node, each.word) for each in world.arrivals if each.receiver == "phone")
        assert sent == [
            (host.name, word) for host in hosts if host.site == cut_site for word in ("firing", "over")
        ]


@pytest.mark.slow
def test_silences_hold_through_new_specs_missed_polls_and_a_failover(rng: random.Random) -> None:
    hosts = [FullHost(number, 0, started_s=-1000.0 + number) for number in range(1, 4)]
    world = FullWorld(rng, hosts, active_rules([], {"phone": 0}))
    filters = (
        "daemons name=nginx.service",
        "daemons name=worker*",
        "checks name=site-n3",
        "disks mount=/srv",
    )
    until_ms = world.now.ms + 600_000
    world.admin = AdminState(
        silences={each: Silence(each, until_ms, "ops", world.now.ms) for each in filters}
    )
    hosts[2].wrong = {"unit": 0.0, "disk": 0.0}
    for _ in range(10):
        world.run(rng.uniform(10, 30))
        for agent in world.agents():
            agent.apply_rules(world.rules)
        for has_cable in (False, True):
            hosts[2].has_cable = has_cable
            world.changed()
            world.run(3)
    for end in ("exited", ""):
        hosts[0].end = end
        world.changed()
        world.run(2)
    world.run(590 - world.now_s)
    assert world.arrivals == []
    world.run(60)
    assert {"nginx.service", "/srv"} <= {each.alert.subject for each in world.arrivals}


@pytest.mark.slow
@pytest.mark.parametrize("cut", [0, 2])
def test_host_that_is_cut_off_does_not_resolve_a_silenced_alert_of_another(cut: int) -> None:
    for seed in range(3):
        hosts = [FullHost(number, 0, started_s=-1000.0 + number) for number in range(1, 4)]
        world = FullWorld(random.Random(seed), hosts, active_rules([], {"phone": 0}))
        silence = Silence("fleet name=n2", world.now.ms + 300_000, "ops", world.now.ms)
        world.admin = AdminState(silences={"fleet name=n2": silence})
        hosts[1].wrong = {"unit": 0.0}
        world.run(200)
        for has_cable in (False, True):
            hosts[cut].has_cable = has_cable
            world.changed()
            world.run(75)
        sent = [each for each in world.arrivals if each.alert.subject == "nginx.service"]
        assert [each.word for each in sent] == ["firing"]
        trackers = [agent.tracker for agent in world.agents() if agent.tracker]
        alerts = [each for tracker in trackers for each in tracker.known_alerts.alerts.values()]
        states = {(each.id, each.is_firing) for each in alerts if each.subject == "nginx.service"}
        assert states == {(sent[0].alert.id, True)}
