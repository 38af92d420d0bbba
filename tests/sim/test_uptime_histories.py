"""Compares the uptime and the events of every kind of check with what happened in a simulated mesh."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from agent.checks.outage_events import CHECK_BURST, MESH_BURST
from agent.checks.own_commands import Outcome
from agent.checks.reports import Runs
from agent.protocol.lists.listing import Query
from agent.spec.spec_file import CheckSpec
from discovery.time_units import DAY_MS
from tests.sim.checks.world import World
from tests.sim.test_check_histories import CALM_S, HOME, SITES, check, down_from_two, started
from tui.model.alerting.uptime_report import uptime_report
from tui.model.user_input.time_input import utc_date

ROUTER = "192.168.1.1"
HOSTS = {**HOME, "desk": "192.168.1.5", "spare": "192.168.1.6"}
CHECKS = (
    check("url", ROUTER, every="2s"),
    CheckSpec(name="command", command=["true"], on="node=nas", every="10s", failures=1),
    CheckSpec(name="job", heartbeat="1d"),
)
STEP_MS = 70_000
LAG_MS = 12_000
"""Time that the mesh may need to notice one step."""


class Ledger:
    """Plays random steps, and records the true time that the checks were up and down on each day."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.world = World(HOSTS, CHECKS, seed)
        self.world.start()
        self.first_day = self.today
        self.is_down = False
        self.is_enabled = True
        self.monitored_ms = Counter[int]()
        self.down_ms = Counter[int]()
        self.lag_ms = Counter[int]()
        self.unrecorded: set[tuple[str, str]] = set()

    @property
    def today(self) -> int:
        return self.world.now.ms // DAY_MS

    def play(self, step: str) -> None:
        world = self.world
        world.check_events.clear()
        host = self.rng.choice(sorted(HOSTS.keys() - {"nas"}))  # nas runs the command and the job
        match step:
            case "target":
                self.is_down = not self.is_down
                world.statuses[ROUTER] = 502 if self.is_down else 200
                world.outcomes["nas"] = Outcome("down" if self.is_down else "up", "")
            case "stop" | "crash" if world.machines[host].node is None:
                world.start(host)
            case "stop":
                world.kill(host)
            case "crash":
                world.machines[host].node = None  # its disk stays as it was
            case "pause":
                self.is_enabled = not self.is_enabled
                world.apply(*(replace(each, enabled=self.is_enabled) for each in CHECKS))
            case "days":
                world.skipped_ms += self.rng.choice((1, 1, 29, 30, 31, 200, 400)) * DAY_MS
        self._run()
        self._verify_events(step)

    def _verify_events(self, step: str) -> None:
        """Each change gives at most one event. The rate limits may delay an event, or combine several."""
        recorded = [(kind, name) for kind, names in kinds(self.world) for name in names.split(", ")]
        delayed = self.unrecorded
        if step in ("target", "pause"):
            is_change = self.is_enabled and (step == "target" or self.is_down)
            kind = "check.down" if self.is_down else "check.recovered"
            self.unrecorded = {(kind, each.name) for each in CHECKS if is_change}
        if step != "pause":
            assert Counter(recorded) <= Counter(delayed | self.unrecorded), "an event is false or repeated"
        self.unrecorded.difference_update(recorded)

    def _run(self) -> None:
        world = self.world
        runs = Runs(ended_at_ms=world.now.ms, ok=not self.is_down, good_at_ms=world.now.ms)
        for machine in world.running():  # at once, or the job would be late after skipped days
            machine.node.aggregator.put_runs("job", world.machines["nas"].key, runs, first_hand=True)
            machine.next_s = 0.0
        world.run(STEP_MS / 1000)
        self.lag_ms[self.today] += LAG_MS
        if self.is_enabled:
            self.monitored_ms[self.today] += STEP_MS
            self.down_ms[self.today] += STEP_MS if self.is_down else 0

    def verify(self) -> None:
        """Asks every aggregator about a random period."""
        first, last = sorted(self.rng.choices([self.first_day - 3, *self.lag_ms], k=2))
        days = range(max(first, self.today - 400), last + 1)
        lag_ms = sum(self.lag_ms[day] for day in days)
        now_ms = self.world.now.ms
        length_ms = min(now_ms + 1, (last + 1) * DAY_MS) - first * DAY_MS
        for aggregator in self.world.aggregators():
            for name in (each.name for each in CHECKS):
                row = self.world.rows(aggregator, Query(name=name, since_ms=first * DAY_MS))[name]
                report = uptime_report(row.history, utc_date(first * DAY_MS), utc_date(last * DAY_MS), now_ms)
                assert abs(report.monitored_ms - sum(self.monitored_ms[day] for day in days)) <= lag_ms
                assert abs(report.down_ms - sum(self.down_ms[day] for day in days)) <= lag_ms
                assert report.monitored_ms + report.no_data_ms == length_ms
                listed = self.world.rows(aggregator, Query(since_ms=first * DAY_MS, at_ms=last * DAY_MS))[
                    name
                ]
                assert listed.uptime == pytest.approx(report.uptime, abs=0.001)


