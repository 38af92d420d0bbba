"""Checks and heartbeats that fail on only some of their hosts, from the fault to the notification."""

import random

import pytest
from msgspec.structs import replace

from agent.checks.heartbeat_runs import with_report
from agent.checks.reports import Runs
from agent.spec.spec_file import CheckSpec
from agent.system.home.heartbeat_spool import Report
from tests.sim.checks.world import LOOPBACK, World
from tests.sim.test_command_checks import Watched

SHOP = CheckSpec(name="shop", url="http://shop.lan/", every="10s")
LOCAL = CheckSpec(name="site", url=f"http://{LOOPBACK}/", every="10s", on="node=n2,n3")
BACKUP = CheckSpec(name="backup", heartbeat="20s", grace="10s")
CRON_BACKUP = CheckSpec(name="backup", heartbeat="* * * * *", grace="10s", timezone="UTC")


def shop_that_n3_reaches(from_the_start: bool) -> Watched:
    watched = Watched(replace(SHOP, enabled=False))
    for name, machine in watched.world.machines.items():
        machine.names = {"shop.lan": "10.0.0.8" if name == "n3" else "10.0.0.9"}
    watched.world.statuses["10.0.0.8"] = 200 if from_the_start else None
    watched.world.apply(SHOP)
    assert watched.titles(40) == []
    return watched


@pytest.mark.slow
def test_lasting_failure_from_one_host_notifies_also_after_restarts() -> None:
    watched = shop_that_n3_reaches(from_the_start=True)
    watched.world.statuses["10.0.0.8"] = None
    for host in watched.world.machines:
        watched.world.kill(host)
    watched.world.start()
    assert watched.titles(590) == []
    assert watched.titles(90) == ["check warning: shop"]
    watched.world.statuses.clear()
    assert watched.titles() == ["over: check warning: shop"]


@pytest.mark.slow
def test_host_that_never_reached_the_target_is_only_named() -> None:
    watched = shop_that_n3_reaches(from_the_start=False)
    assert watched.titles(700) == []
    row = watched.world.rows()["shop"]
    assert row.state == "up" and str(row.reason).startswith("never reached from n3: ")


def test_loopback_check_runs_on_every_selected_host_and_names_the_one_that_fails() -> None:
    world = World({f"n{n}": f"10.0.0.{n}" for n in range(1, 7)}, [replace(LOCAL, on="all")])
    world.start()
    world.run(15)
    assert {host for host, _ in world.probed} == world.machines.keys()
    world.statuses["n5"] = 502
    world.run(25)
    row = world.rows()["site"]
    assert (row.state, row.reason) == ("down", "down from n5: 502")
    assert [host.node for host in row.hosts] == ["n5"]


@pytest.mark.slow
def test_loopback_alert_lasts_until_the_failing_host_succeeds() -> None:
    watched = Watched(LOCAL)
    watched.world.statuses["n3"] = None
    assert watched.titles() == ["check failed: site"]
    watched.world.kill("n3")
    assert watched.titles() == []
    watched.world.statuses.clear()
    watched.world.start("n3")
    assert watched.titles() == ["over: check failed: site"]


@pytest.mark.slow
def test_loopback_check_is_quiet_while_one_of_its_hosts_reboots() -> None:
    watched = Watched(LOCAL)
    watched.world.kill("n3")
    assert watched.titles() == []
    watched.world.statuses["n3"] = 502
    watched.world.start("n3")
    assert watched.titles(15) == []
    watched.world.statuses.clear()
    assert watched.titles() == []


class Job:
    """Runs a heartbeat's job on some of the hosts of a simulated mesh."""

    def __init__(self, check: CheckSpec = BACKUP, seed: int = 0) -> None:
        self.world = World({f"n{n}": f"10.0.0.{n}" for n in range(1, 5)}, [check], seed)
        self.period_s = 20 if check is BACKUP else 60
        self.world.now_s = 1199.0
        self.world.start()
        self.world.run(1)

    def run(self, periods: int, *hosts: str) -> set[str]:
        """Returns the hosts that any aggregator has blamed in the last of the periods."""
        blamed = set[str]()
        for _ in range(periods):
            for host in hosts:
                report_run(self.world, host)
            blamed.clear()
            for _ in range(self.period_s // 5):
                self.world.run(5)
                rows = (self.world.rows(each)["backup"] for each in self.world.aggregators())
                blamed.update(host.node for row in rows if row.state == "down" for host in row.hosts)
        return blamed

    def acknowledge(self) -> None:
        for machine in self.world.running():
            machine.node.aggregator.set_acks({"backup": self.world.now.ms})
        self.world.rows()


def report_run(world: World, host: str, name: str = "backup") -> None:
    machine = world.machines[host]
    now = world.now_of(machine)
    before = machine.node.aggregator.runs.get(name, {}).get(machine.key, Runs())
    report = Report(name=name, started_at_ms=now.ms, ended_at_ms=now.ms)
    machine.node.put_own_runs(name, with_report(before, report, now.ms), now)
    machine.next_s = 0.0


@pytest.mark.parametrize("check", [BACKUP, CRON_BACKUP], ids=["interval", "cron"])
@pytest.mark.parametrize(("together", "blamed"), [(3, {"n2"}), (2, set()), (0, set())])
def test_job_is_expected_on_both_hosts_after_three_periods_together(
    check: CheckSpec, together: int, blamed: set[str]
) -> None:
    job = Job(check)
    job.run(3, "n2")
    job.run(together, "n2", "n3")
    assert job.run(3, "n3") == blamed


def test_job_that_alternates_between_hosts_is_expected_on_neither() -> None:
    job = Job()
    for host in ("n2", "n3") * 4:
        job.run(1, host)
    assert job.run(3, "n3") == set()


def test_host_that_was_away_gets_a_new_period() -> None:
    job = Job()
    job.run(3, "n2", "n3")
    job.world.kill("n2")
    assert job.run(5, "n3") == set()
    job.world.start("n2")
    assert job.run(1, "n3") == set()
    assert job.run(2, "n3") == {"n2"}


@pytest.mark.parametrize("end", ["ack", "forget"])
def test_stopped_job_is_expected_until_an_ack_or_its_host_is_forgotten(end: str) -> None:
    job = Job()
    job.run(3, "n2", "n3")
    assert job.run(3, "n3") == {"n2"}
    job.world.kill("n2")
    assert job.run(2, "n3") == {"n2"}
    if end == "ack":
        job.acknowledge()
        job.world.start("n2")
    else:
        del job.world.machines["n2"]
    assert job.run(2, "n3") == set()
    assert job.run(3, "n4") == set(), "the job may move again"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_only_the_host_whose_job_stops_is_blamed_through_restarts(seed: int) -> None:
    rng = random.Random(seed)
    job = Job(seed=seed)
    hosts = rng.sample(sorted(job.world.machines), 3)
    job.run(3, *hosts)
    for _ in range(5):
        away = rng.choice(sorted(job.world.machines))
        job.world.kill(away)
        for _ in range(rng.choice((0, 1, 4))):
            assert job.run(1, *(host for host in hosts if host != away)) == set()
        job.world.start(away)
        job.run(1, *hosts)
        assert job.run(1, *hosts) == set()
    assert job.run(3, *hosts[1:]) == {hosts[0]}
