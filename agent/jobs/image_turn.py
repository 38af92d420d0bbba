"""Runs the image steps of a job on one host: download the images, switch the services, and confirm the result."""

import logging
import shutil
import sys
import time
from collections.abc import Collection, Sequence

import msgspec

from agent.chain.admin.admin_state import Job
from agent.exec.remote_command import RemoteCommand
from agent.images import IMAGES_FOLDER
from agent.images.update.plan import PLAN_FILE, REQUEST_FILE, Service, UpdateError, UpdatePlan, UpdateRequest
from agent.images.update.records import record_working
from agent.jobs.gate_conditions import UnmetCondition, blamed_names, unmet_text
from agent.jobs.image_jobs import passed_digests
from agent.jobs.image_preview import require_real_engines
from agent.jobs.job_state import IMAGES_MAX, ImageReport
from agent.jobs.turn_commands import run_command
from agent.jobs.turn_state import TurnFailed
from agent.jobs.turn_tracker import TurnTracker
from agent.patches.package_state import join_messages, load
from agent.protocol.ops.job_args import SHORT_CHARS
from agent.system.files.disk_threads import write_in_order
from agent.system.files.small_files import write_file
from discovery.error_log import log_and_ignore
from discovery.identity import id_text
from discovery.wording import some_names

logger = logging.getLogger(__name__)

BROKEN_S = 30.0
"""Time in which an updated service may recover from a crash or failed health check, as while its database starts."""
ROLLBACK_WARNING = "data is not rolled back, so first check the log for a migration"


