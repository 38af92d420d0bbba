"""Decides whether this node is Degraded, from its disk, memory and CPU usage and from late ticks.

Each cause has hysteresis, so that a load near its budget doesn't flap. Three consecutive samples over the budget turn
the cause on, and three below the budget minus a margin turn it off. A missing measurement resets the count. A pause of
the process counts as one late sample, however long it was.
"""

import msgspec

from agent.programs.reconciler.tuning import EngineConfig
from discovery.lifecycle import Cause, CauseCode


class Hysteresis(msgspec.Struct):
    """A flag that flips only after several consecutive samples disagree with it. `streak` counts these samples."""

    on: bool = False
    streak: int = 0

    def update(self, over: bool, under: bool, needed: int) -> bool:
        """Adds a sample, and returns True if the flag flipped.

        The flag turns on after `needed` consecutive `over` samples, and off after as many `under` samples.
        """
        disagrees = under if self.on else over
        self.streak = self.streak + 1 if disagrees else 0
        if self.streak < needed:
            return False
        self.on = not self.on
        self.streak = 0
        return True


class NodeHealthMonitor(msgspec.Struct):
    """Tracks the resource problems that make this node Degraded."""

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
    """A problem other than load from the latest `SelfHealth` event. Applies without hysteresis."""

    def record_tick(self, late_ms: int, config: EngineConfig) -> None:
        """Records how late an iteration of the node loop started."""
        if late_ms >= config.late_tick_ms:
            self.late = True

    def set_disk_full(self, permille: int | None, config: EngineConfig) -> list[str]:
        """Applies the `disk_full` setting. Returns a recovery message if the new limit resolves a disk problem."""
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
        """Records CPU, memory and disk usage in permille. Returns a message for each problem that is now over.

        Also records whether the node loop has run late since the previous call, which is a problem if it persists.
        """
        window = _window_text(config)
        recovered = []
        self.disk_permille = self.disk_permille if disk is None else disk
        margin = config.budget_margin_permille
        for name, cause, load, budget, cause_margin in (
            ("disk", self.disk, disk, self._disk_budget(config), config.disk_margin_permille),
            ("cpu", self.cpu, cpu, config.cpu_budget_permille, margin),
            ("memory", self.mem, mem, config.mem_budget_permille, margin),
        ):
            recovery_level = budget - cause_margin
            over = load is not None and load > budget
            under = load is not None and load < recovery_level
            if cause.update(over, under, config.health_samples) and not cause.on:
                recovered.append(f"{name} back under {_percent(recovery_level)} % for {window}")
        if self.loop.update(self.late, not self.late, config.health_samples) and not self.loop.on:
            recovered.append(f"loop on time for {window}")
        self.late = False
        return recovered

    def is_routine(self, cpu: int | None, mem: int | None, disk: int | None, config: EngineConfig) -> bool:
        """Returns True if this sample would neither start, continue nor end a problem."""
        flags = (self.disk, self.cpu, self.mem, self.loop)
        if self.late or self.problem or any(flag.on or flag.streak for flag in flags):
            return False
        return (
            (cpu or 0) <= config.cpu_budget_permille
            and (mem or 0) <= config.mem_budget_permille
            and (disk or 0) <= self._disk_budget(config)
        )

    def causes(self, config: EngineConfig) -> dict[Cause, str]:
        """Returns the reasons why the node is Degraded, each with its message, most severe first."""
        window = _window_text(config)
        causes = {CauseCode.OTHER: self.problem} if self.problem else {}
        if self.disk.on and self.disk_permille is not None:
            used = f"{self.disk_permille // 10} %"
            budget = self._disk_budget(config)
            over = self.disk_permille > budget
            causes[CauseCode.DISK] = (
                f"disk {used} full" if over else f"disk was over {_percent(budget)} % full, now {used}"
            )
        if self.mem.on:
            causes[CauseCode.MEMORY] = f"memory over {_percent(config.mem_budget_permille)} % for {window}"
        if self.loop.on:
            causes[CauseCode.LOOP] = f"loop late by {config.late_tick_ms} ms or more for {window}"
        if self.cpu.on:
            causes[CauseCode.CPU] = f"cpu over {_percent(config.cpu_budget_permille)} % for {window}"
        return {Cause(code): message for code, message in causes.items()}


def _window_text(config: EngineConfig) -> str:
    return f"{config.health_samples * config.health_sample_interval_ms / 1000:g} s"


def _percent(permille: int) -> str:
    return f"{permille / 10:g}"
