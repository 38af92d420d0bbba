"""Plays one seeded history, and compares the notifications with the manual after each tick.

python -m tests.sim.alerts.on_call.history FIRST [COUNT]   # prints the story of one seed, or the faults of several
"""

import random
import sys
from collections.abc import Iterator
from datetime import datetime
from zoneinfo import ZoneInfo

from tests.sim.alerts.on_call.manual import Manual
from tests.sim.alerts.on_call.mesh import OnCallWorld
from tests.sim.alerts.on_call.scene import LEVELS, TICK_S, Scene
from tests.sim.alerts.on_call.steps import Steps, incident_of

EVENINGS = (
    ("Europe/Berlin", "2026-03-28 22:00"),
    ("Europe/Berlin", "2026-10-24 22:00"),
    ("America/New_York", "2026-03-07 22:00"),
    ("Australia/Lord_Howe", "2026-04-04 22:00"),
)
"""Each is a few hours before a clock change."""
RARE_KINDS = {3: "loss", 7: "key"}
"""The kind of subject that also breaks in a history, by the last digit of its seed."""
THEMES = (
    *[("disk",)] * 3,
    *[("check",), ("unit",), ("unit", "check")] * 2,
    ("life", "check"),
    ("life", "check", "unit"),
    ("life", "disk", "boot"),
    ("drive", "gap", "oom"),
    tuple(kind for kind in LEVELS if kind not in RARE_KINDS.values()),
)
"""The kinds of subject that break in one history."""
STEPS = 16
GAPS = (1, 1, 1, 2, 2, 4, 4, 8, 20)
"""Ticks between two steps."""
AFTERMATH = 2 * 24 * 3600 // TICK_S
"""Ticks after the repair by which every alert must be closed. A clock change can skip a route's hours for a day."""


class History:
    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        timezone, evening = self._rng.choice(EVENINGS)
        start = datetime.fromisoformat(evening).replace(tzinfo=ZoneInfo(timezone))
        kinds = self._rng.choice(THEMES)
        if seed % 10 in RARE_KINDS:
            kinds += (RARE_KINDS[seed % 10],)
        self.scene = Scene(timezone, round(start.timestamp() * 1000), kinds)
        self.scene.has_guest = seed % 4 == 0
        self.world = OnCallWorld(random.Random(f"delays {seed}"), self.scene)
        self.manual = Manual(self.scene)
        self.steps = Steps(self._rng, self.world, self.manual)
        self.story: list[str] = []
        self._paused: list[bool] = []

    def play(self) -> list[str]:
        """Returns the promises that were broken in the first tick that broke any."""
        return next(filter(None, self._ticks()), [])

    def _ticks(self) -> Iterator[list[str]]:
        yield self._tick(self.steps.set_up)
        for step in [self.steps.take_one] * STEPS + [self.steps.repair_subjects, self.steps.tidy_up]:
            for _ in range(self._rng.choice(GAPS) - 1):
                yield self._tick()
            yield self._tick(step)
        for _ in range(AFTERMATH):
            if not self._unclosed():
                return
            yield self._tick()
        yield [f"never closed: {alert.name} on {alert.node}" for alert in self._unclosed()]

    def _unclosed(self) -> list:
        senders = [agent for agent in self.world.senders() if agent.leads]
        return senders[0].known.unclosed() if senders else []

    def _tick(self, step=None) -> list[str]:
        scene, manual = self.scene, self.manual
        self.world.run(scene.tick * TICK_S - self.world.now_s)
        has_mute_ended = any(each.muted_until_tick == scene.tick for each in scene.machines.values())
        if self.steps.end_events() | self._has_pause_changed() | has_mute_ended:
            manual.match_rules()
        manual.update(is_after_step=False)
        if step is not None:
            self._note(step())
            manual.match_rules()
            self._has_pause_changed()
        if self._rng.random() < (0.15 if step else 0.01):
            self._note(self.steps.kill_sender())
        manual.update(is_after_step=True)
        self.world.run(TICK_S - 0.5)  # Hours begin exactly with a tick.
        faults = [*self.steps.faults, *self._receive(), *manual.missing()]
        scene.tick += 1
        return faults

    def _has_pause_changed(self) -> bool:
        previous = self._paused
        self._paused = [self.scene.is_paused(check) for check in self.scene.spec.get("check", ())]
        if previous != self._paused:
            self.world.stir(["check"])
        return previous != self._paused

    def _receive(self) -> Iterator[str]:
        arrivals, self.world.arrivals = self.world.arrivals, []
        for arrival in arrivals:
            alert = arrival.alert
            self._note(
                f"    +{arrival.at_s % TICK_S:.0f} s {arrival.sender.host.name} to {arrival.receiver}: "
                f"{arrival.word} {alert.id} {alert.name}: {alert.end or alert.text}"
            )
            incident = incident_of(self.manual, alert)
            if incident is None:
                yield f"healthy: {alert.name}: {alert.text}"
            elif arrival.word == "over":
                yield from self.manual.receive_resolution(incident, arrival.receiver)
            else:
                yield from self.manual.receive_firing(incident, arrival.receiver)

    def _note(self, text: str) -> None:
        self.story.append(f"{self.scene.tick:4} {self.scene.clock(self.scene.tick)} {text}")


def main(first: int, count: int = 0) -> int:
    failed = 0
    for seed in range(first, first + max(count, 1)):
        history = History(seed)
        faults = history.play()
        failed += bool(faults)
        if not count:
            print("\n".join(history.story))
        if faults:
            print(f"{seed}: tick {history.scene.tick - 1}: {faults[0]}", flush=True)
    print(f"{failed} of {max(count, 1)} histories failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
