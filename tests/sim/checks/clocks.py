"""Gives each host of `World` a system clock that can be set, and the agent's steady clock on top of it."""

from collections.abc import Iterable
from functools import partial

import msgspec
import pytest

from agent.checks.check_loop import STEP_SPREAD_MS
from agent.checks.check_status import Now
from agent.mesh.network import clock_skew
from agent.spec.spec_file import CheckSpec
from agent.system.clocks import steady_clock
from agent.system.clocks.deadline import Clocks
from agent.system.clocks.steady_clock import ClockState, SteadyClock
from tests.sim.checks.world import Machine, World


class ClockWorld(World):
    def __init__(
        self, addresses: dict[str, str], checks: Iterable[CheckSpec], seed: int, patch: pytest.MonkeyPatch
    ) -> None:
        super().__init__(addresses, checks, seed)
        self.error_ms = dict.fromkeys(addresses, 0)
        """How far each system clock is ahead of the true time."""
        self.booted_s = dict.fromkeys(addresses, 0.0)
        self.clocks = {name: SteadyClock(partial(self.read, name)) for name in addresses}
        self._skews: dict[str, clock_skew.ClockSkew] = {}
        self._asked: dict[str, list[int]] = {}
        """For each host, the ids of the peers that it asks for the time without waiting for its turn."""
        self._current = next(iter(addresses))
        patch.setattr(clock_skew, "wall_ms", lambda: self.read(self._current).wall_ms)
        patch.setattr(clock_skew, "boottime_s", lambda: self.read(self._current).boottime_ms / 1000)
        patch.setattr(clock_skew, "CLOCK", None)
        patch.setattr(steady_clock, "CLOCK", self.clocks[self._current])

    def read(self, name: str) -> Clocks:
        booted_s = self.booted_s[name]
        return Clocks(str(booted_s), round((self.now_s - booted_s) * 1000), self.now.ms + self.error_ms[name])

    def now_of(self, machine: Machine) -> Now:
        return Now(self.now_s, self.clocks[machine.name].now_ms())

    def enter(self, name: str) -> None:
        """Makes a host's clocks those of this process."""
        self._current = name
        clock_skew.CLOCK = steady_clock.CLOCK = self.clocks[name]

    def start(self, *names: str) -> None:
        for name in names or self.machines:
            clock = self.clocks[name]
            clock.start(msgspec.convert(msgspec.to_builtins(clock.state), ClockState | None))
        super().start(*names)
        for name in names or self.machines:
            asked = self._asked[name] = self._peers(name)[:1]  # the member through which it joins
            peers = partial(self._peers, name)
            start_ms = self.clocks[name].now_ms()
            self._skews[name] = clock_skew.ClockSkew(peers, asked.append, lambda text: None, start_ms)

    def _peers(self, name: str) -> list[int]:
        return [each.id for each in self.running() if each.name != name]

    def tick(self) -> None:
        """Lets five seconds pass, in which each agent may ask a peer for the time, and updates its steady clock."""
        for machine in self.running():
            peers = {each.id: each for each in self.running() if each is not machine}
            asked = self._asked[machine.name]
            if peers and self.rng.random() < 1 / 3:
                asked.append(self.rng.choice(list(peers)))
            while asked:
                peer = peers[asked.pop()]
                self.enter(peer.name)
                note = self._skews[peer.name].sync_note()
                self.enter(machine.name)
                self._skews[machine.name].handle_sync_note(peer.id, note, act=True)
            clock = self.clocks[machine.name]
            step = clock.update()
            machine.node.aggregator.doubted_boot_ms = clock.doubted_boot_ms()
            if step is not None or clock.follows_within(STEP_SPREAD_MS):
                machine.node.aggregator.settled_s = self.now_s + STEP_SPREAD_MS / 1000
            if machine.node.follow_clock(step, clock.error_ms(), self.now_of(machine)):
                machine.next_s = 0.0
        self.run(5)
