"""Stores and reports the progress of this host's turn in a job, including what the turn waits for."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from agent.chain.admin.admin_state import Job
from agent.chain.journal.effects import record_effect
from agent.context.node_context import NodeContext
from agent.jobs.gate_conditions import (
    NAMES_MAX,
    UnmetCondition,
    blamed_names,
    extra_wait_s,
    unmet_text,
    with_last_findings,
)
from agent.jobs.health_gate import HealthGate
from agent.jobs.image_jobs import Jobs
from agent.jobs.job_state import REASON_CHARS, SOURCES_MAX, HostStep, Progress, allowed_away_ms
from agent.jobs.turn_state import STATE_FILE, TurnFailed, TurnState, packages_text
from agent.protocol.ops.job_args import SHORT_CHARS
from agent.system.files.disk_threads import write_in_order
from agent.system.files.small_files import sync_folder, write_file
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text
from discovery.time_units import HOUR_S
from discovery.wording import some_names, span_text

logger = logging.getLogger(__name__)

POLL_S = 0.25
"""Polling interval during the first REPORT_WAIT_S seconds of a wait."""
SLOW_POLL_S = 1.0
"""Polling interval for long waits."""
BLOCKED_S = HOUR_S
"""Longest wait for package managers, shutdown inhibitors and running tasks to finish."""
REPORT_WAIT_S = 10.0
"""Interval at which a waiting host reports what it is waiting for."""


@dataclass
class TurnTracker:
    """Saves this host's progress in one attempt at a job to `folder`, and reports the progress to the other nodes."""

    context: NodeContext
    health: HealthGate
    folder: Path
    state: TurnState
    publish: Callable[[HostStep], Awaitable[None]]
    """Sends a progress report to the other nodes."""
    jobs: Callable[[], Jobs]
    """Returns the listed jobs with their progress."""

    def latest(self) -> tuple[Job, Progress] | None:
        """Returns this job with its progress; None if the job has been dropped from the job list."""
        return self.jobs().get(self.state.job)

    @property
    def ended(self) -> bool:
        return self.state.stage in ("done", "failed")

    @property
    def step(self) -> HostStep:
        """This host's current progress report for the other nodes."""
        state = self.state
        now_ms = wall_ms()
        return HostStep(
            job=state.job,
            host=id_text(self.context.id),
            stage=state.stage,
            result=state.result,
            status=state.status,
            reason=state.reason[:REASON_CHARS] if state.reason else None,
            output=state.output if self.ended else None,
            upgraded=len(state.packages) if self.ended else 0,
            packages=packages_text(state.packages) if self.ended and state.packages else None,
            restarted=len(state.restarted),
            unread=[name[:SHORT_CHARS] for name in state.unread[:SOURCES_MAX] if self.ended],
            images=state.images,
            left_out=state.left_out,
            attempt=state.attempt,
            drained=state.drained,
            rebooted=state.rebooted,
            turn_ms=max(0, (state.waits_from_ms or now_ms) - (state.turn_from_ms or now_ms)),
            waits=state.waits_from_ms is not None and not self.ended,
            began_ms=state.began_ms,
            at_ms=now_ms,
            away_ms=allowed_away_ms(self.context.host_settings.current.back_within),
        )

    async def save(self) -> None:
        """Stores the state durably: power may be lost at any time."""
        await write_in_order(self._write, msgspec.json.encode(self.state))

    def _write(self, state: bytes) -> None:
        self.folder.mkdir(parents=True, mode=0o700, exist_ok=True)
        write_file(self.folder / STATE_FILE, state, durable=True)
        sync_folder(self.folder.parent)

    async def report(self) -> None:
        await self.publish(self.step)

    async def report_activity(self, text: str | None) -> None:
        """Publishes what this host is doing or waiting for, if the text has changed."""
        if text != self.state.reason:
            self.state.reason = text
            await self.report()

    def record(
        self, job: Job, op: str, result: str | None, reason: str | None = None, **ending: object
    ) -> None:
        """Writes a change that the job makes to this host into the audit journal."""
        if op == "run" and self.state.stage != "run":
            return  # a download or a cleanup changes no service
        command = str(job.args) if op == "run" else ""
        record_effect(self.context.journal, op, self.state.job, job.by, result, reason, command, **ending)

    @property
    def is_cancelled(self) -> bool:
        latest = self.latest()
        if latest is None:
            return False
        job, _ = latest
        return job.wanted == "cancelled"

    def stop_if_cancelled(self) -> None:
        """Raises TurnFailed if the job was cancelled before this host has changed anything."""
        if self.state.stage == "begin" and self.is_cancelled:
            raise TurnFailed("refused", "not started: the job was cancelled")

    async def wait(self, find_unmet: Callable[[], Awaitable[list[UnmetCondition]]], timeout_s: float) -> None:
        """Polls `find_unmet` until it returns no unmet conditions, and raises TurnFailed with them after `timeout_s`.

        The timeout is extended while a container's health check has no result yet.
        """
        began = reported_at = time.monotonic()
        unmet: list[UnmetCondition] = []
        while latest := await find_unmet():
            unmet = with_last_findings(latest, unmet)
            self.stop_if_cancelled()
            now = time.monotonic()
            limit_s = timeout_s + extra_wait_s(unmet)
            if now - began >= limit_s:
                causes = await self.health.problems_elsewhere({condition.name for condition in unmet})
                reason = "; ".join([f"{unmet_text(unmet)} after {limit_s:g} s", *causes])
                raise TurnFailed("timed_out", reason, blamed_names(unmet))
            if now - reported_at >= REPORT_WAIT_S:
                reported_at = now
                await self.report_activity(unmet_text(unmet))
            await asyncio.sleep(POLL_S if now - began < REPORT_WAIT_S else SLOW_POLL_S)
        self.state.reason = None

    async def wait_for_blockers(self, find: Callable[[], Awaitable[list[str]]], outcome: str) -> None:
        """Polls `find` until it returns no blocking program. Raises TurnFailed, with `outcome` as the start of the
        message, after BLOCKED_S or when the job is cancelled."""
        state = self.state
        # A restart of the agent doesn't extend the wait.
        waited_ms = 0 if state.waits_from_ms is None else max(0, wall_ms() - state.waits_from_ms)
        until = time.monotonic() + BLOCKED_S - waited_ms / 1000
        while blockers := await find():
            names = some_names(blockers, NAMES_MAX)
            logger.debug("job %s waits for %s", state.job, names)
            if self.is_cancelled:
                raise TurnFailed("refused", f"{outcome}: the job was cancelled while it waited for {names}")
            if time.monotonic() >= until:
                raise TurnFailed("timed_out", f"{outcome}: waited {span_text(BLOCKED_S * 1000)} for {names}")
            if state.waits_from_ms is None:
                state.waits_from_ms = wall_ms()
                await self.save()
            await self.report_activity(f"waiting for {names}")
            await asyncio.sleep(2 * SLOW_POLL_S)

        # The wait doesn't count towards the time that the host has spent on the job.
        if state.turn_from_ms and state.waits_from_ms:
            state.turn_from_ms += wall_ms() - state.waits_from_ms
        if state.waits_from_ms is not None:
            state.waits_from_ms = None
            state.reason = None
            await self.save()
            await self.report()
