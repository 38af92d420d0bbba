"""The steady clock ignores a step until it is confirmed, also across restarts and reboots."""

import pytest

from agent.system.clocks import steady_clock
from agent.system.clocks.deadline import Clocks
from agent.system.clocks.steady_clock import FOREVER, JUMP_HOLD_MS, PROBATION_MS, SteadyClock, retention
from discovery.time_units import DAY_MS, HOUR_MS

START_MS = 1_800_000_000_000
YEAR_MS = 365 * DAY_MS
STEPS_MS = (2 * HOUR_MS, -2 * HOUR_MS, 3 * YEAR_MS, -3 * YEAR_MS)


class Host:
    def __init__(self) -> None:
        self.true_ms = self.booted_ms = START_MS
        self.error_ms = 0
        self.clock = SteadyClock(self._read)
        self.clock.start(None)

    def _read(self) -> Clocks:
        return Clocks(str(self.booted_ms), self.true_ms - self.booted_ms, self.true_ms + self.error_ms)

    def run(self, ms: int) -> int | None:
        """Returns the size of the step that the clock has followed."""
        self.clock.update()
        self.true_ms += ms
        step = self.clock.update()
        return step and step.by_ms

    def reboot(self, off_ms: int, error_ms: int) -> None:
        self.true_ms = self.booted_ms = self.true_ms + off_ms
        self.error_ms = error_ms
        self.clock.start(self.clock.state)


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host()
    monkeypatch.setattr(steady_clock, "CLOCK", host.clock)
    return host


@pytest.mark.parametrize("step_ms", STEPS_MS)
def test_step_is_followed_after_an_hour_and_stops_retention_for_a_week(host: Host, step_ms: int) -> None:
    assert retention(7) == 7
    host.error_ms = step_ms
    assert (host.clock.now_ms(), retention(7)) == (START_MS, FOREVER), "also before the next update"
    assert host.run(PROBATION_MS - 1) is None
    host.clock.start(host.clock.state)
    assert host.run(1) == step_ms
    assert host.clock.now_ms() == host.true_ms + step_ms
    host.run(JUMP_HOLD_MS - 1)
    assert retention(7) == FOREVER
    host.run(1)
    assert retention(7) == 7


def test_small_correction_is_followed_at_once(host: Host) -> None:
    host.error_ms = 20_000
    assert (host.clock.now_ms(), host.run(5), retention(7)) == (START_MS + 20_000, None, 7)


def test_step_that_the_other_hosts_contradict_is_never_followed(host: Host) -> None:
    host.error_ms = YEAR_MS
    for _ in range(3):
        assert host.run(PROBATION_MS // 2) is None
        host.clock.confirm()
    assert host.clock.now_ms() == host.true_ms


@pytest.mark.parametrize("error_ms", [-START_MS, -YEAR_MS, YEAR_MS])
def test_boot_with_a_wrong_date_resumes_the_time_until_it_is_set(host: Host, error_ms: int) -> None:
    host.reboot(DAY_MS, error_ms)
    host.run(20_000)
    assert (host.clock.now_ms(), retention(7)) == (START_MS + 20_000, FOREVER)
    host.error_ms = 0
    assert host.clock.update().by_ms == DAY_MS
    assert host.clock.now_ms() == host.true_ms


def test_date_of_1970_is_never_followed(host: Host) -> None:
    host.reboot(0, -START_MS)
    assert host.run(DAY_MS) is None


def test_plausible_downtime_counts_at_once_but_deletes_nothing_for_an_hour(host: Host) -> None:
    host.reboot(9 * DAY_MS, 0)
    assert (host.clock.now_ms(), retention(7)) == (host.true_ms, FOREVER)
    host.run(HOUR_MS)
    assert retention(7) == 7


@pytest.mark.parametrize("error_ms", [2 * HOUR_MS, 20 * DAY_MS])
def test_boot_with_a_date_ahead_is_doubted_and_its_correction_is_followed_at_once(
    host: Host, error_ms: int
) -> None:
    host.reboot(DAY_MS, error_ms)
    host.run(20_000)
    booted_ms = host.booted_ms + error_ms
    assert host.clock.doubted_boot_ms() == booted_ms
    host.error_ms = 0
    step = host.clock.update()
    assert (step.moved(START_MS), step.moved(booted_ms)) == (START_MS, host.booted_ms)
    assert (host.clock.now_ms(), host.clock.doubted_boot_ms()) == (host.true_ms, 0)


@pytest.mark.parametrize(("off_ms", "doubted_ms"), [(90_000, 90_000), (DAY_MS, PROBATION_MS)])
def test_doubt_about_a_downtime_ends(host: Host, off_ms: int, doubted_ms: int) -> None:
    host.reboot(off_ms, 0)
    host.run(doubted_ms - 1)
    assert host.clock.doubted_boot_ms()
    host.run(1)
    assert not host.clock.doubted_boot_ms()
    host.reboot(off_ms, 0)
    host.reboot(off_ms, 0)
    assert not host.clock.doubted_boot_ms(), "short boots don't prolong it"


def test_correction_by_the_mesh_moves_only_this_hosts_recent_times(host: Host) -> None:
    host.run(60_000)
    host.clock.correct(host.true_ms + DAY_MS)
    step = host.clock.update()
    assert [step.moved(ms) - ms for ms in (START_MS - 1, START_MS + 1, START_MS + DAY_MS)] == [0, DAY_MS, 0]
