"""Simulates command checks with their alerts, and checks that are disabled or removed."""

import random

import pytest
from msgspec.structs import replace

from agent.checks.command_verdict import command_verdict
from agent.checks.own_commands import Outcome, OwnCommands
from agent.checks.probers import Host, Roster
from agent.protocol.lists.checks import CHECKS, check_problems
from agent.protocol.lists.listing import Listing, Query
from agent.rpc.doctor.unwatched import check_rows
from agent.spec.spec_file import CheckSpec
from tests.agent.alerts.one_sender import Mesh
from tests.sim.checks.world import World

QUEUE = CheckSpec(name="queue", command=["check_mailq"], on="node=n2,n3", every="10s")
SHOP = CheckSpec(name="shop", url="http://10.0.0.9/", every="10s")
CRASH = Outcome("unknown", "KeyError: 'size'")


class Watched:
    """Three simulated hosts, whose rows go to an alert sender on the first."""

    def __init__(self, check: CheckSpec = QUEUE) -> None:
        self.world = World({f"n{number}": f"10.0.0.{number}" for number in (1, 2, 3)}, [check])
        for number, machine in enumerate(self.world.machines.values(), 1):
            machine.id = number
        self.world.start()
        self.mesh = Mesh(contacts="a")
        assert self.titles(20) == []

    def titles(self, seconds: int = 60) -> list[str]:
        titles = []
        for _ in range(seconds // 5):
            self.world.run(5)
            listing = Listing.of(replace(row, mesh="alpha") for row in self.world.rows().values())
            self.mesh.checks = CHECKS.split_rows(listing.rows)
            self.mesh.unwatched = Listing.of(check_rows(listing, with_undecided=True)).rows
            titles += self.mesh.titles(5)
        return [title.removeprefix("a: ") for title in titles]

    def exits(self, **states: str) -> None:
        for host, state in states.items():
            self.world.outcomes[host] = CRASH if state == "crash" else Outcome(state, state.upper())


@pytest.mark.parametrize(
    ("runs", "states"),
    [
        ("down down up", "pending down up"),
        ("up down up down down warning", "up up up up down warning"),
        ("warning warning down warning", "pending warning warning warning"),
        ("up unknown down down", "up up unknown down"),
    ],
)
def test_state_worsens_only_after_consecutive_runs(runs: str, states: str) -> None:
    own = OwnCommands()
    own.assign([QUEUE], 0)
    for number, (run, state) in enumerate(zip(runs.split(), states.split(), strict=True)):
        assert own.start_due(10 * number) == [QUEUE]
        own.finish("queue", Outcome(run, ""), 10 * number)
        assert own.results["queue"][0].state == state


def test_runs_never_overlap_even_after_an_edit() -> None:
    own = OwnCommands()
    own.assign([QUEUE], 0)
    assert own.start_due(0) and not own.start_due(100)
    own.assign([replace(QUEUE, command=["other"])], 100)
    assert own.obsolete_runs() == ["queue"] and not own.start_due(100)
    assert own.finish("queue", Outcome("up", ""), 101) is None and own.start_due(101)


def test_run_that_a_job_requests_starts_after_the_run_under_way() -> None:
    own = OwnCommands()
    own.assign([QUEUE], 0)
    own.start_due(0)
    own.request_runs(["queue", "removed"], 1)
    assert not own.start_due(1)
    own.finish("queue", Outcome("up", "from before the job"), 2)
    assert not own.have_outcomes(["queue"]) and own.failed_runs(["queue"]) == {"queue": "no result yet"}
    assert own.start_due(2) == [QUEUE]
    own.finish("queue", Outcome("down", "broken"), 3)
    assert own.have_outcomes(["queue", "removed"])
    assert own.failed_runs(["queue", "removed"]) == {"queue": "broken"}


@pytest.mark.parametrize(
    ("state", "passes"), [("up", True), ("warning", True), ("unknown", False), ("down", False)]
)
def test_only_up_and_warning_pass_the_gate_of_a_job(state: str, passes: bool) -> None:
    own = OwnCommands()
    own.assign([replace(QUEUE, failures=1)], 0)
    own.start_due(0)
    assert own.passing() == []
    own.finish("queue", Outcome(state, "text"), 0)
    assert own.passing() == (["queue"] if passes else [])
    assert own.failing(["queue"]) == own.failed_runs(["queue"]) == ({} if passes else {"queue": "text"})


def test_limited_host_is_not_eligible() -> None:
    verdict = command_verdict(QUEUE, Roster([Host(id=2, name="n2", limited=True)]), [])
    assert verdict.state == "unknown" and "max_role" in verdict.reason


def test_each_host_notifies_separately_and_a_brief_warning_does_not() -> None:
    watched = Watched()
    watched.exits(n2="warning")
    assert watched.titles() == []
    row = watched.world.rows()["queue"]
    assert (row.state, row.reason, row.uptime) == ("warning", "n2: WARNING", 1)
    watched.exits(n3="down")
    assert watched.titles() == ["check failed: queue on n3"]
    watched.exits(n2="down")
    assert watched.titles() == ["check failed: queue on n2"]
    watched.exits(n3="up")
    assert watched.titles() == ["over: check failed: queue on n3"]
    assert watched.world.probed == {("n2", "queue"), ("n3", "queue")}


@pytest.mark.slow
def test_lasting_warning_notifies_and_an_outage_does_not_resolve_it() -> None:
    watched = Watched()
    watched.exits(n2="warning")
    assert watched.titles(590) == []
    assert watched.titles() == ["check warning: queue on n2"]
    watched.exits(n2="down")
    assert watched.titles() == ["check failed: queue on n2"]
    watched.exits(n2="up")
    watched.titles()
    assert not watched.mesh.known_alerts.unclosed()


@pytest.mark.slow
def test_crash_is_no_recovery_adds_no_uptime_and_notifies() -> None:
    watched = Watched()
    watched.exits(n2="down")
    assert watched.titles(40) == ["check failed: queue on n2"]
    watched.exits(n2="crash")
    assert watched.titles(40) == []
    before = watched.world.rows()["queue"]
    assert watched.titles(900) == ["not watched: check queue on n2"]
    assert (before.state, before.uptime) == ("unknown", watched.world.rows()["queue"].uptime)


def play(seed: int) -> None:
    """Plays random results, restarts and edits. The state and the notifications must follow the manual's table."""
    rng = random.Random(seed)
    watched = Watched(replace(QUEUE, failures=rng.choice((1, 2))))
    world = watched.world
    warning_s = None
    is_firing = False
    fired_s = []
    log = []
    for _ in range(12):
        result = rng.choice(("down",) * 4 + ("crash",) * 5 + ("up", "warning", "unknown"))
        event = rng.choice(("nothing", "restart", "edit"))
        log.append((event, result))
        watched.exits(n2=result)
        if event == "restart":
            for host in rng.sample(list(world.machines), rng.randint(1, 3)):
                world.kill(host)
                world.start(host)
        elif event == "edit":
            world.apply(replace(world.checks[0], command=["check_mailq", str(len(log))]))
        step_s = world.now_s
        titles = watched.titles(70)

        state = "unknown" if result == "crash" else result
        assert world.rows()["queue"].state == state, (seed, log)
        expected = []
        if state == "down" and not is_firing:
            expected = ["check failed: queue on n2"]
            is_firing = True
            fired_s.append(world.now_s)
        elif state in ("up", "warning") and is_firing:
            expected = ["over: check failed: queue on n2"]
            is_firing = False
            # Three firings in ten minutes delay the resolution by up to 5 minutes.
            is_flapping = len(fired_s) >= 3 and fired_s[-1] - fired_s[-3] <= 600
            if is_flapping:
                titles += watched.titles(300)
        assert [title for title in titles if "check failed" in title] == expected, (seed, log)
        if state == "warning":
            warning_s = warning_s or step_s
        if "check warning: queue on n2" in titles:
            assert warning_s and world.now_s - warning_s >= 600, (seed, log)
        if state in ("up", "down"):
            warning_s = None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_notifications_follow_results_through_crashes_restarts_and_edits(seed: int) -> None:
    play(seed)


@pytest.mark.slow
def test_flapping_command_check_still_resolves() -> None:
    play(2816809019)


@pytest.mark.soak
def test_notifications_follow_results_in_many_more_histories(rng: random.Random) -> None:
    for _ in range(100):
        play(rng.getrandbits(32))


@pytest.mark.slow
@pytest.mark.parametrize("state", ["up", "down"])
def test_dead_host_neither_fires_nor_resolves_its_check(state: str) -> None:
    watched = Watched()
    watched.exits(n2=state)
    watched.titles()
    watched.world.kill("n2")
    watched.mesh.change("dead", 2)
    assert watched.titles(1000) == ["host down: n2"]
    watched.world.start("n2")
    watched.mesh.change("alive", 2)
    assert watched.titles(120) == ["over: host down: n2"]


@pytest.mark.slow
def test_unknown_host_is_not_watched_while_another_is_down() -> None:
    watched = Watched()
    watched.exits(n2="unknown", n3="down")
    assert watched.titles(1000) == ["check failed: queue on n3", "not watched: check queue on n2"]
    for host in ("n1", "n2", "n3"):
        watched.world.kill(host)
        watched.world.start(host)
        assert watched.titles() == []
    watched.exits(n2="up")
    assert watched.titles() == ["over: not watched: check queue on n2"]


@pytest.mark.slow
def test_check_without_hosts_is_not_watched() -> None:
    assert Watched(replace(QUEUE, on="node=other")).titles(1000) == ["not watched: check queue"]


@pytest.mark.slow
@pytest.mark.parametrize("check", [QUEUE, SHOP])
def test_disabled_check_stops_and_its_alert_ends_as_removed(check: CheckSpec) -> None:
    watched = Watched(check)
    world = watched.world
    watched.exits(n2="down")
    world.statuses["10.0.0.9"] = 502
    assert len(watched.titles()) == 1
    world.apply(replace(check, enabled=False))
    world.probed.clear()
    assert len(watched.titles()) == 1
    [alert] = watched.mesh.known_alerts.alerts.values()
    assert alert.removed and f"qd checks resume {check.name}" in alert.end
    before = world.rows()[check.name]
    assert watched.titles(300) == [] and not world.probed
    assert before.state == "disabled" and world.rows()[check.name].uptime == before.uptime
    world.apply(check)
    assert len(watched.titles()) == 1


@pytest.mark.parametrize("on", ["", "node=n2"])
def test_resumed_heartbeat_gets_a_full_period(on: str) -> None:
    backup = CheckSpec(name="backup", heartbeat="100s", grace="10s", on=on)
    watched = Watched(backup)
    watched.world.apply(replace(backup, enabled=False))
    assert watched.titles(200) == []
    watched.world.apply(backup)
    assert watched.titles(90) == []
    assert watched.titles() == ["check failed: backup"]


@pytest.mark.parametrize(("days", "states"), [(29, ["down", "disabled", "up"]), (31, ["up"])])
def test_removed_check_keeps_its_history_for_30_days(days: int, states: list[str]) -> None:
    world = World({"a": "10.0.0.1"}, [SHOP])
    world.statuses["10.0.0.9"] = 502
    world.start()
    world.run(60)
    world.apply()
    world.kill("a")
    world.now_s += days * 86_400
    world.statuses.clear()
    world.start()
    world.apply(SHOP)
    world.run(60)
    history = world.rows(query=Query(name="shop"))["shop"].history
    assert history is not None and [change.state for change in history.changes] == states


def test_check_with_a_host_header_is_described_by_the_url_of_its_site() -> None:
    watched = Watched(replace(SHOP, url="http://10.0.0.9:8080/health", headers={"Host": "shop.test"}))
    [problem] = check_problems(watched.world.rows()["shop"])
    assert problem.text.startswith("shop (http://shop.test/health at 10.0.0.9:8080) is ")


@pytest.mark.slow
def test_conversion_to_read_only_ends_the_hosts_alert_and_a_check_without_hosts_is_not_watched() -> None:
    watched = Watched()
    watched.exits(n2="down")
    assert watched.titles() == ["check failed: queue on n2"]
    titles = []
    for host in ("n2", "n3"):
        watched.world.kill(host)
        watched.world.machines[host].is_read_only = True
        watched.world.start(host)
        titles.append(watched.titles(1000))
    assert [len(each) for each in titles] == [1, 1], titles
    assert [alert.name for alert in watched.mesh.known_alerts.unclosed()] == ["not watched"]
    assert watched.world.rows()["queue"].reason.endswith("run no commands: n2, n3")
