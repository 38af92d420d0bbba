"""Heartbeats from the job's report to the notification, on simulated hosts."""

import pytest
from msgspec.structs import replace

from agent.alerts.collect.detail_lines import owned_lines
from agent.chain.admin.admin_state import Acked, AdminState, Silence
from agent.checks.check_node import CheckNode
from agent.checks.check_status import Now
from agent.checks.heartbeat_runs import with_report
from agent.checks.probers import Host
from agent.checks.reports import Runs
from agent.protocol.lists.checks import CHECKS
from agent.protocol.lists.listing import Listing, Query
from agent.spec.parser import read_spec
from agent.system.home.heartbeat_spool import Report
from discovery.identity import id_text
from tests.agent.alerts.one_sender import Mesh, rule

JOBS = ("job1", "job2", "job3")
FAILED_AND_OVER = ["a: check failed: job1", "a: over: check failed: job1"]


class Site(Mesh):
    """A mesh whose sender also aggregates the heartbeats JOBS. They report to n2."""

    def __init__(self, period: str = "1d", *, rules: str = "", keys: str = "", on: str = "") -> None:
        super().__init__(rules, contacts="a")
        spec = "".join(
            f'[[check]]\nname = "{name}"\nheartbeat = "{period}"\ngrace = "20s"\n{keys}\n'
            + (f'on = "{on}"\n' if on else f'token = "{name}"\n')
            for name in JOBS
        )
        self.node = CheckNode(id_text(1), 0)
        self.node.set_checks(read_spec(spec).check, Now(*self.now))
        self.ping_all()
        self.run(10)

    def ping(self, name: str, status: int = 0, *, node: int = 2, ahead_ms: int = 0) -> None:
        self.now_s += 0.01
        at_ms = self.now.ms + ahead_ms
        report = Report(
            name=name, started_at_ms=at_ms, ended_at_ms=at_ms, status=status, lines=(f"output {status}",)
        )
        before = self.node.aggregator.runs.get(name, {}).get(id_text(node), Runs())
        self.node.aggregator.put_runs(
            name, id_text(node), with_report(before, report, at_ms), first_hand=True
        )

    def ping_all(self) -> None:
        for name in JOBS:
            self.ping(name)

    def fail_briefly(self) -> None:
        self.ping("job1", 3)
        self.ping("job1")

    def _read_rows(self) -> None:
        now = Now(*self.now)
        hosts = [
            Host(id=node, name=f"n{node}", present=state == "alive", may_stay_off=state == "leaving")
            for node, state in self.states.items()
        ]
        self.node.set_hosts(hosts, now)
        for host in hosts:
            if host.present:
                self.node.outages.record_response(host.key, now.s)
        self.checks = Listing.of([replace(row, mesh="alpha") for row in self.node.rows(Query(), now)]).rows
        super()._read_rows()


@pytest.mark.parametrize("success_on", [2, 3])
def test_failure_followed_by_a_success_notifies_once(success_on: int) -> None:
    site = Site()
    site.run(40)
    site.ping("job1", 3)
    site.ping("job1", node=success_on)
    assert [row.state for row in site.node.rows(Query(brief=True), Now(*site.now))] == ["up"]
    (_, failed), (_, over) = site.notifications()
    assert "exit status 3" in failed.text and failed.text.count("output 3") == 1
    assert over.title == "over: check failed: job1"
    site.restart()
    assert site.titles() == []
    site.fail_briefly()
    site.restart()
    assert site.titles() == FAILED_AND_OVER


def test_failure_that_a_poll_saw_is_not_repeated_despite_clock_skew() -> None:
    site = Site()
    site.ping("job1", 3, ahead_ms=60_000)
    site.run(5)
    site.ping("job1", ahead_ms=60_000)
    assert site.titles(90) == FAILED_AND_OVER


def test_frequent_short_failures_flap() -> None:
    site = Site()
    for _ in range(20):
        site.fail_briefly()
        site.run(10)
    assert site.titles(0) == [*FAILED_AND_OVER, *FAILED_AND_OVER, "a: check failed: job1"]
    assert site.titles(60) == ["a: over: check failed: job1"]


