"""Runs this host's part of a rolling job (its turn): drain, run the command, reboot, check health, undrain.

Once started, the host continues without the node that coordinates the job. Progress is saved before each stage, so a
restarted agent continues where the previous process stopped. A host that failed stays drained.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path

import msgspec

from agent.chain.admin.admin_state import Job
from agent.chain.journal.effects import record_effect
from agent.context.node_context import NodeContext
from agent.core.lists.jobs import NOTHING_PENDING
from agent.core.ops.job_args import SETTLE_MS, SHORT_CHARS, PatchArgs
from agent.core.quantities import DEADLINE_MAX_MS
from agent.exec.remote_command import CommandExit, CommandRecord, RemoteCommand, last_output
from agent.exec.running_commands import describe_exit, node_variables, save_failed_output
from agent.host.log_query import escape_controls
from agent.jobs.gate_conditions import NAMES_MAX, UnmetCondition, unmet_text
from agent.jobs.health_gate import HealthGate
from agent.jobs.host_reboot import find_reboot_command, reboot_reason, run_quietly, with_cause
from agent.jobs.image_jobs import Jobs
from agent.jobs.image_turn import ImageTurn
from agent.jobs.job_state import (
    OUTPUT_CHARS,
    REASON_CHARS,
    SOURCES_MAX,
    HostStep,
    Progress,
    Stage,
    done_hosts,
)
from agent.jobs.patch_turn import PatchTurn, failed_units, packages_text, units_text
from agent.jobs.reboot_blockers import reboot_blockers, working_managers
from agent.jobs.running_tasks import RunningTasks
from agent.jobs.turn_state import COMMAND_FOLDER, STATE_FILE, Result, TurnFailed, TurnState
from agent.patches.package_state import join_messages
from agent.process.event_log import wall_ms
from agent.process.host_text import host_text
from agent.process.masking import Source, mask, mask_last_line
from agent.process.process_id import boot_id
from agent.process.system.disk_threads import run_on_disk, write_in_order
from agent.process.system.small_files import sync_folder, write_file
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import AdminOp
from agent.programs.reconciler.node_lifecycle import refusal
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.wording import some_names, span_text

logger = logging.getLogger(__name__)

POLL_S = 0.25
"""Polling interval during the first REPORT_WAIT_S seconds of a wait."""
SLOW_POLL_S = 1.0
"""Polling interval for long waits."""
DRAIN_S = 300.0
"""Timeout for each phase of a drain: starting this host's daemons on other hosts, then stopping the local copies."""
BLOCKED_S = 3600.0
"""Longest wait for package managers, shutdown inhibitors and running tasks to finish."""
DOWN_S = 300.0
"""Time for the host to go down after the reboot command."""
CHECK_S = 300.0
"""Timeout for services to become as healthy as before the job. A `--settle` above the default extends the timeout."""
DOWNLOAD_S = 3 * 3600.0
"""Timeout for downloading package lists and packages. apt itself never gives up on a server that trickles data."""
PLACEMENT_S = 3.0
"""Wait after a drain is lifted, so that other nodes can move daemons back to this host before copies are counted."""
PROBE_PAUSE_S = 2.0
"""Delay before failing checks are probed again."""
REPORT_WAIT_S = 10.0
"""Interval at which a waiting host reports what it is waiting for."""
OUTPUT_LINES = 20
LINE_CHARS = 300


