"""The router is the only place that chooses an alert's receivers."""

import pytest

from agent.alerts.election.notifier_election import Capabilities
from agent.alerts.records.alert_record import Alert
from agent.alerts.route.receivers import Receiver
from agent.alerts.route.router import Router
from tests.agent.alerts.one_sender import Mesh, rule
from tests.agent.alerts.test_disk_alerts import disk


def test_routing_rule_in_the_router_applies_to_firing_and_resolved_notifications(monkeypatch):
    def by_node(router, alert):
        contact = {"n2": "a", "n3": "b"}[alert.node]
        return [each for each in router.for_rule(alert.name) if each.name == contact]

    monkeypatch.setattr(Router, "for_alert", by_node)
    mesh = Mesh(rule("down", "fleet state:dead", to="ab"), size=6)
    mesh.change("dead", 2, 3)
    assert sorted(mesh.titles()) == ["a: down: n2", "b: down: n3"]
    mesh.change("alive", 2, 3)
    assert sorted(mesh.titles()) == ["a: over: down: n2", "b: over: down: n3"]
    assert mesh.known_alerts.unclosed() == []


def test_all_receivers_but_the_listed_exceptions_count_as_notified():
    router = Router(
        Mesh(rule("r", "fleet state:dead")).tracker,
        lambda rule: [Receiver(name, f"url-{name}") for name in "abc"],
    )
    alert = Alert(id="x", name="r", row="r", subject="s", began_ms=1, told_ms=5, notified_except=["c"])
    named = router.with_named_deliveries(alert)
    assert (named.notified, named.notified_except) == ({"a": 5, "b": 5}, None)
    for name in "abcd":
        alias = Receiver("alias", f"url-{name}")
        assert router.was_notified(alert, alias) == (name in "ab")
        assert router.routes_to(["r"], alias, alert, 5) == (name != "d")


FULL = '[[alert]]\nname = "full"\nwhen = "disks used>50"\n'


@pytest.mark.parametrize(
    ("spec", "notified"),
    [
        (FULL, "ab"),
        (FULL + "to = []", ""),
        (FULL + 'to = ["b"]', "b"),
        (FULL + '[[route]]\nto = ["b"]\nalerts = ["full"]', "b"),
        (FULL + '[[route]]\nto = ["b"]\nalerts = ["host down"]', "a"),
        (FULL + 'severity = "warning"\n[[route]]\nto = ["b"]\nseverity = "critical"', "a"),
        (FULL + '[[route]]\nto = ["a", "b"]\non = "node=n3"', "ab"),
    ],
)
def test_custom_rule_without_a_receiver_is_routed_like_a_built_in_alert(spec, notified):
    mesh = Mesh(spec, contacts="ab")
    mesh.disks = [disk(2, state="ok", used=0.6)]
    assert sorted(mesh.titles()) == [f"{name}: full: /srv on n2" for name in notified]


def test_default_routing_leaves_the_election_bits_of_the_spec_unchanged():
    """Hosts that aren't upgraded yet give such a rule no bit, and must still understand the others."""
    routed, unrouted = (Capabilities(Mesh(spec, contacts="a").rules) for spec in (FULL, FULL + "to = []"))
    assert routed.pack(0, routed.needs) == unrouted.pack(0, unrouted.needs)