def play(seed: int, steps: int) -> None:
    ledger = Ledger(seed)
    ledger.play("start")
    ledger.verify()
    for step in ledger.rng.choices(("target", "days", "stop", "crash", "pause"), (3, 3, 2, 2, 1), k=steps):
        ledger.play(step)
        ledger.verify()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_uptime_of_any_period_is_true_through_failovers_crashes_and_pauses(seed: int) -> None:
    play(seed, 10)


@pytest.mark.slow
def test_reporter_that_returns_during_an_outage_does_not_repeat_its_event() -> None:
    play(2792481470, 25)


@pytest.mark.slow
def test_events_over_the_rate_limit_are_true() -> None:
    play(1591684372, 25)


@pytest.mark.soak
def test_uptime_is_true_in_many_more_histories(rng: random.Random) -> None:
    for _ in range(60):
        seed = rng.getrandbits(32)
        print(f"play({seed}, 25)")
        play(seed, 25)


def kinds(world: World) -> list[tuple[str, str]]:
    return [(event.kind, event.subject) for event in world.check_events]


def test_outage_of_each_kind_of_check_gives_one_event_and_one_recovery() -> None:
    ledger = Ledger(0)
    ledger.play("start")
    for kind in ("check.down", "check.recovered"):
        ledger.play("target")
        assert sorted(kinds(ledger.world)) == [(kind, "command"), (kind, "job"), (kind, "url")]


def test_outage_that_begins_with_the_death_of_the_reporter_gives_one_event() -> None:
    world = started(HOME, check("shop", ROUTER, every="2s", failures=1))
    [reporter] = [each for each in world.running() if each.node.aggregator.roster.aggregators[0] == each.key]
    world.kill(reporter.name)
    world.statuses[ROUTER] = 502
    world.run(20)
    world.start(reporter.name)
    world.run(20)
    assert kinds(world) == [("check.down", "shop")]


def test_loss_of_a_host_that_saw_the_outage_is_no_recovery() -> None:
    world, failing = down_from_two(SITES)
    world.kill(failing[0])
    world.run(CALM_S)
    assert set(kinds(world)) == {("check.down", "shop")}


def test_flapping_check_is_limited_and_its_lasting_outage_is_reported_later() -> None:
    world = started({"nas": HOME["nas"]}, check("shop", ROUTER, every="2s"))
    for status in [502, 200] * 10 + [502]:
        world.statuses[ROUTER] = status
        world.run(8)
    assert kinds(world) == [("check.down", "shop"), ("check.recovered", "shop")] * CHECK_BURST
    world.now_s += 3600
    world.run(8)
    assert kinds(world)[2 * CHECK_BURST :] == [("check.down", "shop")]


def test_checks_that_fail_together_share_events() -> None:
    world = started({"nas": HOME["nas"]}, *(check(f"c{number}", ROUTER, every="1m") for number in range(40)))
    world.statuses[ROUTER] = 502
    world.run(500)
    assert sum(event.checks for event in world.check_events) == 40
    assert len(world.check_events) <= MESH_BURST + 1
