"""Plays seeded histories of a guest and its host, and compares the guest's failures with the manual's rules."""

import random

import pytest
from msgspec.structs import replace

from agent.host.services.expectations import BOOT_GRACE_MS, Boot, Expectations
from agent.host.services.guests.guest import Guest, Stop
from agent.host.services.guests.guest_expectations import LASTING_LOCK_HOURS, ExpectedGuests, Moment

DELAY_S = 120


class Host:
    """A host with one guest. `should_fail` is the model, and each poll asserts that the agent agrees."""

    def __init__(self):
        self.guest = Guest(
            id="100", name="db", type="vm", state="running", autostart=True, start_delay_ms=DELAY_S * 1000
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
        assert "backup" in self.poll(LASTING_LOCK_HOURS * 3600).note
        self.guest = before

    def recreate(self):
        self.expected.update([], self.now)
        self.guest = replace(self.guest, state="stopped", stop=None)
        self.should_fail = False

    def lose_power(self):
        self._boot(was_running=self.guest.state == "running")

    def reboot(self):
        was_running = self.guest.state == "running"
        if was_running:
            self.end("requested")
        self.poll(in_transition=True)
        self.poll(120, in_transition=True)
        self._boot(was_running)

    def _boot(self, was_running):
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


def test_guest_without_autostart_never_fails():
    host = Host()
    host.guest = replace(host.guest, autostart=False)
    assert host.poll().by_hand
    host.end("crashed")
    assert host.poll().reason == "crashed or was killed"
