"""Drains this host for its turn in a job, and lifts the drain."""

import contextlib
from dataclasses import dataclass
from typing import Literal

from agent.chain.admin.admin_state import Job
from agent.jobs.gate_conditions import UnmetCondition
from agent.jobs.turn_state import TurnFailed
from agent.jobs.turn_tracker import TurnTracker
from agent.operations.assignments import Assignments
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import AdminOp
from agent.programs.reconciler.node_lifecycle import refusal
from agent.text.quantities import DEADLINE_MAX_MS
from discovery.wording import some_names

DRAIN_S = 300.0
"""Timeout for each phase of a drain: starting this host's daemons on other hosts, then stopping the local copies."""


@dataclass
class HostDrain:
    engine: Engine
    assignments: Assignments
    tracker: TurnTracker

    @property
    def is_active(self) -> bool:
        """True while this host is drained by this job, rather than by an operator."""
        drain = self.engine.loop.life.drain
        return drain is not None and drain.op_id == self.tracker.state.job

    @property
    def running_daemons(self) -> set[str]:
        """Names of the daemons that run on this host, including adopted units and containers."""
        return {*self.engine.daemons.names(), *self.engine.adoption.running}

    async def run(self, job: Job) -> None:
        """Moves this host's daemons to other hosts.

        If a replacement doesn't become healthy, the daemon stays on this host or returns to it, and TurnFailed is raised.
        """
        life = self.engine.loop.life
        # An operator's own drain is left alone, so that the job doesn't lift it afterwards.
        if life.drain is None or self.is_active:
            error = refusal(life.state, "drain", life.maintenance.state)
            if error:
                raise error
            self.tracker.state.drained = True
            await self.tracker.save()
            self.tracker.record(job, "drain", "done")
            if await self._not_taken_over():
                # The longest deadline keeps the local copies running until their replacements are healthy.
                await self._apply(job, "drain", DEADLINE_MAX_MS)
                await self._wait_for_replacements(job)
            await self._apply(job, "drain", round(DRAIN_S * 1000))
        await self.tracker.wait(self._still_running, DRAIN_S)

    async def lift(self, job: Job) -> None:
        await self._apply(job, "resume")
        self.tracker.record(job, "resume", "done")

    async def _apply(self, job: Job, op: Literal["drain", "resume"], deadline_ms: int | None = None) -> None:
        node = self.tracker.context.id
        await self.engine.apply_admin_op(AdminOp(op, node, deadline_ms, job.by, self.tracker.state.job))

    async def _wait_for_replacements(self, job: Job) -> None:
        """Waits until other hosts run this host's daemons. Moves a daemon with `count = 1` back if that fails."""
        try:
            await self.tracker.wait(self._not_taken_over, DRAIN_S)
        except TurnFailed as error:
            stopped = [spec.name for spec in self.assignments.moving_singles(error.blamed)]
            if not stopped:
                raise
            await self._take_back(job, stopped)
            raise TurnFailed(error.result, f"moved {some_names(stopped)} back: {error}") from None

    async def _take_back(self, job: Job, names: list[str]) -> None:
        """Stops the replacements of daemons with `count = 1`, and then lifts the drain, which starts them here again."""

        async def still_elsewhere() -> list[UnmetCondition]:
            running = await self.assignments.overlap.running_elsewhere(names)
            claimed = self.assignments.claimed_elsewhere(names)
            return [
                UnmetCondition(name, "still running on another host") for name in sorted(running | claimed)
            ]

        self.assignments.reclaim(names)
        # A host that doesn't respond mustn't keep the daemon down for good.
        with contextlib.suppress(TurnFailed):
            await self.tracker.wait(still_elsewhere, DRAIN_S)
        await self.lift(job)
        self.tracker.state.drained = False

    async def _not_taken_over(self) -> list[UnmetCondition]:
        state = self.engine.loop.state
        overlapping = {str(key) for key in state.daemons if state.overlaps(key)}
        # The baseline has only the daemons that were healthy before the job.
        singles = self.assignments.moving_singles(self.tracker.state.daemons)
        names = overlapping | await self.assignments.overlap.unreplaced(singles)
        return [UnmetCondition(name, "not healthy on another host") for name in sorted(names)]

    async def _still_running(self) -> list[UnmetCondition]:
        return [UnmetCondition(name, "still running") for name in sorted(self.running_daemons)]
