"""Runs the package steps of `qd patch` on one host.

The steps are: download the packages before the host is drained, install them, restart the units that still run outdated
code, and remove old kernels.
"""

import logging
import os
import shutil
from collections.abc import Sequence

from agent.chain.admin.admin_state import Job
from agent.exec.remote_command import CommandRecord, RemoteCommand
from agent.jobs.gate_conditions import UnmetCondition, read_failure
from agent.jobs.host_reboot import run_quietly
from agent.jobs.reboot_blockers import working_managers
from agent.jobs.turn_commands import run_command
from agent.jobs.turn_state import COMMAND_FOLDER, TurnFailed, TurnState
from agent.jobs.turn_tracker import TurnTracker
from agent.patches.kernels import is_kernel
from agent.patches.package_state import PLAN_FILE, Plan, join_messages, load, mask_plan_errors
from agent.patches.patch_watch import find_stale_units, patch_command
from agent.protocol.lists.patches import kept_back_texts
from agent.protocol.ops.job_args import PatchArgs
from agent.system.files.disk_threads import write_in_order
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.wording import some_names

logger = logging.getLogger(__name__)

PACKAGES_KEPT = 1_000
RESTART_S = 300.0


class PatchTurn:
    """Downloads and installs package upgrades on this host during one attempt at a job, and restarts outdated services."""

    def __init__(self, tracker: TurnTracker, job: Job, args: PatchArgs) -> None:
        self._tracker = tracker
        self._job = job
        self._args = args
        self._folder = tracker.folder
        self._state = tracker.state
        self._adopted = tracker.health.adopted_units()
        """The systemd units that the agent manages as daemons. These are never restarted here."""
        self.restartable: list[str] = []
        """Units that run outdated code and are safe to restart, as of the last `scan_stale_units`."""

    async def prepare(self, *, in_window: bool) -> Plan:
        """Downloads package lists and packages, and returns the upgrade plan.

        Raises TurnFailed if the download command fails.

        In a scheduled patch job (`in_window`), an unsupported package manager or unreachable sources don't raise,
        but set `Plan.cause`.
        """
        state = self._state
        state.kernel = state.kernel or os.uname().release
        try:
            plan = await self._run("prepare")
        except TurnFailed:
            plan = self._plan() or Plan()
            is_tolerated = in_window and state.status == 1 and plan.cause is not None
            if not is_tolerated:
                raise
            state.status = 0
        # The upgrade command reuses this folder.
        await write_in_order(shutil.rmtree, self._folder / COMMAND_FOLDER, ignore_errors=True)
        kept = kept_back_texts(plan.kept_back, plan.kept_fixes)
        state.output = None
        state.unread = plan.unread
        state.remark = join_messages(plan.error, plan.note, *kept)
        return plan

    async def upgrade(self) -> None:
        """Installs the upgrades. Records the planned packages even if the installation fails."""
        try:
            await self._run("upgrade")
        finally:
            state = self._state
            plan = self._plan() or Plan()
            state.packages = list(dict.fromkeys([*state.packages, *map(str, plan.packages)]))[:PACKAGES_KEPT]
            state.remark = join_messages(plan.note, state.remark)

    async def scan_stale_units(self) -> list[UnmetCondition]:
        """Finds and records the systemd units that still run code which an upgrade has replaced.

        Returns an empty list on success, or one unmet condition with the error, so that the caller retries.
        """
        found = await find_stale_units(self._tracker.context, self._adopted)
        self._state.stale = list(found.pids or ())
        self.restartable = found.restartable
        if found.warning and found.warning not in (self._state.remark or ""):
            self._state.remark = join_messages(found.warning, self._state.remark)
        return [read_failure("its units", found.error)] if found.error else []

    async def restart_units(self) -> None:
        """Restarts the outdated units that are safe to restart. The health gate detects a failed restart."""
        if self.restartable:
            logger.debug("job %s: restarting %s", self._state.job, self.restartable)
            self._state.restarted = sorted({*self._state.restarted, *self.restartable})
            await self._tracker.save()  # an agent that starts after this no longer finds the units stale
            # Restarts by the packages' scripts count towards systemd's start limit. This resets that count.
            await run_quietly(["systemctl", "reset-failed", "--", *self.restartable], RESTART_S)
            await run_quietly(["systemctl", "try-restart", "--", *self.restartable], RESTART_S)

    async def finish(self) -> None:
        """Removes old kernels after a kernel upgrade, and records the units that still need a restart. Errors don't
        fail the job, because the host has already passed the health gate."""
        state = self._state
        note = await self._clean() if any(is_kernel(each) for each in state.packages) else None
        remark = state.remark
        scan_errors = [f"{error.name} {error.detail}" for error in await self.scan_stale_units()]
        state.remark = join_messages(note, remark, *scan_errors)

    async def _clean(self) -> str | None:
        """Removes old kernels. Returns a message about the result, if there is any to report."""
        logger.debug("job %s: removing old kernels", self._state.job)
        folder = self._folder / "clean"
        record = CommandRecord(f"{self._state.job}-clean", "", "", "", wall_ms())
        try:
            command = RemoteCommand.find(folder) or await RemoteCommand.start(
                folder, record, self._argv("clean"), {}
            )
        except Refused as error:
            return f"old kernels were not removed: {error.sentence}"
        ending = await command.wait()
        plan = self._plan() or Plan()
        command.delete()
        if ending.status != 0:
            return f"old kernels were not removed: {plan.error or 'interrupted'}"
        return plan.note

    def _argv(self, step: str) -> list[str]:
        options = [f"--plan={self._folder / PLAN_FILE}", f"--keep={self._state.kernel}"]
        if self._args.security:
            options.append("--security")
        return patch_command(self._tracker.context, step, *options)

    async def _run(self, step: str) -> Plan:
        logger.debug("job %s: running patch step %s", self._state.job, step)
        tracker = self._tracker
        folder = self._folder / COMMAND_FOLDER
        try:
            if RemoteCommand.find(folder) is None:
                await tracker.wait_for_blockers(working_managers, "not upgraded")
            await tracker.report_activity("downloading" if self._state.stage == "begin" else "upgrading")
            await run_command(tracker, self._job, self._argv(step), folder)
        except TurnFailed as error:
            # With status 1, the plan file has a better message than "exit 1".
            plan = self._plan() if self._state.status == 1 else None
            if plan is not None and plan.error:
                raise TurnFailed(error.result, plan.error) from None
            raise
        self._state.reason = None
        plan = self._plan()
        if plan is None:
            raise TurnFailed("refused", f"{self._folder / PLAN_FILE} can't be read")
        return plan

    def _plan(self) -> Plan | None:
        plan = load(self._folder / PLAN_FILE, Plan)
        return None if plan is None else mask_plan_errors(plan)


async def failed_units(unmet: Sequence[UnmetCondition]) -> list[UnmetCondition]:
    """Filters `unmet` to the units in systemd's state `failed`. A unit that systemd will restart is `activating`."""
    units = [
        condition for condition in unmet if condition.name.endswith(".service") and not condition.settling
    ]
    if not units:
        return []
    status, output = await run_quietly(["systemctl", "is-failed", "--", *(unit.name for unit in units)])
    states = output.split()
    if status != 0 or len(states) != len(units):
        return []
    return [unit for unit, state in zip(units, states, strict=True) if state == "failed"]


def units_text(state: TurnState) -> str | None:
    """Lists the units that were restarted after an upgrade, and those that still need a restart."""
    return join_messages(
        f"still to restart: {some_names(state.stale, 12)}" if state.stale else None,
        f"restarted: {some_names(state.restarted)}" if state.restarted else None,
    )
