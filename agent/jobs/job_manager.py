"""Tracks the mesh's rolling jobs, coordinates them if this node is elected, and starts this host's part.

A job has one coordinator at a time, which must reach a majority of the job's nodes. The coordinator requests the next
hosts to begin, and reports hosts that stay offline. Nothing here runs unless a job is unfinished.
"""

import asyncio
import contextlib
import logging
import math
import shutil
import time
from collections.abc import Callable

import msgspec

from agent.chain.admin.admin_state import AdminState, Job
from agent.chain.hlc import Position, parse_stamp
from agent.chain.replication.feed_server import JOBS, Peer
from agent.context.node_context import NodeContext
from agent.jobs.image_jobs import muted_services
from agent.jobs.job_rows import MeshView, job_rows
from agent.jobs.job_state import (
    REASON_CHARS,
    STEP_KIND,
    HostStep,
    KnownJobs,
    Progress,
    Turns,
    abandoned_hosts,
    next_hosts,
    pick_coordinator,
    quorum_of,
    turns_of,
)
from agent.mesh.federation.fanout import Fanout
from agent.mesh.network.router import Router
from agent.operations.assignments import Assignments
from agent.operations.node_chains import NodeChains
from agent.programs.engine import Engine
from agent.protocol.api.jobs import JOB_BEGIN, JobBeginRequest
from agent.protocol.lists.list_spec import Row
from agent.protocol.ops.message import role_suffices
from agent.protocol.restrictions import Effect, allows, require_allowed
from agent.protocol.rights import ADMIN, require_max_role
from agent.spec.spec_file import FleetSpec
from agent.system.files.disk_threads import write_in_order
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.identity import id_text, node_id
from discovery.lifecycle import State
from discovery.member import Member
from discovery.swim import Swim
from discovery.time_units import MINUTE_MS
lazy from agent.jobs.failed_baseline import find_failed_turn
lazy from agent.jobs.gate_conditions import UnmetCondition
lazy from agent.jobs.health_gate import HealthGate
lazy from agent.jobs.host_turn import HostTurn
lazy from agent.jobs.patch_windows import PatchWindows
lazy from agent.jobs.turn_state import COMMAND_FOLDER, Result, TurnState, delete_old_turns, stored_turns
lazy from agent.jobs.turn_tracker import TurnTracker

logger = logging.getLogger(__name__)

POLL_S = 1.0
"""Longest interval between two evaluations of an unfinished job."""
CALL_S = 10.0
BEGIN_S = 60.0
"""Timeout for a host to accept the coordinator's request to begin a job."""
BEGIN_EVERY_S = 1.0
"""Retry interval for the coordinator's request that a host begin a job."""
ABANDONED_GRACE_S = 30.0
"""Time after a cancel in which a failed host stays muted, so that a fix made just before can resolve its alerts."""
COMMIT_S = 1.0
REPORT_AGAIN_S = 10.0
"""Retry interval for a host's final progress report that wasn't stored, for example because the disk was full."""
CATCH_UP_S = 2.0
CATCH_UP_MEMBERS = 8
TURNS_KEPT = 20
"""Number of past jobs whose progress and output stay on this host's disk."""
RETRY_CODES = frozenset({"no_job", "too_early", "busy", "repeated", "in_update", "joining"})
"""Error codes of temporary refusals, after which the coordinator repeats its request to begin."""