class HostTurn:
    """Runs this host's part of a job, stage by stage.

    `report(step)` publishes progress to the other nodes. `jobs()` returns the listed jobs with their progress.
    """

    def __init__(
        self,
        context: NodeContext,
        engine: Engine,
        health: HealthGate,
        folder: Path,
        state: TurnState,
        report: Callable[[HostStep], Awaitable[None]],
        jobs: Callable[[], Jobs],
    ) -> None:
        self._context = context
        self._engine = engine
        self._health = health
        self._folder = folder
        self.state = state
        self._report = report
        self._jobs = jobs
        self._images = ImageTurn(context, health, folder, state, self._run_command)

    def _latest(self) -> tuple[Job, Progress] | None:
        """Returns this job with its progress; None if the job has been dropped from the job list."""
        return self._jobs().get(self.state.job)

    @property
    def ended(self) -> bool:
        return self.state.stage in ("done", "failed")

    @property
    def is_rebooting(self) -> bool:
        """True from the start of the reboot command until the host has booted."""
        return self.state.stage == "reboot" and bool(self.state.boot)

    @property
    def step(self) -> HostStep:
        """This host's current progress report for the other nodes."""
        state = self.state
        now_ms = wall_ms()
        return HostStep(
            job=state.job,
            host=id_text(self._context.id),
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
        )

    async def save(self) -> None:
        """Stores the state durably: power may be lost at any time."""
        await write_in_order(self._write, msgspec.json.encode(self.state))

    def _write(self, state: bytes) -> None:
        self._folder.mkdir(parents=True, mode=0o700, exist_ok=True)
        write_file(self._folder / STATE_FILE, state, durable=True)
        sync_folder(self._folder.parent)

    async def note_stop(self) -> None:
        """Records that the agent is shutting down during the job's reboot. Does nothing at other times.

        The next agent process takes this record as confirmation that the reboot has happened.
        """
        if self.is_rebooting:
            self.state.went_down = True
            await self.save()

    async def run(self, job: Job) -> None:
        """Runs the remaining stages, starting at the stored stage. Saves and reports progress after each stage."""
        stages = {
            "begin": self._begin,
            "drain": self._drain,
            "run": self._run,
            "reboot": self._reboot,
            "check": self._check,
        }
        await self._report(self.step)
        while not self.ended:
            logger.debug(
                "job %s: entering stage %s (attempt %d)", self.state.job, self.state.stage, self.state.attempt
            )
            try:
                self.state.stage = await stages[self.state.stage](job)
            except TurnFailed as error:
                self._fail(error.result, str(error), self._images.failure_advice(job, str(error)))
            except Refused as error:
                self._fail("refused", error.sentence)
            except OSError as error:
                self._fail("refused", str(error))
            if self.ended and job.args.images is not None:
                self.state.output = last_lines((await self._images.final_output()).encode())
            self.state.turn_from_ms = self.state.turn_from_ms or wall_ms()
            try:
                await self.save()
            except OSError as error:
                # Without stored progress, a restarted agent would repeat a stage.
                self._fail("refused", f"can't store its progress in {self._folder.parent}: {error.strerror}")
            await self._report(self.step)
        logger.debug("job %s: turn ended as %s", self.state.job, self.state.stage)

    def abort(self, reason: str) -> None:
        """Marks this host as failed in the job. For use when the task that ran the stages has died."""
        self._fail("refused", reason)

    def _fail(self, result: Result, reason: str, advice: str | None = None) -> None:
        """Marks this host as failed, and appends to `reason` what the job has changed on the host."""
        # The reason isn't logged, because it can quote a program's output.
        logger.debug("job %s: stage %s failed (result code %s)", self.state.job, self.state.stage, result)
        end = f"; it stays drained until `qd resume {self._context.name}`" if self._is_drained else ""
        if self.state.failed_turn is not None and self.state.stage == "check":
            end = f"; it must also recover from the failed job {self.state.failed_turn.job}{end}"
        if self.state.restarted:
            end = f"; restarted: {some_names(self.state.restarted, 3)[: REASON_CHARS // 5]}{end}"
        if self.state.packages:
            end = f"; its upgrade: {packages_text(self.state.packages, reason, REASON_CHARS // 3)}{end}"
        if advice:
            end = f"; {advice}{end}"[: REASON_CHARS * 4 // 5]
        self.state.stage = "failed"
        self.state.result = result
        self.state.reason = reason[: REASON_CHARS - len(end)] + end

    async def _report_activity(self, text: str | None) -> None:
        """Publishes what this host is doing or waiting for, if the text has changed."""
        if text != self.state.reason:
            self.state.reason = text
            await self._report(self.step)

    @property
    def _is_drained(self) -> bool:
        """True while this host is drained by this job, rather than by an operator."""
        drain = self._engine.loop.life.drain
        return drain is not None and drain.op_id == self.state.job

    @property
    def _is_cancelled(self) -> bool:
        latest = self._latest()
        if latest is None:
            return False
        job, _ = latest
        return job.wanted == "cancelled"

    def _stop_if_cancelled(self) -> None:
        """Raises TurnFailed if the job was cancelled before this host has changed anything."""
        if self.state.stage == "begin" and self._is_cancelled:
            raise TurnFailed("refused", "not started: the job was cancelled")

    # --- stages; each returns the next one

    async def _begin(self, job: Job) -> Stage:
        """Checks that this host has work and may safely start, and records the health baseline. Returns the next
        stage."""
        args = job.args
        if args.reboot == "always":
            # Fails before the drain if this agent may not reboot.
            await find_reboot_command(self._context.settings.reboot_command)
        skip_reason = None
        if args.patch is not None or args.images is not None:
            skip_reason = await self._prepare_upgrades(job)
        elif not args.argv and args.reboot == "needed" and await reboot_reason() is None:
            skip_reason = "no reboot is needed"
        if skip_reason is not None:
            return await self._skip(job, skip_reason)
        drains = args.drain and not self.state.skips_packages
        stops_daemons = drains and bool(self._engine.daemons.names())
        updates_images = args.images is not None and not args.images.rollback
        if args.patch is not None or updates_images or stops_daemons:
            # An upgrade or a drain can stop the database that a backup is reading.
            await self._wait_for_blockers(RunningTasks(self._context).blockers, "not started")
        await self._wait_for_earlier_hosts(job)
        await self._record_baseline(job)
        self._stop_if_cancelled()
        self._images.require_services(job)
        return "drain" if drains else self._stage_after_drain(job)

    async def _record_baseline(self, job: Job) -> None:
        # A retry keeps the first attempt's baseline, so that damage from that attempt still counts.
        has_baseline = self.state.services is not None
        if not has_baseline:
            await self._wait(lambda: self._health.record_baseline(self.state, self._batch(job)), CHECK_S)
            await self.save()

    async def _wait_for_earlier_hosts(self, job: Job) -> None:
        """Waits until the hosts that have finished the job are healthy, so that delayed damage doesn't spread."""
        try:
            await self._wait(self._unmet_on_done_hosts, self._check_s(job))
        except TurnFailed as error:
            self._stop_if_cancelled()
            raise TurnFailed(
                "refused", f"not started, because an earlier host has a new problem: {error}"
            ) from None

    async def _prepare_upgrades(self, job: Job) -> str | None:
        """Downloads packages and images. Returns the reason to skip this host, or None if it has work to do."""
        state = self.state
        # A scheduled window skips hosts that it can't patch. A retry is an operator's request, so it doesn't.
        in_window = job.window is not None and not self.state.attempt
        if in_window and self._is_out_of_service():
            return self._leave_out("drained or in maintenance")
        skip_reason: str | None = NOTHING_PENDING
        if job.args.patch is not None:
            skip_reason = await self._prepare_patch(job, job.args.patch, in_window)
        if job.args.images is None:
            return skip_reason

        if not job.args.images.rollback:
            await self._report_activity("downloading")
        await self._images.prepare(job, self._jobs())
        state.reason = None
        if state.image_work is not None:
            state.skips_packages = skip_reason is not None
            state.left_out = None
            return None
        may_be_pending = skip_reason == NOTHING_PENDING and bool(state.image_notes)
        return "nothing was updated" if may_be_pending else skip_reason

    async def _prepare_patch(self, job: Job, args: PatchArgs, in_window: bool) -> str | None:
        """Downloads the package upgrades. Returns the reason to install none, or None if there is work to do."""
        patch = self._patch_turn(job, args)
        plan = await patch.prepare(in_window=in_window)
        tolerated_error = plan.cause
        if tolerated_error == "unsupported":
            return self._leave_out("no known package manager")
        if tolerated_error is not None:
            return "not upgraded"  # no package source was reachable
        if plan.has_work or await self._is_reboot_due(job) or await self._are_restarts_due(job, patch):
            return None
        # A plan with a warning, such as an unreachable source, doesn't prove that the host is up to date.
        may_be_incomplete = bool(plan.note)
        return "no upgrade was found" if may_be_incomplete else NOTHING_PENDING

    def _is_out_of_service(self) -> bool:
        """Returns True if this host is in maintenance, or was drained by something other than this job."""
        life = self._engine.loop.life
        is_drained_by_others = life.drain is not None and not self._is_drained
        return life.maintenance.state != "active" or is_drained_by_others

    async def _are_restarts_due(self, job: Job, patch: PatchTurn) -> bool:
        """Returns True if the job must restart services that still run code which an earlier upgrade replaced."""
        await self._wait(patch.scan_stale_units, CHECK_S)
        # The reboot policy "never" forbids service restarts as well.
        return bool(patch.restartable) and job.args.reboot != "never"

    def _leave_out(self, reason: str) -> str:
        self.state.left_out = reason
        self.state.status = None
        return f"left out: {reason}"

    def _patch_turn(self, job: Job, args: PatchArgs) -> PatchTurn:
        async def run_command(argv: Sequence[str]) -> None:
            if RemoteCommand.find(self._command_folder) is None:
                await self._wait_for_blockers(working_managers, "not upgraded")
            await self._report_activity("downloading" if self.state.stage == "begin" else "upgrading")
            await self._run_command(job, argv, self._command_folder)
            self.state.reason = None

        return PatchTurn(
            self._context, self._folder, self.state, args, run_command, self._health.adopted_units()
        )

    @staticmethod
    async def _is_reboot_due(job: Job) -> bool:
        wanted = job.args.reboot
        return wanted == "always" or (wanted == "needed" and await reboot_reason() is not None)

    async def _skip(self, job: Job, reason: str) -> Stage:
        """Skips the job's work on this host, and returns the next stage.

        That is normally `done`. It is `check` (the health check) if an earlier attempt or an earlier failed job changed
        the host, which may still be broken.
        """
        logger.debug("job %s: nothing to do: %s", self.state.job, reason)
        if self.state.failed_turn is not None and self.state.left_out is None:
            await self._record_baseline(job)
        has_baseline = self.state.services is not None
        return "check" if has_baseline else self._end(reason)

    @staticmethod
    def _stage_after_drain(job: Job) -> Stage:
        return "run" if job.args.has_command else "reboot"

    async def _drain(self, job: Job) -> Stage:
        """Moves this host's daemons to other hosts. If a replacement doesn't become healthy, the local copy keeps
        running and this host fails the job."""
        life = self._engine.loop.life
        # An operator's own drain is left alone, so that the job doesn't lift it afterwards.
        if life.drain is None or self._is_drained:
            error = refusal(life.state, "drain", life.maintenance.state)
            if error:
                raise error
            self.state.drained = True
            await self.save()
            self._record(job, "drain", "done")
            if await self._not_taken_over():
                # The longest deadline keeps the local copies running until their replacements are healthy.
                await self._order_drain(job, DEADLINE_MAX_MS)
                await self._wait(self._not_taken_over, DRAIN_S)
            await self._order_drain(job, round(DRAIN_S * 1000))
        await self._wait(self._still_running, DRAIN_S)
        return self._stage_after_drain(job)

    async def _order_drain(self, job: Job, deadline_ms: int) -> None:
        await self._engine.apply_admin_op(
            AdminOp("drain", self._context.id, deadline_ms, job.by, self.state.job)
        )

    async def _not_taken_over(self) -> list[UnmetCondition]:
        state = self._engine.loop.state
        return [
            UnmetCondition(str(key), "not healthy on another host")
            for key in state.daemons
            if state.overlaps(key)
        ]

    async def _still_running(self) -> list[UnmetCondition]:
        return [UnmetCondition(name, "still running") for name in sorted(self._engine.daemons.names())]

    async def _run(self, job: Job) -> Stage:
        """Runs the job's command, image changes or package upgrade, and returns the next stage: `reboot` or `check`.

        If no reboot follows an upgrade, the services that run outdated code are restarted, unless the job's reboot
        policy is `never`.
        """
        if self.state.image_work == "planned":
            await self._images.switch(job)
            await self.save()
        if self.state.skips_packages:
            return "check"
        patch = None
        if job.args.patch is None:
            await self._run_command(job, job.args.argv, self._command_folder)
        else:
            patch = self._patch_turn(job, job.args.patch)
            await patch.upgrade()
        if await self._is_reboot_due(job):
            return "reboot"
        if patch is not None and job.args.reboot != "never":
            await self._wait(patch.scan_stale_units, CHECK_S)
            if patch.restartable:
                await self._wait_for_blockers(RunningTasks(self._context).blockers, "services not restarted")
            await patch.restart_units(self.save)
        return "check"

    async def _run_command(self, job: Job, argv: Sequence[str], folder: Path) -> None:
        """Starts a command, or reattaches to it after an agent restart, and waits for its exit.

        Raises TurnFailed if the command fails.
        """
        command = RemoteCommand.find(folder) or await self._start_command(job, argv, folder)
        # In the stage `begin` the command only downloads, so a cancel can safely interrupt it.
        while self.state.stage == "begin" and command.ending is None:
            if self._is_cancelled:
                command.terminate()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(command.wait(), SLOW_POLL_S)
        self._stop_if_cancelled()
        ending = await command.wait()
        logger.debug("job %s: command exited with status %s", self.state.job, ending.status)
        self.state.status = ending.status
        with log_and_ignore(logger, "reading a command's output", OSError):
            self.state.output = last_lines(await run_on_disk(last_output, command.folder, 8 * OUTPUT_CHARS))
        result, reason, code = describe_exit(ending, abandoned=False)
        self._record(job, "run", result, reason, code=code, status=None if code else ending.status)
        if ending.status != 0 or ending.timed_out:
            await run_on_disk(save_failed_output, self._context, command)
        self._raise_if_failed(ending)

    def _raise_if_failed(self, ending: CommandExit) -> None:
        """Raises TurnFailed unless the command exited with status 0 before its timeout."""
        if ending.monitor_error:
            raise TurnFailed("unreachable", f"the command's monitor failed: {ending.monitor_error}")
        if ending.status is None:
            raise TurnFailed("unreachable", "the command was killed externally, or its host went down")
        if ending.timed_out and self.state.stage == "begin":
            raise TurnFailed("timed_out", f"its download was stopped after {span_text(DOWNLOAD_S * 1000)}")
        if ending.timed_out:
            raise TurnFailed("timed_out", "the command was stopped at its time limit")
        if ending.status != 0:
            raise TurnFailed("done", f"exit {ending.status}")

    async def _start_command(self, job: Job, argv: Sequence[str], folder: Path) -> RemoteCommand:
        variables = node_variables(self._context)
        record = CommandRecord(self.state.job, job.by, "", "", wall_ms())
        timeout_s = None
        if self.state.stage == "begin":
            timeout_s = DOWNLOAD_S
        elif job.args.timeout_ms is not None:
            timeout_s = job.args.timeout_ms / 1000
        self._record(job, "run", None)
        try:
            return await RemoteCommand.start(folder, record, argv, variables, timeout_s)
        except Refused as error:
            self._record(job, "run", "refused", error.sentence)
            raise

    def _record(
        self, job: Job, op: str, result: str | None, reason: str | None = None, **ending: object
    ) -> None:
        """Writes a change that the job makes to this host into the audit journal."""
        if op == "run" and self.state.stage != "run":
            return  # a download or a cleanup changes no service
        command = str(job.args) if op == "run" else ""
        record_effect(self._context.journal, op, self.state.job, job.by, result, reason, command, **ending)

    @property
    def _command_folder(self) -> Path:
        return self._folder / COMMAND_FOLDER

    async def _reboot(self, job: Job) -> Stage:
        """Reboots the host, which ends this process. Raises TurnFailed if the host doesn't go down.

        After the boot, the new agent process calls this method again. That call detects the completed reboot, and
        returns the next stage, `check`.
        """
        state = self.state
        if state.boot and (state.went_down or state.boot != boot_id()):
            state.rebooted = True
            self._record(job, "reboot", "done")
            return "check"
        argv = await find_reboot_command(self._context.settings.reboot_command)
        await self._wait_until_safe_to_reboot()
        state.boot = boot_id()
        await self.save()
        self._record(job, "reboot", None)
        logger.debug("job %s: running the reboot command", state.job)
        status, output = await run_quietly(argv)
        if status != 0:
            text = f"{argv[0]} failed: {last_line(output) or f'exit {status}'}"
            failure = TurnFailed("refused", await with_cause(text))
        else:
            await asyncio.sleep(DOWN_S)  # a successful reboot stops the agent during this sleep
            text = f"it did not go down within {DOWN_S:g} s after `{argv[0]}`"
            failure = TurnFailed("timed_out", await with_cause(text))
        state.boot = ""
        self._record(job, "reboot", "refused", str(failure))
        raise failure

    async def _wait_until_safe_to_reboot(self) -> None:
        tasks = RunningTasks(self._context)

        async def find_blockers() -> list[str]:
            return [*await reboot_blockers(), *await tasks.blockers()]

        await self._wait_for_blockers(find_blockers, "not rebooted")

    async def _wait_for_blockers(self, find: Callable[[], Awaitable[list[str]]], outcome: str) -> None:
        """Polls `find` until it returns no blocking program. Raises TurnFailed, with `outcome` as the start of the
        message, after BLOCKED_S or when the job is cancelled."""
        state = self.state
        # A restart of the agent doesn't extend the wait.
        waited_ms = 0 if state.waits_from_ms is None else max(0, wall_ms() - state.waits_from_ms)
        until = time.monotonic() + BLOCKED_S - waited_ms / 1000
        while blockers := await find():
            names = some_names(blockers, NAMES_MAX)
            logger.debug("job %s waits for %s", state.job, names)
            if self._is_cancelled:
                raise TurnFailed("refused", f"{outcome}: the job was cancelled while it waited for {names}")
            if time.monotonic() >= until:
                raise TurnFailed("timed_out", f"{outcome}: waited {span_text(BLOCKED_S * 1000)} for {names}")
            if state.waits_from_ms is None:
                state.waits_from_ms = wall_ms()
                await self.save()
            await self._report_activity(f"waiting for {names}")
            await asyncio.sleep(2 * SLOW_POLL_S)
        await self._end_blocked_wait()

    async def _end_blocked_wait(self) -> None:
        """Reports that this host has stopped waiting for other programs, such as a package manager.

        The wait is subtracted from the time that the host has spent on the job.
        """
        state = self.state
        if state.turn_from_ms and state.waits_from_ms:
            state.turn_from_ms += wall_ms() - state.waits_from_ms
        if state.waits_from_ms is not None:
            state.waits_from_ms = None
            state.reason = None
            await self.save()
            await self._report(self.step)

    async def _check(self, job: Job) -> Stage:
        """Waits until everything is as healthy as before the job. Lifts the drain only once local services are
        healthy."""
        state = self.state
        health = self._health
        timeout_s = self._check_s(job) + state.start_delays_ms / 1000
        await self._wait(self._missing_mesh, CHECK_S)
        await self._wait(lambda: self._unmet_locally(job), timeout_s)
        if self._is_drained:
            logger.debug("job %s: local services are healthy, lifting the drain", state.job)
            await self._engine.apply_admin_op(AdminOp("resume", self._context.id, None, job.by, state.job))
            self._record(job, "resume", "done")
        if state.daemons:
            await asyncio.sleep(PLACEMENT_S)
        await self._wait(lambda: self._unmet(job), timeout_s)
        await self._images.confirm(job)
        if job.args.patch is not None and not state.skips_packages:
            await self._patch_turn(job, job.args.patch).finish()
        gone = await health.stopped_manual_services(state) if state.rebooted else []
        return self._end(
            f"not enabled, so not started again: {some_names(gone, NAMES_MAX)}" if gone else None
        )

    def _end(self, reason: str | None) -> Stage:
        self.state.result = "done"
        self.state.reason = join_messages(
            reason, self._images.result_text(), units_text(self.state), self.state.remark
        )
        return "done"

    # --- health gate

    @staticmethod
    def _check_s(job: Job) -> float:
        return CHECK_S + max(0, job.args.settling_ms - SETTLE_MS) / 1000

    def _batch(self, job: Job) -> Collection[str]:
        """Returns the ids of all hosts in this host's batch, including this host."""
        me = id_text(self._context.id)
        return next(batch for batch in job.args.batches if me in batch)

    async def _missing_mesh(self) -> list[UnmetCondition]:
        return [] if self._engine.loop.life.joined else [UnmetCondition("the mesh", "not found yet")]

    async def _unmet_locally(self, job: Job) -> list[UnmetCondition]:
        """Returns the local services that are worse than before the job. Raises TurnFailed if a unit has failed
        after an upgrade: systemd won't start that unit again, so waiting would only delay the alert."""
        unmet = await self._health.unmet_locally(self.state, job.args.settling_ms)
        await self._images.raise_if_broken(unmet)
        # During a boot, a later unit may still start one that has failed.
        if job.args.patch is None or self.state.rebooted:
            return unmet
        failed = await failed_units(unmet)
        if failed:
            logger.debug("job %s fails without waiting: %s", self.state.job, unmet_text(failed))
            # Scripts know a failed health gate by this result.
            raise TurnFailed("timed_out", f"{unmet_text(failed)} after the upgrade")
        return unmet

    async def _unmet(self, job: Job) -> list[UnmetCondition]:
        """Returns what is less healthy than before the job; empty if the job may continue.

        Examines services and daemons, then URL and command checks, then the hosts that have already finished. Stops at
        the first of these steps that finds a problem.
        """
        here = await self._health.unmet(self.state, job.args.settling_ms, self._batch(job))
        if here or not job.args.settling_ms:
            return here
        failing = await self._health.failing_checks(self.state)
        if failing:
            await asyncio.sleep(PROBE_PAUSE_S)
            return failing
        return await self._unmet_on_done_hosts()

    async def _unmet_on_done_hosts(self) -> list[UnmetCondition]:
        latest = self._latest()
        if latest is None:
            return []
        job, progress = latest
        hosts = done_hosts(job, progress)
        if not hosts or not job.args.settling_ms:  # `--settle 0` turns this comparison off
            return []
        return await self._health.unmet_on_done_hosts(self.state.job, hosts)

    async def _wait(
        self, find_unmet: Callable[[], Awaitable[list[UnmetCondition]]], timeout_s: float
    ) -> None:
        """Polls `find_unmet` until it returns nothing. After `timeout_s`, raises TurnFailed with the unmet
        conditions."""
        began = reported_at = time.monotonic()
        while unmet := await find_unmet():
            self._stop_if_cancelled()
            now = time.monotonic()
            if now - began >= timeout_s:
                causes = await self._health.problems_elsewhere({condition.name for condition in unmet})
                raise TurnFailed(
                    "timed_out", "; ".join([f"{unmet_text(unmet)} after {timeout_s:g} s", *causes])
                )
            if now - reported_at >= REPORT_WAIT_S:
                reported_at = now
                await self._report_activity(unmet_text(unmet))
            await asyncio.sleep(POLL_S if now - began < REPORT_WAIT_S else SLOW_POLL_S)
        self.state.reason = None


def last_lines(output: bytes) -> str | None:
    """Returns the last non-blank lines of a command's output; None if there are none.

    Secrets are masked, and control characters are escaped.
    """
    lines = [line for line in output.splitlines() if line.strip()][-OUTPUT_LINES:]
    texts = [escape_controls(mask(Source.JOB_OUTPUT, host_text(line.rstrip()))) for line in lines]
    texts = [text if len(text) <= LINE_CHARS else f"{text[: LINE_CHARS - 1]}…" for text in texts]
    while len("\n".join(texts)) > OUTPUT_CHARS:
        del texts[0]
    return "\n".join(texts) or None


def last_line(text: str) -> str:
    """Returns the last non-blank line, with secrets masked and control characters replaced by `?`."""
    line = mask_last_line(Source.HOST_COMMAND, text, max_chars=200)
    return "".join(char if char.isprintable() else "?" for char in line)
