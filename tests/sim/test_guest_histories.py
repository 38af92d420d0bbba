"""Plays seeded histories of a guest and its host, and compares the guest's failures with the manual's rules."""

import random

import pytest
from msgspec.structs import replace

from agent.host.services.expectations import BOOT_GRACE_MS, Boot, Expectations
from agent.host.services.guests.guest import Guest, Stop
from agent.host.services.guests.guest_expectations import ExpectedGuests, Moment

DELAY_S = 120


class Host:
    """A host with one guest. `should_fail` is the model, and each poll asserts that the agent agrees."""

    def __init__(self, autostart=True):
        self.guest = Guest(
            id="100",
            name="db",
            type="vm",
            state="running",
            autostart=autostart,
            start_delay_ms=DELAY_S * 1000,
        )
        self.now_s = 1000
        self.booted_s = 0
        self.should_fail = False
        self.stored = {}
        self.restart_agent()
        self.poll()

    @property
    def now(self):
        age_s = self.now_s - self.booted_s
        return Moment(Boot(str(self.booted_s), age_s * 1000), self.now_s * 1000, age_s)

    def poll(self, after_s=10, in_transition=False):
        self.now_s += after_s
        self.expected.update([self.guest], self.now, in_transition=in_transition)
        row = self.expected.row(self.guest, self.now)
        assert (row.state == "failed") == self.should_fail, row
        self.now_s += 1
        return row

    def end(self, cause):
        self.guest = replace(self.guest, state="stopped", stop=Stop(cause, self.now_s * 1000))

    def restart_agent(self):
        expectations = Expectations(self.stored, lambda stored: setattr(self, "stored", stored))
        self.expected = ExpectedGuests("test", expectations)

    def start(self):
        self.guest = replace(self.guest, state="running", stop=None)
        self.should_fail = False

    def stop(self):
        self.end("requested")
        self.should_fail = False

    def crash(self):
        """Crashes the guest, or fails to start it."""
        self.end("crashed")
        self.should_fail = True

    def vanish(self):
        self.end("unclear")
        self.poll()
        self.should_fail = True
        assert "a crash can't be told from a shutdown inside the guest" in self.poll().reason

    def reboot_guest(self):
        self.end("unclear")
        self.poll()
        self.start()

    def acknowledge(self):
        self.expected.release(self.guest, self.now)
        self.should_fail = False

    def rotate_logs(self):
        self.guest = replace(self.guest, stop=None)

    def back_up(self):
        before = self.guest
        self.guest = replace(
            before, busy="backup", state="paused" if before.state == "stopped" else "stopped"
        )
        assert self.poll().note is None
        assert self.poll(23 * 3600).note is None
        self.guest = before

    def recreate(self):
        self.expected.update([], self.now)
        self.guest = replace(self.guest, state="stopped", stop=None)
        self.should_fail = False

    def lose_power(self):
        self.boot(was_running=self.guest.state == "running")

    def reboot(self):
        was_running = self.guest.state == "running"
        if was_running:
            self.end("requested")
        self.poll(in_transition=True)
        self.poll(120, in_transition=True)
        self.boot(was_running)

    def boot(self, was_running=False):
        self.guest = replace(self.guest, state="stopped")
        self.booted_s = self.now_s
        self.restart_agent()
        self.poll(BOOT_GRACE_MS // 1000 + DELAY_S - 5)
        self.should_fail |= was_running


ALWAYS = ["restart_agent", "stop", "crash", "back_up", "recreate", "lose_power", "reboot"]
STEPS = {
    "running": [*ALWAYS, "vanish", "reboot_guest"],
    "stopped": [*ALWAYS, "acknowledge", "rotate_logs", *["start"] * 5],
}


@pytest.mark.parametrize("seed", range(10))
def test_guest_fails_exactly_when_it_should_run_and_is_down(seed):
    rng = random.Random(seed)
    host = Host()
    for _ in range(300):
        step = rng.choice(STEPS[host.guest.state])
        print(step)
        getattr(host, step)()
        if rng.random() < 0.2:
            host.restart_agent()
        host.poll()


@pytest.mark.parametrize("seed", range(10))
def test_guest_without_autostart_fails_only_for_a_recorded_crash_after_ten_minutes(seed):
    rng = random.Random(seed)
    host = Host(autostart=False)
    for _ in range(100):
        run_s = rng.choice([30, 500, 700, 9000])
        host.guest = replace(host.guest, state="running", stop=None, started_s=host.now.boottime_s)
        was_failed, host.should_fail = host.should_fail, False
        assert host.poll(run_s).by_hand
        cause = rng.choice(["crashed", "crashed", "requested", "unclear"])
        host.end(cause)
        host.should_fail = cause == "crashed" and (run_s > 600 or was_failed)
        for step in rng.choices([host.restart_agent, host.poll, host.boot], k=3):
            host.poll()
            step()
        host.poll()


@pytest.mark.parametrize(("every_s", "is_failing"), [(600, True), (2000, False)])
def test_guest_that_is_restarted_after_three_crashes_within_an_hour_is_failing(every_s, is_failing):
    host = Host()
    for _ in range(3):
        assert not host.poll(every_s).is_unreliable
        host.crash()
        host.poll()
        host.restart_agent()
        host.start()
    assert host.poll().is_unreliable == is_failing
    assert not host.poll(3600).is_unreliable


def test_operation_that_hangs_for_a_day_no_longer_mutes_its_guest():
    host = Host()
    host.end("crashed")
    host.guest = replace(host.guest, busy="backup")
    host.poll()
    host.should_fail = True
    host.poll(24 * 3600)