class ImageTurn:
    """Updates or rolls back this host's container images during one attempt at a job.

    `rolled_back` has the digests and image ids that the mesh's hosts report as rolled back.
    """

    def __init__(self, tracker: TurnTracker, rolled_back: list[str]) -> None:
        self._tracker = tracker
        self._context = tracker.context
        self._health = tracker.health
        self._folder = tracker.folder
        self._state = tracker.state
        self._rolled_back = rolled_back
        self._broken_since: dict[str, float] = {}

    async def prepare(self, job: Job) -> None:
        """Plans the changes and downloads the images. Sets `state.image_work` if any service has to change."""
        args = job.args.images
        assert args is not None
        require_real_engines()
        state = self._state
        request = UpdateRequest(
            folder=str(self._context.folder.path / IMAGES_FOLDER),
            patterns=args.patterns_of(id_text(self._context.id)),
            rollback=args.rollback,
            is_window=job.window is not None,
            is_retry=bool(state.attempt),
            digests=passed_digests(self._tracker.jobs(), state.job),
            rolled_back=self._rolled_back,
        )
        await write_in_order(
            write_file, self._folder / REQUEST_FILE, msgspec.json.encode(request), durable=True
        )
        plan = await self._run(job, "prepare")
        # A long result loses its end.
        held = [f"{key}: {plan.held[key]}" for key in dict.fromkeys([*plan.blocked, *plan.held])]
        if args.rollback and (held or plan.unmatched):
            missing = [f"{pattern}: no such service" for pattern in plan.unmatched]
            raise TurnFailed("refused", f"not rolled back: {'; '.join([*held, *missing])}")
        # A window reports an unreachable registry, and tries again the next time.
        if plan.unread and not plan.digests and job.window is None:
            raise TurnFailed("refused", f"not updated: {'; '.join(held)}")

        state.image_work = "planned" if plan.changes else None
        state.unread = list(dict.fromkeys([*state.unread, *plan.unread]))
        state.image_notes = [*(f"held back: {text}" for text in held), *plan.notes]
        changed_digests = {change.digest for change in plan.changes}
        changed_first = sorted(plan.digests.items(), key=lambda entry: entry[1] not in changed_digests)
        state.images = msgspec.structs.replace(
            state.images or ImageReport(),
            digests=dict(changed_first[:IMAGES_MAX]),
            rolled_back=plan.rolled_back[:IMAGES_MAX],
            unmatched=_merged((), plan.unmatched),
            held_back=_merged((), plan.blocked),
        )

    def require_services(self, job: Job) -> None:
        """Requires the services that get new images to run after the job, even those that are down now.

        Call this after the host's health before the job has been recorded.
        """
        state = self._state
        if job.args.images is None or state.images is None or state.image_work is None:
            return
        plan = self._plan()
        for change in plan.changes:
            service = change.service
            state.switched_names = sorted({*state.switched_names, *service.names, *service.containers})
            if change.is_step:
                continue  # Compose itself waits for a step's success
            keys = [f"container:{name}" for name in service.containers]
            if service.unit is not None:
                keys.insert(0, f"unit:{service.unit}")
            for key in keys:
                self._health.require(state, key, must_be_healthy=change.must_be_healthy)
                state.wildcards.pop(key, None)  # another image may use another address family
                if job.args.images.rollback:
                    state.ports.pop(key, None)  # the previous image needn't have the ports of the newer one
            state.switched = list(dict.fromkeys([*state.switched, *keys]))
        for name in plan.resumed:
            self._health.require(state, f"container:{name}", must_be_healthy=False)
        state.images = msgspec.structs.replace(
            state.images,
            services=_merged(state.images.services, [change.service.key for change in plan.changes]),
            affected=_merged(state.images.affected, self._health.alert_names(plan.affected)),
        )
        verb = "rolled back" if job.args.images.rollback else "updated"
        state.image_summary = f"{verb}: {some_names(map(str, plan.changes), 6)}"

    async def switch(self, job: Job) -> None:
        """Recreates the planned services with their new images."""
        await self._run(job, "switch")
        self._state.image_work = "switched"

    async def raise_if_broken(self, unmet: Sequence[UnmetCondition]) -> None:
        """Raises TurnFailed if an updated service stays broken. Waiting for the usual timeout would delay the alert."""
        state = self._state
        # A job that repeats a failed update answers for that update's services, even if it holds them back.
        keys = state.switched or (state.failed_turn.switched if state.failed_turn else [])
        if not unmet or not keys:
            return
        now = time.monotonic()
        waiting = {condition.name for condition in unmet}
        broken = [each for each in await self._health.broken(keys) if each.name in waiting]
        starting = {condition.name for condition in unmet if condition.probe_wait_s}
        if starting - {condition.name for condition in broken}:
            self._broken_since.clear()  # the broken services may only be waiting for these
            return
        since = [self._broken_since.setdefault(condition.name, now) for condition in broken]
        if now - min(since, default=now) < BROKEN_S:
            return
        logger.debug("job %s fails without waiting: an updated service is broken", state.job)
        if state.image_work is None:
            raise TurnFailed("refused", "; ".join([unmet_text(broken), *state.image_notes]))
        raise TurnFailed("timed_out", unmet_text(broken), blamed_names(unmet))

    async def confirm(self, job: Job) -> None:
        """Records that the new images work. An error doesn't fail the job, because the next update tests them again."""
        state = self._state
        if state.image_work is None:
            return
        status = state.status
        try:
            await self._run(job, "confirm")
        except TurnFailed as error:
            state.status = status
            state.image_notes.append(f"the result was not recorded: {error}")

    async def record_working_services(self, blamed: Collection[str]) -> None:
        """Records that the new images work, except for those of the `blamed` services, which are unhealthy.

        The other services keep running, and may migrate their data, so a later rollback must not skip their images.
        """
        state = self._state
        if state.stage != "failed" or state.image_work != "switched":
            return
        with log_and_ignore(logger, "recording the images that work", TurnFailed, UpdateError, OSError):
            failed = {*blamed, *blamed_names(await self._health.broken(state.switched))}
            services = [change.service for change in self._plan().changes]
            working = [service.key for service in services if failed.isdisjoint(self._gate_names(service))]
            logger.debug("job %s: %d of %d services aren't blamed", state.job, len(working), len(services))
            # If the gate blames none, as for a failed URL check, any of them may be the cause.
            if 0 < len(working) < len(services):
                await write_in_order(record_working, self._context.folder.path / IMAGES_FOLDER, working)

    def _gate_names(self, service: Service) -> list[str]:
        """Returns the names under which a job may report the service as unhealthy: its unit, containers and daemon."""
        names = [service.unit or service.key, *service.containers]
        return [*names, *self._health.alert_names(names)]

    async def final_output(self) -> str:
        """Returns the job's output, followed by notes on held-back images or, after a failure, a broken service's log."""
        state = self._state
        lines = [state.output, *state.image_notes]
        if state.stage == "failed" and state.image_work is not None:
            log = await self._health.log_of_broken([*self._unfinished_steps(), *state.switched])
            if log:
                lines = [state.output, *log]
            if state.image_work == "switched" and state.images and len(state.images.services) > 1:
                # The reason names only the broken services. This line is last, because long output loses its start.
                lines.append(state.image_summary or "")
        return "\n".join(filter(None, lines))

    def _unfinished_steps(self) -> list[str]:
        """Returns the keys of the one-off containers, such as migrations, if the update failed. Their logs may say why."""
        plan = load(self._folder / PLAN_FILE, UpdatePlan)
        if plan is None or self._state.image_work == "switched":
            return []
        steps = (change.service for change in plan.changes if change.is_step)
        return [f"container:{name}" for step in steps for name in step.containers]

    def failure_advice(self, job: Job, reason: str) -> str | None:
        """Returns the command that undoes a failed update, preferring the services that `reason` names."""
        plan = load(self._folder / PLAN_FILE, UpdatePlan)
        if job.args.images is None or job.args.images.rollback or plan is None:
            return None
        changes = [change for change in plan.changes if change.service.key in plan.begun]
        implied = {key for change in changes for key in change.steps}
        services = [change.service for change in changes if change.service.key not in implied]
        if not services:
            return None
        named = [each for each in services if any(name in reason for name in (each.key, *each.containers))]
        tags = {service.image.tag for service in (named or services)[:3]}
        # A rollback includes the users of a tag within a project, and needs those of other projects named.
        keys = {(each.image.tag, each.image.project or each.key): each.key for each in reversed(services)}
        targets = sorted(f"{self._context.name}/{key}" for (tag, _), key in keys.items() if tag in tags)
        return f"to go back: `qd images rollback {' '.join(targets)}` ({ROLLBACK_WARNING})"

    def result_text(self) -> str | None:
        return join_messages(self._state.image_summary, *self._state.image_notes)

    async def _run(self, job: Job, step: str) -> UpdatePlan:
        """Runs one step of the image update, such as `prepare`, in a subprocess, and returns the updated plan.

        A step that an earlier agent process began is repeated, because a power cut may have interrupted it.
        """
        folder = self._folder / "images-command"
        earlier = RemoteCommand.find(folder)
        if earlier is not None:
            if step == "prepare":
                earlier.terminate()
            await earlier.wait()
        await write_in_order(shutil.rmtree, folder, ignore_errors=True)
        logger.debug("job %s: running image step %s", self._state.job, step)
        package_output = self._state.output
        argv = [sys.executable, "-P", "-m", "agent.images.update.main", step, str(self._folder)]
        try:
            await run_command(self._tracker, job, argv, folder)
        except TurnFailed as error:
            # A step that exits with 1 and prints nothing has written its error to the plan.
            if self._state.status == 1 and not self._state.output:
                raise TurnFailed(error.result, self._plan().error or str(error)) from None
            raise
        self._state.output = package_output
        return self._plan()

    def _plan(self) -> UpdatePlan:
        plan = load(self._folder / PLAN_FILE, UpdatePlan)
        if plan is None:
            raise TurnFailed("refused", f"{self._folder / PLAN_FILE} can't be read")
        return plan.masked()


def _merged(earlier: Sequence[str], names: Sequence[str]) -> list[str]:
    """Returns `earlier` followed by `names`, without duplicates, and truncated to fit into a progress report."""
    return list(dict.fromkeys(name[:SHORT_CHARS] for name in (*earlier, *names)))[:IMAGES_MAX]
