"""Many services of one host that fail together cause one notification, and one resolution."""

import cProfile
import pstats

import pytest
from msgspec.structs import replace

from agent.chain.admin.admin_state import Acked
from discovery.identity import id_text
from tests.agent.alerts.one_sender import Mesh, about, rule


class Units(Mesh):
    """A mesh whose units know since when they have failed."""

    def __init__(self, spec=""):
        self.failed_s = {}
        self.has_ages = True
        super().__init__(spec, contacts="a")
        self.run(130)  # Problems that predate the first contact share a message anyway.

    def set_failed(self, numbers, node=2, ago_s=0):
        self.failed_s |= dict.fromkeys(((node, number) for number in numbers), self.now_s - ago_s)

    def repair(self, numbers, node=2):
        self.failed_s |= dict.fromkeys((node, number) for number in numbers)

    def _poll_lists(self):
        self.daemons = [self._unit(*key, at_s) for key, at_s in self.failed_s.items()]
        super()._poll_lists()

    def _unit(self, node, number, failed_s):
        row = {"name": f"worker@{number}.service", "kind": "unit", **about(node)}
        if failed_s is None:
            return row | {"state": "running", "failing": False, "age_ms": 10_000}
        age_ms = round((self.now_s - failed_s) * 1000) if self.has_ages else None
        return row | {"state": "failed", "failing": True, "reason": "exit status 1", "age_ms": age_ms}


@pytest.mark.parametrize("count", [6, 50, pytest.param(500, marks=pytest.mark.slow)])
def test_flood_is_one_notification_and_one_resolution_after_the_last_recovery(count):
    mesh = Units()
    mesh.set_failed(range(count))
    assert mesh.titles(59) == []
    ((_, message),) = mesh.notifications(2)
    assert message.title == f"service failed: {count} services on n2"
    summary, reason, names, *_ = message.text.splitlines()
    assert summary == f"{count} services on n2 have failed, starting with worker@0.service"
    assert reason == "Reason: exit status 1" and names.startswith("Failing: worker@0.service, worker@1")
    mesh.repair(range(count - 1))
    assert mesh.titles(60) == []
    mesh.repair([count - 1])
    assert mesh.titles() == [f"a: over: service failed: {count} services on n2"]
    assert len(mesh.known_alerts.alerts) == 1 and mesh.known_alerts.unclosed() == []


@pytest.mark.parametrize(
    ("count", "apart_s", "notifications"), [(5, 0, 5), (6, 11, 1), (6, 13, 6), (12, 10, 2), (8, 10, 2)]
)
def test_only_more_than_five_failures_within_a_minute_are_a_flood(count, apart_s, notifications):
    mesh = Units()
    for number in range(count):
        mesh.set_failed([number])
        mesh.run(apart_s)
    assert len(mesh.titles(120)) == notifications


def test_services_that_recover_in_time_or_fail_on_other_hosts_do_not_count():
    mesh = Units()
    mesh.set_failed(range(9))
    mesh.set_failed(range(5), node=3)
    mesh.run(30)
    mesh.repair(range(1, 9))
    assert len(mesh.titles(60)) == 6


@pytest.mark.parametrize(
    ("has_ages", "late_count", "notifications"), [(True, 40, 0), (False, 40, 0), (False, 1, 1)]
)
def test_failures_that_a_slow_host_lists_late_join_the_flood(has_ages, late_count, notifications):
    mesh = Units()
    mesh.set_failed(range(10))
    assert len(mesh.titles(90)) == 1
    mesh.has_ages = has_ages
    mesh.set_failed(range(10, 10 + late_count), ago_s=90)
    assert len(mesh.titles(90)) == notifications


def test_flood_that_stays_open_hides_no_later_failure():
    mesh = Units()
    mesh.set_failed(range(10))
    mesh.run(90)
    (flood,) = mesh.known_alerts.all_firing()
    mesh.tracker.set_admin_state(replace(mesh.tracker.state, acks={flood.id: Acked("ann", mesh.now.ms)}))
    mesh.repair(range(9))
    assert len(mesh.titles(300)) == 1
    mesh.set_failed([0])
    assert mesh.titles(90) == ["a: service failed: worker@0.service on n2"]
    mesh.set_failed(range(1, 8))
    assert mesh.titles(90) == ["a: service failed: 7 services on n2"]


@pytest.mark.parametrize("has_ages", [True, False])
@pytest.mark.parametrize("hidden_s", [0, 120])
def test_new_notifier_continues_a_flood(has_ages, hidden_s):
    mesh = Units()
    mesh.has_ages = has_ages
    mesh.set_failed(range(20))
    assert len(mesh.titles(300)) == 1
    mesh.restart()
    if hidden_s:  # A restarted agent needs time to detect crash loops again.
        mesh.repair(range(20))
        mesh.run(hidden_s)
        mesh.set_failed(range(20))
    assert mesh.titles(300) == []
    mesh.repair(range(20))
    assert mesh.titles() == ["a: over: service failed: 20 services on n2"]


def test_flood_that_ended_while_no_notifier_ran_resolves():
    mesh = Units()
    mesh.set_failed(range(20))
    mesh.titles(90)
    mesh.repair(range(20))
    mesh.restart()
    assert mesh.titles(200) == ["a: over: service failed: 20 services on n2"]


def test_flood_during_planned_work_is_one_notification_afterwards():
    mesh = Units()
    mesh.planned = {id_text(2)}
    mesh.set_failed(range(20))
    assert mesh.titles(120) == []
    mesh.planned = set()
    assert mesh.titles(40) == ["a: service failed: 20 services on n2"]


@pytest.mark.parametrize(("updated", "notifications"), [(8, 0), (7, 1)])
def test_image_job_mutes_a_flood_only_if_it_updates_all_its_services(updated, notifications):
    mesh = Units()
    mesh.updated_services = {(id_text(2), f"worker@{number}.service") for number in range(updated)}
    mesh.set_failed(range(8))
    assert len(mesh.titles(90)) == notifications


def test_program_and_overlapping_rule_get_a_flood_once():
    mesh = Units(rule("mine", "daemons state:failed") + 'run = ["page"]')
    mesh.set_failed(range(20))
    assert sorted(mesh.titles(120)) == ["a: mine: 20 services on n2", "run: mine: 20 services on n2"]


def calls_for(count):
    mesh = Units()
    mesh.set_failed(range(count), ago_s=55)
    with cProfile.Profile() as profile:
        mesh.run(10)
        mesh.repair(range(count))
        assert len(mesh.titles(10)) == 2
    return pstats.Stats(profile).total_calls


@pytest.mark.slow
def test_work_grows_no_faster_than_the_number_of_services():
    assert calls_for(500) <= 10 * calls_for(50)


def test_flood_outlasts_the_death_of_its_host():
    mesh = Units()
    mesh.set_failed(range(20))
    mesh.titles(90)
    failed_s, mesh.failed_s = mesh.failed_s, {}
    mesh.change("dead", 2)
    assert mesh.titles(300) == ["a: host down: n2"]
    mesh.set_failed(number for _, number in failed_s)
    mesh.change("alive", 2)
    assert mesh.titles(300) == ["a: over: host down: n2"]
