"""Runs this host's part of a rolling job (its turn): drain, run the command, reboot, check health, undrain.

Once started, the host continues without the node that coordinates the job. Progress is saved before each stage, so a
restarted agent continues where the previous process stopped. A host that failed stays drained.
"""

import asyncio
import logging
from collections.abc import Collection
from functools import partial

from agent.chain.admin.admin_state import Job
from agent.host.services.service import Service
from agent.jobs.cluster_health import read_clusters, worse_clusters
from agent.jobs.gate_conditions import NAMES_MAX, UnmetCondition, blamed_names, unmet_text
from agent.jobs.host_drain import HostDrain
from agent.jobs.host_reboot import find_reboot_command, last_line, reboot_reason, run_quietly, with_cause
from agent.jobs.image_jobs import recovered_by
from agent.jobs.image_turn import ImageTurn
from agent.jobs.job_state import REASON_CHARS, Stage, done_hosts
from agent.jobs.patch_turn import PatchTurn, failed_units, units_text
from agent.jobs.reboot_blockers import reboot_blockers
from agent.jobs.running_tasks import RunningTasks
from agent.jobs.turn_commands import last_lines, run_command
from agent.jobs.turn_state import COMMAND_FOLDER, Result, TurnFailed, packages_text
from agent.jobs.turn_tracker import TurnTracker
from agent.operations.assignments import Assignments
from agent.patches.package_state import join_messages
from agent.patches.restart_rules import restarted_by_scripts
from agent.programs.engine import Engine
from agent.protocol.lists.jobs import NOTHING_PENDING, NOTHING_UPDATED
from agent.protocol.lists.services import failed_reload_text, unsafe_stop_text
from agent.protocol.ops.job_args import SETTLE_MS, PatchArgs
from agent.system.files.path_calls import call_on_path
from agent.system.processes.process_id import boot_id
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.time_units import HOUR_S
from discovery.wording import some_names

logger = logging.getLogger(__name__)

DOWN_S = 300.0
"""Time for the host to go down after the reboot command, unless its `back_within` is longer."""
CHECK_S = 300.0
"""Timeout for services to become as healthy as before the job. A `--settle` above the default extends the timeout."""
CLUSTER_S = HOUR_S
"""Timeout for Ceph and Proxmox to become as healthy as before the job."""
PLACEMENT_S = 3.0
"""Wait after a drain is lifted, so that other nodes can move daemons back to this host before copies are counted."""
PROBE_PAUSE_S = 2.0
"""Delay before failing checks are probed again."""


