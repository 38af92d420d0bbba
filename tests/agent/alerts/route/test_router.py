"""The router is the only place that chooses an alert's receivers."""

from agent.alerts.records.alert_record import Alert
from agent.alerts.route.receivers import Receiver
from agent.alerts.route.router import Router
from tests.agent.alerts.one_sender import Mesh, rule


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