def test_short_failure_fires_only_matching_rules_without_for() -> None:
    rules = rule("any", "checks state:down", "b") + rule("other", "checks state:down name=job2", "c")
    site = Site(rules=rules + rule("long", "checks state:down", "d", **{"for": "5s"}))
    site.fail_briefly()
    assert sorted(name for name, _ in site.notifications()) == ["a", "a", "b", "b"]


def test_short_failure_of_a_disabled_heartbeat_sends_nothing() -> None:
    site = Site(keys="enabled = false")
    site.fail_briefly()
    assert site.titles() == []


def test_short_failure_in_a_pause_sends_nothing() -> None:
    site = Site(keys='pause = { schedule = "0 15 * * *", for = "9m" }')
    assert site.checks[0]["paused"]
    site.fail_briefly()
    assert site.titles(90) == []
    assert not site.checks[0]["paused"]


@pytest.mark.parametrize(
    ("state", "title"), [("dead", "host down: n2"), ("leaving", "check failed: heartbeats via n2")]
)
def test_offline_ping_host_gives_one_notification(state: str, title: str) -> None:
    site = Site("30s")
    site.change(state, 2)
    assert site.titles(120) == [f"a: {title}"]
    assert owned_lines(CHECKS.decode(site.checks), id_text(2)) == [
        "Can't receive pings for: job1, job2, job3"
    ]
    site.change("alive", 2)
    for name in JOBS:
        site.run(10)
        site.ping(name)
    assert site.titles(20) == [f"a: over: {title}"]


@pytest.mark.slow
@pytest.mark.parametrize("state", ["dead", "leaving"])
def test_heartbeats_that_stay_late_after_the_return_share_a_notification(state: str) -> None:
    site = Site("30s")
    site.change(state, 2)
    site.titles(120)
    site.change("alive", 2)
    assert [title for title in site.titles(90) if "over" not in title] == [
        "a: check failed: job1, job2, job3"
    ]


@pytest.mark.parametrize("state", ["dead", "leaving"])
def test_loss_of_the_ping_host_resolves_no_earlier_alert(state: str) -> None:
    site = Site("30s")
    assert len(site.titles(60)) == 1
    site.change(state, 2)
    assert not [title for title in site.titles(90) if "over" in title]


@pytest.mark.parametrize(("node", "failures"), [("n2", 1), ("n3", 0)])
def test_short_failure_counts_only_on_a_host_that_the_heartbeat_selects(node: str, failures: int) -> None:
    site = Site()
    spec = read_spec(f'[[check]]\nname = "dump"\nheartbeat = "1d"\non = "node={node}"')
    site.node.set_checks(spec.check, Now(*site.now))
    site.run(10)
    site.ping("dump", 3)
    site.ping("dump")
    assert site.titles().count("a: check failed: dump") == failures


@pytest.mark.parametrize("is_planned", [False, True])
def test_muted_host_does_not_hide_the_failure_on_another_host(is_planned: bool) -> None:
    site = Site(on="node=n2,n3")
    if is_planned:
        site.planned.add(id_text(2))
    else:
        silence = Silence("fleet node=n2", 2**45, "ann", site.now.ms)
        site.tracker.set_admin_state(AdminState(silences={silence.locator: silence}))
    site.ping("job1", 3)
    assert site.titles() == []
    site.ping("job1", 3, node=3)
    assert site.titles() == ["a: check failed: job1"]


@pytest.mark.parametrize(("is_acked", "titles"), [(False, []), (True, ["a: worse: check failed: job1"])])
def test_failure_on_another_host_notifies_again_only_after_an_ack(is_acked: bool, titles: list[str]) -> None:
    site = Site(on="node=n2,n3")
    site.ping("job1", 3)
    assert site.titles() == ["a: check failed: job1"]
    acks = {alert.id: Acked("ann", site.now.ms) for alert in site.known_alerts.all_firing() if is_acked}
    site.tracker.set_admin_state(AdminState(acks=acks))
    site.ping("job1", 3, node=3)
    assert site.titles() == titles
