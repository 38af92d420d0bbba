"""The alert `mesh down`, on virtual time."""

import pytest

from agent.alerts.collect.mesh_problems import AlertMeshRow, for_user_rule, mesh_problem
from tests.agent.alerts.one_sender import NO_ROUTE, Mesh, rule


def show(mesh: Mesh, name: str, *, expired: bool = True) -> AlertMeshRow:
    row = AlertMeshRow({"mesh": name, "expired": expired, "hosts": {"total": 2}, "age_ms": 8_000}, mesh.now_s)
    row.watched_meshes = 2
    mesh.meshes[name] = row
    return row


def watcher(spec: str = "") -> Mesh:
    mesh = Mesh(spec, contacts="a")
    mesh.run(1)
    return mesh


def test_meshes_lost_together_give_one_notification_after_five_minutes() -> None:
    mesh = watcher()
    show(mesh, "shop")
    mesh.run(5)
    show(mesh, "barn")
    assert mesh.titles(290) == []
    ((_, notification),) = mesh.notifications(60)
    assert notification.title == "mesh down: shop, barn"
    assert "qd meshes forget" in notification.text

    show(mesh, "shop", expired=False)
    assert mesh.titles() == ["a: over: mesh down: shop"]
    show(mesh, "barn", expired=False).is_retired = True
    assert mesh.titles() == ["a: over: mesh down: barn, removed"]


def test_new_sender_that_knows_nothing_yet_resolves_nothing() -> None:
    mesh = watcher()
    show(mesh, "shop")
    assert mesh.titles(330) == ["a: mesh down: shop"]
    mesh.restart()
    mesh.meshes.clear()
    assert mesh.titles() == []
    show(mesh, "shop", expired=False).is_undecided = True
    assert mesh.titles() == []
    show(mesh, "shop")
    assert mesh.titles(400) == []


@pytest.mark.slow
def test_local_fault_inhibits_only_the_builtin_rule_and_restarts_its_wait() -> None:
    mesh = watcher(rule("own", "meshes expired:yes", to="b"))
    show(mesh, "shop").is_local_fault = True
    assert mesh.titles(400) == ["b: own: shop"]
    show(mesh, "shop")
    assert mesh.titles(290) == []
    assert mesh.titles(40) == ["a: mesh down: shop"]


def test_contact_of_a_user_rule_on_the_same_mesh_is_notified_once() -> None:
    mesh = watcher(rule("own", "meshes expired:yes"))
    show(mesh, "shop")
    assert mesh.titles(400) == ["a: own: shop"]


def test_outage_of_the_own_uplink_is_not_reported_afterwards() -> None:
    mesh = watcher()
    mesh.failing["a"] = NO_ROUTE
    show(mesh, "shop")
    mesh.run(400)
    mesh.failing.clear()
    show(mesh, "shop", expired=False)
    assert mesh.titles(100) == []


def test_user_rule_has_the_text_of_a_lost_mesh_without_its_grouping() -> None:
    row = show(Mesh(), "shop")
    problem = for_user_rule(mesh_problem(row, row.received))
    assert problem.text == "mesh shop is unreachable: no report from its 2 hosts for 8 s"
    assert (problem.cause, problem.causes, problem.batch_key, len(problem.details)) == ("", (), "", 1)


def test_placeholder_of_an_unlisted_mesh_never_fires() -> None:
    mesh = Mesh(rule("own", "meshes"))
    show(mesh, "shop", expired=False).is_listed = False
    assert mesh.titles(3) == []


def test_mesh_behind_a_local_fault_matches_only_a_user_rule() -> None:
    mesh = watcher(rule("own", "meshes expired:yes", to="b"))
    show(mesh, "shop").is_local_fault = True
    assert mesh.titles(2) == ["b: own: shop"]
    assert list(mesh.tracker.waiting(mesh.now)) == []