class HostTurn:
    """Runs this host's part of a job, stage by stage. `rolled_back` identifies the images that hosts have rolled back."""

    def __init__(
        self, tracker: TurnTracker, engine: Engine, assignments: Assignments, rolled_back: list[str]
    ) -> None:
        self.tracker = tracker
        self.state = tracker.state
        self._context = tracker.context
        self._health = tracker.health
        self._engine = engine
        self._images = ImageTurn(tracker, rolled_back)
        self._host_drain = HostDrain(engine, assignments, tracker)

    @property
    def is_rebooting(self) -> bool:
        """True from the start of the reboot command until the host has booted."""
        return self.state.stage == "reboot" and bool(self.state.boot)

    async def note_stop(self) -> None:
        """Records that the agent is shutting down during the job's reboot. Does nothing at other times.

        The next agent process takes this record as confirmation that the reboot has happened.
        """
        if self.is_rebooting:
            self.state.went_down = True
            await self.tracker.save()

    async def run(self, job: Job) -> None:
        """Runs the remaining stages, starting at the stored stage. Saves and reports progress after each stage."""
        stages = {
            "begin": self._begin,
            "drain": self._drain,
            "run": self._run,
            "reboot": self._reboot,
            "check": self._check,
        }
        blamed: Collection[str] = ()
        await self.tracker.report()
        while not self.tracker.ended:
            logger.debug(
                "job %s: entering stage %s (attempt %d)", self.state.job, self.state.stage, self.state.attempt
            )
            try:
                self.state.stage = await stages[self.state.stage](job)
            except TurnFailed as error:
                blamed = error.blamed
                self.fail(error.result, str(error), self._images.failure_advice(job, str(error)))
            except Refused as error:
                self.fail("refused", error.sentence)
            except OSError as error:
                self.fail("refused", str(error))
            if self.tracker.ended and job.args.images is not None:
                await self._images.record_working_services(blamed)
                self.state.output = last_lines((await self._images.final_output()).encode())
            self.state.turn_from_ms = self.state.turn_from_ms or wall_ms()
            try:
                await self.tracker.save()
            except OSError as error:
                # Without stored progress, a restarted agent would repeat a stage.
                folder = self.tracker.folder.parent
                self.fail("refused", f"can't store its progress in {folder}: {error.strerror}")
            await self.tracker.report()
        logger.debug("job %s: turn ended as %s", self.state.job, self.state.stage)

    def fail(self, result: Result, reason: str, advice: str | None = None) -> None:
        """Marks this host as failed, and appends to `reason` what the job has changed on the host."""
        # The reason isn't logged, because it can quote a program's output.
        logger.debug("job %s: stage %s failed (result code %s)", self.state.job, self.state.stage, result)
        end = ""
        if self._host_drain.is_active:
            end = f"; it stays drained until `qd resume {self._context.name}`"
            stopped = sorted(self.state.daemons.keys() - self._host_drain.running_daemons)
            if stopped:
                end += f", with {some_names(stopped, 3)[: REASON_CHARS // 8]} stopped"
        earlier = self.state.failed_turn
        if earlier is not None and self.state.stage == "check" and not self._was_recovered(earlier.job):
            end = f"; it must also recover from the failed job {earlier.job}{end}"
        if self.state.restarted:
            end = f"; restarted: {some_names(self.state.restarted, 3)[: REASON_CHARS // 5]}{end}"
        if self.state.packages:
            end = f"; its upgrade: {packages_text(self.state.packages, reason, REASON_CHARS // 3)}{end}"
        if advice:
            end = f"; {advice}{end}"[: REASON_CHARS * 4 // 5]
        self.state.stage = "failed"
        self.state.result = result
        self.state.reason = reason[: REASON_CHARS - len(end)] + end

    def _was_recovered(self, job_id: str) -> bool:
        jobs = self.tracker.jobs()
        return job_id in jobs and recovered_by(jobs, job_id) is not None

    # --- stages; each returns the next one

    async def _begin(self, job: Job) -> Stage:
        """Checks that this host has work and may safely start, and records the health baseline."""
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
        stops_daemons = drains and bool(self._host_drain.running_daemons)
        if args.reboot != "never" and not args.has_command:
            self._refuse_to_stop(await self._failed_reloads(job), "not rebooted")
        updates_images = args.images is not None and not args.images.rollback
        if args.patch is not None or updates_images or stops_daemons:
            # An upgrade or a drain can stop the database that a backup is reading.
            await self.tracker.wait_for_blockers(RunningTasks(self._context).blockers, "not started")
        await self._wait_for_earlier_hosts(job)
        await self._record_baseline(job)
        self.tracker.stop_if_cancelled()
        self._images.require_services(job)
        return "drain" if drains else self._stage_after_drain(job)

    async def _record_baseline(self, job: Job) -> None:
        """Records the health of this host, and of its Ceph and Proxmox clusters, for the health gate."""
        state = self.state
        if state.services is not None:
            return  # A retry keeps the first attempt's baseline, so that damage from that attempt still counts.
        if job.args.images is None or job.args.patch is not None:
            clusters, unread = await read_clusters(await self._running_units())
            # A repeated job must not accept the damage of the failed one.
            earlier = state.failed_turn.clusters if state.failed_turn else {}
            state.clusters = {name: earlier.get(name, problems) for name, problems in clusters.items()}
            if unread and job.args.settle_ms is None:
                fix = "fix that, or allow a fixed time for the cluster's recovery with --settle"
                raise TurnFailed("refused", f"not started: {unmet_text(unread)}; {fix}")
        await self.tracker.wait(lambda: self._health.record_baseline(state, self._batch(job)), CHECK_S)
        await self.tracker.save()

    async def _running_units(self) -> dict[str, Service]:
        """Returns the running units by name. Raises TurnFailed if systemd doesn't respond in time."""
        units: dict[str, Service] = {}
        await self.tracker.wait(lambda: self._health.read_running_units(units), CHECK_S)
        return units

    async def _failed_reloads(self, job: Job) -> list[str]:
        """Returns the units whose last reload failed, and which therefore probably wouldn't start again."""
        units = {} if job.args.force else await self._running_units()
        return [name for name, unit in units.items() if unit.reload_failed]

    def _refuse_to_stop(self, units: Collection[str], outcome: str) -> None:
        if units:
            raise TurnFailed("refused", f"{outcome}: {failed_reload_text(units, self._context.name)}")

    async def _wait_for_earlier_hosts(self, job: Job) -> None:
        """Waits until the hosts that have finished the job are healthy, so that delayed damage doesn't spread."""
        try:
            await self.tracker.wait(self._unmet_on_done_hosts, self._check_s(job))
        except TurnFailed as error:
            self.tracker.stop_if_cancelled()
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
            await self.tracker.report_activity("downloading")
        await self._images.prepare(job)
        state.reason = None
        if state.image_work is not None:
            state.skips_packages = skip_reason is not None
            state.left_out = None
            return None
        may_be_pending = skip_reason == NOTHING_PENDING and bool(state.image_notes)
        return NOTHING_UPDATED if may_be_pending else skip_reason

    async def _prepare_patch(self, job: Job, args: PatchArgs, in_window: bool) -> str | None:
        """Downloads the package upgrades. Returns the reason to install none, or None if there is work to do."""
        patch = PatchTurn(self.tracker, job, args)
        plan = await patch.prepare(in_window=in_window)
        if plan.cause == "unsupported":
            return self._leave_out("no known package manager")
        if plan.cause == "no_source":
            return "not upgraded"
        installed = [package.name for package in plan.packages if package.before]
        if installed and (units := await self._failed_reloads(job)):
            find = partial(restarted_by_scripts, installed, units)
            restarted = await call_on_path("/var/lib", find, timeout_s=CHECK_S)
            self._refuse_to_stop(restarted, "not upgraded, because a package restarts its service")
        if plan.has_work or await self._is_reboot_due(job) or await self._are_restarts_due(job, patch):
            return None
        # A plan with a warning, such as an unreachable source, doesn't prove that the host is up to date.
        may_be_incomplete = bool(plan.note)
        return "no upgrade was found" if may_be_incomplete else NOTHING_PENDING

    def _is_out_of_service(self) -> bool:
        """Returns True if this host is in maintenance, or was drained by something other than this job."""
        life = self._engine.loop.life
        is_drained_by_others = life.drain is not None and not self._host_drain.is_active
        return life.maintenance.state != "active" or is_drained_by_others

    async def _are_restarts_due(self, job: Job, patch: PatchTurn) -> bool:
        """Returns True if the job must restart services that still run code which an earlier upgrade replaced."""
        await self.tracker.wait(patch.scan_stale_units, CHECK_S)
        # The reboot policy "never" forbids service restarts as well.
        return bool(patch.restartable) and job.args.reboot != "never"

    def _leave_out(self, reason: str) -> str:
        self.state.left_out = reason
        self.state.status = None
        return f"left out: {reason}"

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
        adopted = self._health.adopted_units() if self._host_drain.running_daemons else []
        if adopted and (units := [unit for unit in await self._failed_reloads(job) if unit in adopted]):
            raise TurnFailed("refused", f"not drained: {unsafe_stop_text(units, self._context.name)}")
        await self._host_drain.run(job)
        return self._stage_after_drain(job)

    async def _run(self, job: Job) -> Stage:
        """Runs the job's command, image changes or package upgrade, and returns the next stage: `reboot` or `check`.

        If no reboot follows an upgrade, the services that run outdated code are restarted, unless the job's reboot
        policy is `never`.
        """
        if self.state.image_work == "planned":
            await self._images.switch(job)
            await self.tracker.save()
        if self.state.skips_packages:
            return "check"
        patch = None
        if job.args.patch is None:
            await run_command(self.tracker, job, job.args.argv, self.tracker.folder / COMMAND_FOLDER)
        else:
            patch = PatchTurn(self.tracker, job, job.args.patch)
            await patch.upgrade()
        if await self._is_reboot_due(job):
            return "reboot"
        if patch is not None and job.args.reboot != "never":
            await self.tracker.wait(patch.scan_stale_units, CHECK_S)
            if patch.restartable:
                await self.tracker.wait_for_blockers(
                    RunningTasks(self._context).blockers, "services not restarted"
                )
            await patch.restart_units()
        return "check"

    async def _reboot(self, job: Job) -> Stage:
        """Reboots the host, which ends this process. Raises TurnFailed if the host doesn't go down.

        After the boot, the new agent process calls this method again. That call detects the completed reboot, and
        returns the next stage, `check`.
        """
        state = self.state
        if state.boot and (state.went_down or state.boot != boot_id()):
            state.rebooted = True
            self.tracker.record(job, "reboot", "done")
            return "check"
        argv = await find_reboot_command(self._context.settings.reboot_command)
        await self._wait_until_safe_to_reboot()
        self._refuse_to_stop(await self._failed_reloads(job), "not rebooted")
        state.boot = boot_id()
        await self.tracker.save()
        self.tracker.record(job, "reboot", None)
        logger.debug("job %s: running the reboot command", state.job)
        status, output = await run_quietly(argv)
        if status != 0:
            text = f"{argv[0]} failed: {last_line(output) or f'exit {status}'}"
            failure = TurnFailed("refused", await with_cause(text))
        else:
            down_s = max(DOWN_S, self._context.host_settings.current.back_within_s or 0)
            await asyncio.sleep(down_s)  # a successful reboot stops the agent during this sleep
            text = f"it did not go down within {down_s:g} s after `{argv[0]}`"
            failure = TurnFailed("timed_out", await with_cause(text))
        state.boot = ""
        self.tracker.record(job, "reboot", "refused", str(failure))
        raise failure

    async def _wait_until_safe_to_reboot(self) -> None:
        tasks = RunningTasks(self._context)

        async def find_blockers() -> list[str]:
            return [*await reboot_blockers(), *await tasks.blockers()]

        await self.tracker.wait_for_blockers(find_blockers, "not rebooted")

    async def _check(self, job: Job) -> Stage:
        """Waits until everything is as healthy as before the job. Lifts the drain once local services are healthy."""
        state = self.state
        health = self._health
        timeout_s = self._check_s(job) + state.start_delays_ms / 1000
        await health.restore_manual_services(state, partial(self.tracker.wait, timeout_s=timeout_s))
        await self.tracker.wait(self._missing_mesh, CHECK_S)
        await self.tracker.wait(lambda: self._unmet_locally(job), timeout_s)
        if self._host_drain.is_active:
            logger.debug("job %s: local services are healthy, lifting the drain", state.job)
            await self._host_drain.lift(job)
        if state.daemons:
            await asyncio.sleep(PLACEMENT_S)
        await self.tracker.wait(lambda: self._unmet(job), timeout_s)
        if job.args.settling_ms:
            await self.tracker.wait(self._worse_clusters, max(CLUSTER_S, timeout_s))
        await self._images.confirm(job)
        if job.args.patch is not None and not state.skips_packages:
            await PatchTurn(self.tracker, job, job.args.patch).finish()
        gone = await health.stopped_manual_services(state) if state.rebooted else []
        lost = f"not enabled, so not started again: {some_names(gone, NAMES_MAX)}" if gone else None
        restored = f"started again: {some_names(state.restored, NAMES_MAX)}" if state.restored else None
        return self._end(join_messages(restored, lost))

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
            raise TurnFailed("timed_out", f"{unmet_text(failed)} after the upgrade", blamed_names(unmet))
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

    async def _worse_clusters(self) -> list[UnmetCondition]:
        unmet = await worse_clusters(self.state.clusters)
        if unmet:
            await asyncio.sleep(PROBE_PAUSE_S)
        return unmet

    async def _unmet_on_done_hosts(self) -> list[UnmetCondition]:
        latest = self.tracker.latest()
        if latest is None:
            return []
        job, progress = latest
        hosts = done_hosts(job, progress)
        if not hosts or not job.args.settling_ms:  # `--settle 0` turns this comparison off
            return []
        return await self._health.unmet_on_done_hosts(self.state.job, hosts)
