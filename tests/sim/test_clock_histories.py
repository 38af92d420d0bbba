"""Steps the clocks of a simulated mesh by hours and years. No heartbeat may be wrongly late or on time, and no
outage may be forgotten."""

import random
from math import inf

import pytest

from agent.protocol.lists.listing import Query
from agent.spec.spec_file import CheckSpec
from agent.system.clocks import steady_clock
from discovery.time_units import DAY_MS, HOUR_MS, MINUTE_MS
from tests.sim.checks.clocks import ClockWorld
from tests.sim.test_checks_on_several_hosts import report_run

PROBATION_S = 600
PERIOD_S = 300
GRACE_S = 60
SITE = "10.0.0.9"
CHECKS = (
    CheckSpec(name="interval", heartbeat=PERIOD_S, grace=GRACE_S),
    CheckSpec(name="cron", heartbeat="*/5 * * * *", grace=GRACE_S, timezone="UTC"),
    CheckSpec(name="shop", url=f"http://{SITE}/", every="30s"),
)
JOBS = ("interval", "cron")
SIZES_MS = (
    2 * HOUR_MS + MINUTE_MS,
    9 * HOUR_MS + 4 * MINUTE_MS,
    20 * DAY_MS + 3 * MINUTE_MS,
    366 * DAY_MS + 2 * MINUTE_MS,
    5 * 365 * DAY_MS,
)
NO_BATTERY_MS = -56 * 365 * DAY_MS


class History:
    """Runs both jobs on n1, and verifies every aggregator's verdicts all the time."""

    def __init__(self, hosts: int, seed: int, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(steady_clock, "PROBATION_MS", PROBATION_S * 1000)
        self.rng = random.Random(seed)
        self.world = ClockWorld({f"n{n}": f"10.0.0.{n}" for n in range(1, hosts + 1)}, CHECKS, seed, patch)
        self.log: list[object] = [hosts, seed]
        self.stopped_s = inf
        self.world.start()
        self.world.statuses[SITE] = 502
        self.run(200)
        self.world.statuses.clear()
        self.run(400)
        self.first_ms = self.world.now.ms - 600_000
        self.down_ms = self.recorded_down_ms()

    def run(self, seconds: int) -> None:
        world = self.world
        for _ in range(seconds // 5):
            world.tick()
            times_s = {"interval": world.now_s, "cron": world.read("n1").wall_ms // 1000}
            for name, at_s in times_s.items():
                if at_s % PERIOD_S < 5 and self.stopped_s == inf:
                    report_run(world, "n1", name)
            for aggregator in world.aggregators():
                rows = world.rows(aggregator, Query(brief=True))
                late = {name for name in JOBS if name in rows and rows[name].state == "down"}
                if self.stopped_s == inf:
                    assert not late, ("false", aggregator.name, world.now_s, self.log)
                elif world.now_s > self.stopped_s + 2 * PERIOD_S + GRACE_S + 240:
                    assert late == set(JOBS), ("lost", aggregator.name, world.now_s, self.log)

    def set_clocks(self, hosts: list[str], error_ms: int) -> None:
        self.log.append((self.world.now_s, hosts, error_ms))
        self.world.error_ms |= dict.fromkeys(hosts, error_ms)
        self.run(5)
        for name in hosts:
            self.world.enter(name)
            assert steady_clock.retention(1) == steady_clock.FOREVER

    def play_step(self) -> None:
        """Gives some hosts a wrong date, briefly or for long enough to be followed, and then corrects it."""
        world = self.world
        rng = self.rng
        hosts = rng.choice(([rng.choice(sorted(world.machines))], sorted(world.machines)))
        error_ms = rng.choice(SIZES_MS) * rng.choice((1, -1))
        event = rng.choice(("step", "step", "restart", "boot"))
        self.log.append(event)
        if event == "boot":
            error_ms = rng.choice((NO_BATTERY_MS, error_ms, error_ms))
            world.booted_s |= dict.fromkeys(hosts, world.now_s)
        if event != "step":
            for name in hosts:
                world.kill(name)
            world.error_ms |= dict.fromkeys(hosts, error_ms)
            world.start(*hosts)
        self.set_clocks(hosts, error_ms)
        self.run(rng.choice((20, PROBATION_S + 400)))
        self.set_clocks(hosts, 0)
        self.run(PROBATION_S + 400)
        assert all(clock.now_ms() == world.now.ms for clock in world.clocks.values()), self.log
        assert self.recorded_down_ms() >= self.down_ms > 100_000, self.log

    def recorded_down_ms(self) -> int:
        """Returns the smallest downtime of the shop that any aggregator lists for the last 30 days."""
        rows = [self.world.rows(each, Query(name="shop"))["shop"] for each in self.world.aggregators()]
        assert all("down" in [change.state for change in row.history.changes] for row in rows), self.log
        return min(sum(day.down_ms for day in row.history.days) for row in rows)


def play(hosts: int, seed: int, patch: pytest.MonkeyPatch) -> None:
    history = History(hosts, seed, patch)
    history.play_step()
    history.play_step()
    history.stopped_s = history.world.now_s
    history.play_step()


@pytest.mark.slow_variants
@pytest.mark.parametrize("hosts", [1, 3])
@pytest.mark.parametrize("seed", range(4))
def test_clock_steps_fake_no_failure_hide_none_and_erase_no_outage(
    hosts: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    play(hosts, seed, monkeypatch)


@pytest.mark.slow_variants
@pytest.mark.parametrize(("error_ms", "missed"), [(20 * DAY_MS, set()), (0, {"daily"})])
def test_lone_host_counts_its_downtime_against_a_heartbeat_only_if_the_date_stays(
    error_ms: int, missed: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steady_clock, "PROBATION_MS", PROBATION_S * 1000)
    world = ClockWorld({"n1": "10.0.0.1"}, [CheckSpec(name="daily", heartbeat="1d")], 0, monkeypatch)
    world.start()
    world.tick()
    report_run(world, "n1", "daily")
    world.kill("n1")
    world.booted_s["n1"] = world.now_s
    world.error_ms["n1"] = 20 * DAY_MS
    world.start()

    def late_within(seconds: int) -> set[str]:
        late = set()
        for _ in range(seconds // 5):
            world.tick()
            rows = world.rows(world.machines["n1"], Query(brief=True))
            late |= {name for name, row in rows.items() if row.state == "down"}
        return late

    assert not late_within(PROBATION_S // 2)
    world.error_ms["n1"] -= error_ms
    assert late_within(2 * PROBATION_S) == missed


@pytest.mark.soak
def test_many_more_clock_steps(rng: random.Random, monkeypatch: pytest.MonkeyPatch) -> None:
    for hosts in (1, 3) * 100:
        play(hosts, rng.getrandbits(32), monkeypatch)
