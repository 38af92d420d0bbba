"""The demo's guided tour: a console panel with the next hint, the agents' build, and the latest notification."""

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tui.console.guide import GuideAction, GuideState, Hint, Notice
from tui.demo.faults import Faults
from tui.demo.sample_hosts import CPU_ALLOWANCE

NOTICE_S = 30.0
NOTES = (
    "disks and packages are sample data",
    f"load is measured per host; 100% CPU is {CPU_ALLOWANCE:g} cores",
)


class Step(NamedTuple):
    """One hint of the tour. Its `text` is shown until the action or event that `achievement` names has happened."""

    achievement: str
    text: str


STEPS = (
    Step("crash", "Look around: in a few seconds, a typo will break a service"),
    Step("logs", "Press {view_daemons}, then {log} on payments: its log shows why it crashed"),
    Step("drain", "In Fleet ({view_fleet}), select web-2 and press {op_drain} to drain its services"),
    Step("update", "Press {op_update} to update web-2: its agent restarts in place"),
    Step("resume", "Press {op_resume} to resume web-2 once it is back: it takes work again"),
    Step("freeze", "On the Map ({view_map}), select gateway and press {freeze} to freeze its agent"),
    Step("heal", "Watch it die and its lease move to another host, then press {heal} to heal"),
    Step("kill", "Select edge-2 and press {op_kill}: a signed kill crosses to another mesh"),
)
LAST_HINT = Hint(
    "Demo",
    "Safe to try: {freeze} freeze, {cut_node} cut off, {cut_mesh} cut mesh, {run} uptime, {patch} patch, {reboot} reboot",
)


class Tour:
    """Supplies the contents of the console's guide panel in the demo.

    `nodes` is the number of agents, and `build` is the build id that they were verified to run.
    """

    def __init__(
        self,
        build: str,
        nodes: int,
        steps: Sequence[Step],
        faults: Faults,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._build_summary = f"{nodes}/{nodes} agents started fresh ({build[:7]})"
        self._steps = steps
        self._faults = faults
        self._clock = clock
        self._achieved: set[str] = set()
        self._notice: Notice | None = None
        self._notice_until = 0.0

    def state(self) -> GuideState:
        notice = self._notice if self._clock() < self._notice_until else None
        faults = self._faults.describe()
        warning = Hint("Faults", "{heal} heals: " + faults) if faults else None
        return GuideState(self._hint(), self._build_summary, NOTES, notice, warning)

    def actions(self) -> Sequence[GuideAction]:
        return self._faults.actions()

    def _hint(self) -> Hint:
        for number, step in enumerate(self._steps, 1):
            if step.achievement not in self._achieved:
                return Hint(f"Demo {number}/{len(self._steps)}", step.text)
        return LAST_HINT

    def record(self, achievement: str) -> None:
        self._achieved.add(achievement)

    def add_notice(self, notice: Notice) -> None:
        """Shows a notice for NOTICE_S, in place of an earlier one."""
        self._notice = notice
        self._notice_until = self._clock() + NOTICE_S

    def dismiss(self) -> bool:
        was_shown = self.state().notice is not None
        self._notice = None
        return was_shown