class JobManager:
    """Tracks and runs rolling jobs (commands, upgrades and reboots) on one node.

    `health()` returns the `HealthGate` that checks services after a job. It is a factory, so that an idle agent doesn't
    import that module.
    """

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        router: Router,
        fanout: Fanout,
        engine: Engine,
        assignments: Assignments,
        chains: NodeChains,
        health: Callable[[], HealthGate],
        name_of: Callable[[int], str],
    ) -> None:
        self._context = context
        self._id = id_text(context.id)
        self._swim = swim
        self._router = router
        self._fanout = fanout
        self._engine = engine
        self._assignments = assignments
        self._chains = chains
        self._health = health
        self._name_of = name_of
        self.folder = context.folder.path / "jobs"
        self._known_jobs = KnownJobs()
        self._read_ids: dict[bytes, int] = {}
        self._turn: HostTurn | None = None
        self._beginning_own_turn = asyncio.Lock()
        self._turn_task: asyncio.Task[None] | None = None
        self._report_again_at = math.inf
        """Monotonic time of the next `_report_orphaned_turn`; never until `begin` has resumed the stored turn."""
        self._follow_task: asyncio.Task[None] | None = None
        self._caught_up = False
        """True once this node, as a new coordinator, has tried to fetch the latest progress reports from its peers."""
        self._beginning: set[tuple[str, str]] = set()
        """The (job id, host id) pairs with a pending request to begin."""
        self._absent_since: dict[str, float] = {}
        self._abandoned_since: dict[str, float] = {}
        self._may_mute_services = True
        """False while it is known that no image job mutes a service, which spares an idle agent from reading jobs."""
        self._changed = asyncio.Event()
        self._windows_task: asyncio.Task[None] | None = None
        self._spec_changed = asyncio.Event()
        self._tasks = Tasks("jobs")

    @property
    def is_rebooting(self) -> bool:
        """True while a job reboots this host."""
        return self._turn is not None and self._turn.is_rebooting

    @property
    def is_at_work(self) -> bool:
        """True while any job in the mesh has hosts that are running it or may begin."""
        return self._follow_task is not None and not self._follow_task.done()

    # --- events

    def begin(self) -> None:
        """Resumes a job that this host was running when its agent stopped, and starts tracking unfinished jobs."""
        settings = self._context.settings
        may_run_jobs = settings.max_role == ADMIN and allows(settings.restriction, Effect.RUN_PROGRAMS)
        if self._turn is None and self.folder.is_dir() and may_run_jobs:
            for state in stored_turns(self.folder):
                self._resume_turn(state)
        self._report_again_at = time.monotonic()
        self.admin_changed(self._chains.admin.state())

    def _resume_turn(self, state: TurnState) -> None:
        """Continues a job from this host's stored progress, unless the attempt has ended or a retry has replaced it."""
        if state.stage in ("done", "failed"):
            return
        latest = self.latest(state.job)
        if latest is None:
            return
        job, progress = latest
        reported = progress.steps.get(self._id)
        # On a full disk a turn fails without storing that. It must not continue, perhaps with a reboot.
        has_failed = reported is not None and reported.result == "refused"
        is_superseded = state.attempt < job.retries.get(self._id, 0)
        if has_failed or is_superseded:
            logger.debug(
                "job %s: not resuming attempt %d, which failed or was replaced", state.job, state.attempt
            )
            return
        logger.debug("job %s: resuming at stage %s", state.job, state.stage)
        self._start_turn(job, self._build_turn(state))

    def steps_changed(self) -> None:
        """Wakes the job loop, because a host has reported progress."""
        self._may_mute_services = True
        self._changed.set()

    def admin_changed(self, state: AdminState) -> None:
        """Wakes the job loop after an operator's change, and starts the loop if a job is unfinished."""
        if state.jobs:
            self._may_mute_services = True
        self._changed.set()
        if not self.is_at_work and state.jobs and self._unfinished():
            self._follow_task = self._tasks.keep_running(self._follow)

    def apply_spec(self, spec: FleetSpec) -> None:
        """Starts the patch window scheduler if the spec has a `[[patch]]` entry and this host may start jobs."""
        self._spec_changed.set()
        me = self._swim.local.record
        may_start_jobs = me.is_host and me.max_role == ADMIN
        is_scheduler_running = self._windows_task is not None and not self._windows_task.done()
        if spec.patch and may_start_jobs and not is_scheduler_running:
            self._windows_task = self._tasks.keep_running(
                lambda: self._patch_windows().run(self._spec_changed)
            )

    def _patch_windows(self) -> PatchWindows:
        return PatchWindows(
            self._context, self._swim, self._fanout.inventory, self._engine, self._chains, self._with_progress
        )

    async def close(self) -> None:
        """Stops the background tasks. The next agent process resumes an unfinished job from disk."""
        await self._tasks.close()

    async def note_stop(self) -> None:
        """Records that the agent is shutting down, so that a job can confirm the reboot it requested."""
        if self._turn is not None:
            await self._turn.note_stop()

    # --- records

    def jobs(self) -> dict[str, Job]:
        return self._chains.admin.state().jobs

    def latest(self, job_id: str) -> tuple[Job, Progress] | None:
        """Returns a job with its latest progress; None if the job is unknown or has been dropped from the job list."""
        self._read_chain()
        job = self.jobs().get(job_id)
        return None if job is None else (job, self._known_jobs.progress(job_id, job.retries))

    def _with_progress(self) -> dict[str, tuple[Job, Progress]]:
        self._read_chain()
        known = self._known_jobs
        return {job_id: (job, known.progress(job_id, job.retries)) for job_id, job in self.jobs().items()}

    def forget_unlisted(self) -> None:
        """Frees the progress reports of jobs that have been dropped from the job list."""
        self._known_jobs.forget(self.jobs())

    def _read_chain(self) -> None:
        """Loads the hosts' new progress reports from the replicated log.

        Rereads the whole log if reports of a currently listed job may have been dropped from memory.
        """
        if self._known_jobs.may_have_dropped(self.jobs()):
            self._known_jobs = KnownJobs()
            self._read_ids = {}
        store = self._chains.store
        for feed in store.feeds(JOBS):
            after = self._read_ids.get(feed.writer, 0)
            if after >= feed.head.id:
                continue
            for stored in store.records(JOBS, feed.writer, after):
                body = stored.record.body or {}
                if stored.record.kind == STEP_KIND:
                    with log_and_ignore(logger, "reading a job record", RemoteError):
                        stamp = parse_stamp(body.get("hlc"))
                        self._known_jobs.apply(Position(*stamp, node_id(feed.writer), stored.record.id), body)
            self._read_ids[feed.writer] = feed.head.id

    async def _commit(self, step: HostStep) -> None:
        """Writes a progress report to the replicated log. A failed write emits an event and doesn't stop the job."""
        try:
            body = msgspec.to_builtins(step)
            await self._chains.replicas.commit(JOBS, STEP_KIND, body, timeout_s=COMMIT_S)
        except Refused as error:
            logger.debug("job %s: step %s was not stored: %s", step.job, step.stage, error.code)
            self._context.events.emit("journal.refused", reason=f"jobs: {error.sentence}")

    async def _catch_up(self) -> None:
        """Fetches the latest progress reports from other nodes before this node acts as a job's coordinator."""
        replicas = self._chains.replicas

        async def sync_from(peer: Peer) -> None:
            with log_and_ignore(logger, "fetching job records", QuarterdeckError):
                await replicas.sync(peer, JOBS)

        others = replicas.holders(JOBS)[:CATCH_UP_MEMBERS]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                await asyncio.gather(*map(sync_from, others))

    # --- coordinator

    def present(self) -> set[str]:
        """Returns the ids of the nodes that are online, including this node."""
        return {self._id, *(id_text(member.id) for member in self._swim.members.values() if member.present)}

    def _unfinished(self) -> list[tuple[str, Job, Progress]]:
        """Returns the jobs that a host is running or may begin, oldest first."""
        return [
            (job_id, job, progress)
            for job_id, (job, progress) in self._with_progress().items()
            if progress.busy() or next_hosts(job, progress, wall_ms())
        ]

    async def _follow(self) -> None:
        """Tracks the oldest unfinished job, and coordinates it while this node is elected, until no job is left."""
        while unfinished := self._unfinished():
            job_id, job, progress = unfinished[0]
            await self._report_orphaned_turn(job_id, progress)
            if self._is_coordinator(job, progress):
                if not self._caught_up:
                    logger.debug("job %s: this node becomes the coordinator", job_id)
                    await self._catch_up()
                    self._caught_up = True
                    continue  # the fetched reports may change the job's state or its coordinator
                await self._coordinate(job_id, job, progress)
            else:
                self._caught_up = False
                self._absent_since.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._changed.wait()
            self._changed.clear()
        self._caught_up = False

    async def _report_orphaned_turn(self, job_id: str, progress: Progress) -> None:
        """Publishes a final result if the mesh believes that this host is running the job but no local task is.
        Otherwise the job would block all later jobs."""
        is_running = self._turn_task is not None and not self._turn_task.done()
        if is_running or self._id not in progress.busy() or time.monotonic() < self._report_again_at:
            return
        self._report_again_at = time.monotonic() + REPORT_AGAIN_S
        logger.debug("job %s: no task runs this host's turn, reporting its end", job_id)
        last_step = progress.steps[self._id]
        known = self._known_turn(job_id)
        if known is None or known.state.attempt != last_step.attempt:
            reason = f"its progress is missing from {self.folder}"
            step = msgspec.structs.replace(
                last_step, stage="failed", result="refused", reason=reason[:REASON_CHARS], at_ms=wall_ms()
            )
        else:
            if not known.tracker.ended:
                known.fail("refused", "its turn was interrupted; see `qd failures`")
            step = known.tracker.step
        await self._commit(step)

    def _is_coordinator(self, job: Job, progress: Progress) -> bool:
        present = self.present()
        if not self._engine.loop.life.joined or not quorum_of(job, progress, present).is_reached:
            return False
        members = self._swim.members.values()
        able = {id_text(member.id) for member in members if _may_coordinate(member)}
        if _may_coordinate(self._swim.local):
            able.add(self._id)
        nodes = {*job.args.hosts, *job.args.others}
        return pick_coordinator(able & nodes, progress) == self._id

    async def _coordinate(self, job_id: str, job: Job, progress: Progress) -> None:
        """Fails the busy hosts that have been offline for too long, and requests the next hosts to begin."""
        present = self.present()
        now = time.monotonic()
        for host in progress.busy():
            step = progress.steps[host]
            if host in present:
                self._absent_since.pop(host, None)
            elif host in job.forgotten:
                await self._report_unreachable(step, "forgotten during its turn")
            else:
                absent_since = self._absent_since.setdefault(host, now)
                if now - absent_since > step.away_ms / 1000:
                    minutes = step.away_ms / MINUTE_MS
                    await self._report_unreachable(step, f"not back after {minutes:g} minutes")
        for host in next_hosts(job, progress, wall_ms()):
            if (job_id, host) not in self._beginning:
                self._beginning.add((job_id, host))
                self._tasks.spawn(self._begin_host(job_id, host, job.retries.get(host, 0)))

    async def _report_unreachable(self, last_step: HostStep, reason: str) -> None:
        logger.debug("job %s: host %s failed: %s", last_step.job, last_step.host, reason)
        step = msgspec.structs.replace(
            last_step, stage="failed", result="unreachable", reason=reason, at_ms=wall_ms()
        )
        await self._commit(step)

    async def _begin_host(self, job_id: str, host: str, attempt: int) -> None:
        """Requests a host to begin a job, with retries. Reports the host as failed if it doesn't accept in time."""
        until = time.monotonic() + BEGIN_S
        result: Result = "unreachable"
        reason = "not reachable"
        try:
            while time.monotonic() < until:
                try:
                    await self._request_begin(job_id, host, attempt)
                    return
                except Refused as error:
                    logger.debug("job %s: host %s refused to begin: %s", job_id, host, error.code)
                    result = "refused"
                    reason = error.sentence
                    if error.code not in RETRY_CODES:
                        break
                except QuarterdeckError as error:
                    logger.debug("job %s: host %s is unreachable: %s", job_id, host, type(error).__name__)
                    result = "unreachable"
                    reason = str(error)
                await asyncio.sleep(BEGIN_EVERY_S)
                latest = self.latest(job_id)
                if latest is None or host not in next_hosts(*latest, wall_ms()):
                    return  # the job was paused or has ended, or the host has started after all
            await self._report_not_started(job_id, host, attempt, result, reason)
        finally:
            self._beginning.discard((job_id, host))

    async def _request_begin(self, job_id: str, host: str, attempt: int) -> None:
        logger.debug("job %s: requesting host %s to begin attempt %d", job_id, host, attempt)
        if host == self._id:
            await self.begin_turn(job_id, attempt)
            return
        member = self._swim.members.get(int(host, 16))
        if member is None or not member.present:
            raise Unreachable("not reachable")
        await self._router.call(member, JOB_BEGIN, JobBeginRequest(job=job_id, attempt=attempt), CALL_S)

    async def _report_not_started(
        self, job_id: str, host: str, attempt: int, result: Result, reason: str
    ) -> None:
        now_ms = wall_ms()
        job = self.jobs().get(job_id)
        # A patch window skips an offline host instead of failing, unless an operator requested a retry.
        may_skip = job is not None and job.window is not None and not attempt
        step = HostStep(
            job=job_id,
            host=host,
            stage="failed",
            result=result,
            reason=reason[:REASON_CHARS],
            attempt=attempt,
            away=may_skip and host not in self.present(),
            turn_ms=0,
            began_ms=now_ms,
            at_ms=now_ms,
        )
        await self._commit(step)

    # --- this host's own turn

    async def begin_turn(self, job_id: str, attempt: int) -> None:
        """Starts this host's part of a job, at most once per attempt.

        Raises Refused unless an admin signed the job, this host is next, and no other job is running here.
        """
        # A stored attempt counts as started, so it must start even if the caller leaves while the disk is slow.
        await asyncio.shield(self._begin_turn(job_id, attempt))

    async def _begin_turn(self, job_id: str, attempt: int) -> None:
        async with self._beginning_own_turn:
            latest = self.latest(job_id)
            name = self._context.name
            if latest is None:
                raise Refused("no_job", f"{name} does not know this job yet")
            job, progress = latest
            own_attempt = job.retries.get(self._id, 0)
            known = self._known_turn(job_id)
            if attempt > own_attempt:
                raise Refused("too_early", f"{name} has not received the retry request yet")
            if known is not None and known.state.attempt >= own_attempt:
                # This attempt has already started, so the coordinator must have missed the report.
                self._tasks.spawn(self._commit(known.tracker.step))
                return
            self._check_may_begin(job, progress)
            self._start_turn(job, await self._store_new_attempt(job_id, own_attempt, known))

    def _check_may_begin(self, job: Job, progress: Progress) -> None:
        """Raises Refused unless the job is authorized, and this host is next and ready."""
        name = self._context.name
        if self._id in progress.steps:
            raise Refused("repeated", f"{name} has had its turn in this job")
        self._check_signer(job)
        require_max_role(name, self._context.settings.max_role, ADMIN, "a job")
        require_allowed(name, self._context.settings.restriction, Effect.RUN_PROGRAMS)
        if self._id not in next_hosts(job, progress, wall_ms()):
            raise Refused("too_early", f"it is not the turn of {name}")
        if self._turn is not None and not self._turn.tracker.ended:
            raise Refused("busy", f"{name} is still busy with job {self._turn.state.job}")
        if not self._engine.loop.life.joined:
            raise Refused("joining", f"{name} is still starting")

    def _check_signer(self, job: Job) -> None:
        """Raises Refused unless a current admin signed the job or, for a scheduled patch job, the spec."""
        if job.window is not None:
            return self._patch_windows().check_turn(job)
        operator = self._chains.authority.authorize_replicated(job.signer, wall_ms())
        if not role_suffices(operator.role, "admin"):
            raise Refused("role", f"the job needs role admin, {operator.comment} has {operator.role}")

    async def _store_new_attempt(self, job_id: str, attempt: int, previous: HostTurn | None) -> HostTurn:
        """Saves the initial state of this host's attempt at a job. Raises Refused if the write fails."""
        await write_in_order(delete_old_turns, self.folder, TURNS_KEPT)
        await write_in_order(shutil.rmtree, self.folder / job_id / COMMAND_FOLDER, ignore_errors=True)
        if previous is None:
            failed_turn = find_failed_turn(job_id, self.jobs(), stored_turns(self.folder))
            before = TurnState(job=job_id, began_ms=0, failed_turn=failed_turn)
        else:
            before = previous.state
        turn = self._build_turn(before.next_attempt(attempt, wall_ms()))
        try:
            await turn.tracker.save()
        except OSError as error:
            raise Refused("failed", f"can't store its progress in {self.folder}: {error.strerror}") from error
        return turn

    async def unmet(self, job_id: str) -> list[UnmetCondition]:
        """Returns the services and command checks of this host that are in a worse state than before the given job."""
        job = self.jobs().get(job_id)
        known = self._known_turn(job_id)
        if job is None or known is None or known.state.services is None:
            return []
        return await self._health().unmet_since_turn(known.state, job.args.settling_ms)

    def _known_turn(self, job_id: str) -> HostTurn | None:
        """Returns this host's part of a job, from memory or disk; None if this host hasn't started the job."""
        if self._turn is not None and self._turn.state.job == job_id:
            return self._turn
        state = next((each for each in stored_turns(self.folder) if each.job == job_id), None)
        return None if state is None else self._build_turn(state)

    def _build_turn(self, state: TurnState) -> HostTurn:
        folder = self.folder / state.job
        tracker = TurnTracker(
            self._context, self._health(), folder, state, self._report_step, self._with_progress
        )
        return HostTurn(tracker, self._engine, self._assignments, sorted(self._known_jobs.rolled_back))

    def _start_turn(self, job: Job, turn: HostTurn) -> None:
        self._turn = turn
        self._turn_task = self._tasks.spawn(turn.run(job))

    async def _report_step(self, step: HostStep) -> None:
        job = self.jobs().get(step.job)
        by = None if job is None else job.by
        self._context.events.emit(f"job.{step.stage}", op_id=step.job, by=by, reason=step.reason)
        await self._commit(step)

    # --- views

    def rows(self) -> list[Row]:
        """Returns a row for each listed job, newest first."""
        members = (self._swim.local, *self._swim.members.values())
        drained = {id_text(member.id) for member in members if member.state is State.DRAINING}
        view = MeshView(self._context.mesh, self.present(), drained, self.name_of, wall_ms())
        return job_rows(self._with_progress(), view)

    def name_of(self, host: str) -> str:
        return self._name_of(int(host, 16))

    def turns(self) -> Turns:
        """Returns the ids of the hosts whose alerts are muted or unmuted because of rolling jobs.

        A host is muted while it runs a job. A host that a job has left drained is eventually unmuted, although a drain
        normally mutes alerts.
        """
        members = (self._swim.local, *self._swim.members.values())
        drained = {id_text(member.id) for member in members if member.record.state is State.DRAINING}
        if not drained and not self.is_at_work and not self._may_mute_services:
            self._abandoned_since.clear()
            return Turns()
        by_id = self._with_progress()
        jobs = by_id.values()
        services = frozenset(muted_services(by_id, wall_ms()))
        self._may_mute_services = bool(services)
        muted, unmuted, _ = turns_of(jobs, wall_ms())
        unmuted |= self._past_grace(abandoned_hosts(jobs) - muted)
        # An operator's own drain or maintenance still mutes the host.
        state = self._chains.admin.state()
        by_jobs = (host for host in unmuted & drained if not state.desired(host).planned.keys() - {"cordon"})
        return Turns(muted, frozenset(by_jobs), services)

    def _past_grace(self, abandoned: set[str]) -> set[str]:
        """Returns the hosts that have been in `abandoned` for ABANDONED_GRACE_S, and so should alert again.

        A host is abandoned if it failed in a job that the operator then cancelled, or resumed without that host.
        """
        now = time.monotonic()
        self._abandoned_since = {host: self._abandoned_since.get(host, now) for host in abandoned}
        return {host for host, since in self._abandoned_since.items() if now - since >= ABANDONED_GRACE_S}


def _may_coordinate(member: Member) -> bool:
    return member.present and member.state not in (State.JOINING, State.UPDATING)
