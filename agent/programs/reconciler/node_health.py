"""Health of this node: derives Degraded from its disk, memory, loop and CPU, each with hysteresis.

Three samples in a row over the budget turn a cause on; three in a row under the budget minus a margin turn it off. So a
load that hovers around its budget causes no events. A sample that could not be measured interrupts either row. A pause
of the process counts as one late tick, and so as one late sample, however long it was.
"""

from __future__ import annotations

import msgspec

from agent.programs.reconciler.tuning import EngineConfig
from discovery.lifecycle import Cause, CauseCode


class Hysteresis(msgspec.Struct):
    """A cause that is on or off. `streak` counts the samples in a row that speak for a change."""

    on: bool = False
    streak: int = 0

    def update(self, over: bool, under: bool, needed: int) -> bool:
        """Takes one sample: `over` the limit, `under` the margin, or neither. Returns True if the cause changed."""
        against = under if self.on else over
        self.streak = self.streak + 1 if against else 0
        if self.streak < needed:
            return False
        self.on, self.streak = not self.on, 0
        return True


class NodeHealthMonitor(msgspec.Struct):
    """The causes of Degraded on this node."""

    disk: Hysteresis = msgspec.field(default_factory=Hysteresis)
    disk_permille: int | None = None
    """Last measured disk usage."""
    disk_full_permille: int | None = None
    """The setting `disk_full`, which can raise the disk budget."""
    cpu: Hysteresis = msgspec.field(default_factory=Hysteresis)
    mem: Hysteresis = msgspec.field(default_factory=Hysteresis)
    loop: Hysteresis = msgspec.field(default_factory=Hysteresis)
    late: bool = False
    """True if a tick was late since the last sample."""
    problem: str = ""
    """A reason that holds as long as the samples have it."""

    def record_tick(self, late_ms: int, config: EngineConfig) -> None:
        """Records the delay of a tick."""
        if late_ms >= config.late_tick_ms:
            self.late = True

    def set_disk_full(self, permille: int | None, config: EngineConfig) -> list[str]:
        """Applies the setting `disk_full`; returns the recoveries, in words."""
        previous_budget = self._disk_budget(config)
        self.disk_full_permille = permille
        budget = self._disk_budget(config)
        # Hysteresis must not keep a node Degraded that never reached the new budget.
        if self.disk.on and budget > previous_budget and (self.disk_permille or 0) <= budget:
            self.disk = Hysteresis()
            return [f"disk_full raised to {_percent(budget)} %"]
        return []

    def _disk_budget(self, config: EngineConfig) -> int:
        return max(config.disk_budget_permille, self.disk_full_permille or 0)

    def sample(
        self, cpu: int | None, mem: int | None, config: EngineConfig, disk: int | None = None
    ) -> list[str]:
        """Takes a sample in permille; returns the recoveries, in words. Late ticks count for the sample that follows."""
        seconds = _seconds(config)
        recovered = []
        self.disk_permille = self.disk_permille if disk is None else disk
        margin = config.budget_margin_permille
        for name, cause, load, budget, below in (
            ("disk", self.disk, disk, self._disk_budget(config), config.disk_margin_permille),
            ("cpu", self.cpu, cpu, config.cpu_budget_permille, margin),
            ("memory", self.mem, mem, config.mem_budget_permille, margin),
        ):
            low = budget - below
            over, under = load is not None and load > budget, load is not None and load < low
            if cause.update(over, under, config.health_samples) and not cause.on:
                recovered.append(f"{name} back under {_percent(low)} % for {seconds}")
        if self.loop.update(self.late, not self.late, config.health_samples) and not self.loop.on:
            recovered.append(f"loop on time for {seconds}")
        self.late = False
        return recovered

    def causes(self, config: EngineConfig) -> dict[Cause, str]:
        """Returns the causes of Degraded, each with its words, the gravest first; empty if there are none."""
        seconds = _seconds(config)
        causes = {CauseCode.OTHER: self.problem} if self.problem else {}
        if self.disk.on and self.disk_permille is not None:
            used = f"{self.disk_permille // 10} %"
            budget = self._disk_budget(config)
            over = self.disk_permille > budget
            causes[CauseCode.DISK] = (
                f"disk {used} full" if over else f"disk was over {_percent(budget)} % full, now {used}"
            )
        if self.mem.on:
            causes[CauseCode.MEMORY] = f"memory over {_percent(config.mem_budget_permille)} % for {seconds}"
        if self.loop.on:
            causes[CauseCode.LOOP] = f"loop late by {config.late_tick_ms} ms or more for {seconds}"
        if self.cpu.on:
            causes[CauseCode.CPU] = f"cpu over {_percent(config.cpu_budget_permille)} % for {seconds}"
        return {Cause(code): words for code, words in causes.items()}


def _seconds(config: EngineConfig) -> str:
    return f"{config.health_samples * config.health_sample_interval_ms / 1000:g} s"


def _percent(permille: int) -> str:
    return f"{permille / 10:g}"
