"""Part that this node has in the jobs of its mesh: it carries one on, and does its own round when its turn comes.

One node at a time carries a job on, and only while it sees more than half of the mesh. It tells the next hosts to begin,
and reports those that don't come back. Without an unfinished job nothing here runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

import msgspec

from agent.core.chain.admin.admin_state import AdminState, Job
from agent.core.chain.hlc import Position, parse_stamp
from agent.core.chain.replication.feed_server import JOBS
from agent.core.node_context import NodeContext
from agent.core.ops.message import role_suffices
from agent.core.rights import ADMIN, require_max_role
from agent.engine.engine import Engine
from agent.engine.node_chains import NodeChains
from agent.exec.jobs.job_state import (
    STEP_KIND,
    HostStep,
    KnownJobs,
    Progress,
    next_hosts,
    pick_carrier,
    sight_of,
    state_of,
    stopped_by,
)
from agent.host.services.host_services import HostServices
from agent.mesh.federation.fanout import Fanout
from agent.mesh.network.router import Router
from agent.process.event_log import wall_ms
from agent.process.tasks import Tasks
from discovery import levels
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.identity import id_text, node_id
from discovery.lifecycle import State
from discovery.member import Member
from discovery.swim import Swim

if TYPE_CHECKING:  # loaded when this host begins a round
    from agent.exec.jobs.host_round import HostRound, RoundState

TURN_S = 1.0
"""Longest time between two looks at an unfinished job."""
CALL_S = 10.0
BEGIN_S, BEGIN_EVERY_S = 60.0, 1.0
"""Time for a host to begin, and between two attempts."""
AWAY_S = 600.0
"""Time for which a host may be away in its round."""
COMMIT_S = 1.0
COUNT_S = 3.0
"""Time for a node to list its daemons."""
CATCH_UP_S, CATCH_UP_MEMBERS = 2.0, 8
ROUNDS_KEPT = 20
"""Number of rounds whose output is kept on this host."""
RETRY_CODES = frozenset({"no_job", "too_early", "busy", "repeated", "in_update", "joining"})
"""Refusals of a host that may end by themselves."""


class JobManager:
    """Jobs of one node's mesh."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        router: Router,
        fanout: Fanout,
        engine: Engine,
        chains: NodeChains,
        host_services: HostServices,
    ) -> None:
        self._context = context
        self._id = id_text(context.id)
        self._swim = swim
        self._router = router
        self._fanout = fanout
        self._engine = engine
        self._chains = chains
        self._host_services = host_services
        self.folder = context.place.path / "jobs"
        self._known_jobs = KnownJobs()
        self._read_ids: dict[bytes, int] = {}
        self._round: HostRound | None = None
        self._carrying: asyncio.Task[None] | None = None
        self._caught_up = False
        """True once this node has the records of the one that carried the job before."""
        self._beginning: set[tuple[str, str]] = set()
        """Hosts that this node tells to begin now, each with its job."""
        self._absent_since: dict[str, float] = {}
        self._news = asyncio.Event()
        self._tasks = Tasks("jobs")

    @property
    def is_rebooting(self) -> bool:
        """True while a job reboots this host."""
        return self._round is not None and self._round.is_rebooting

    @property
    def progress(self) -> KnownJobs:
        self._read_chain()
        return self._known_jobs

    # --- news

    def begin(self) -> None:
        """Continues the round that this host was in when its agent stopped."""
        if self._round is None and self.folder.is_dir() and self._context.settings.max_role == ADMIN:
            from agent.exec.jobs.host_round import stored_rounds

            for state in stored_rounds(self.folder):
                if state.stage not in ("done", "failed") and (job := self.jobs().get(state.job)) is not None:
                    self._start_round(job, state)
        self.admin_changed(self._chains.admin.state())

    def steps_changed(self) -> None:
        """Goes on at once, because a host has reported a step."""
        self._news.set()

    def admin_changed(self, state: AdminState) -> None:
        """Starts to follow the jobs when one is unfinished."""
        self._news.set()
        if (self._carrying is None or self._carrying.done()) and state.jobs and self._unfinished():
            self._carrying = self._tasks.keep_running(self._follow)

    async def close(self) -> None:
        """Leaves the round of this host to the next agent process."""
        await self._tasks.close()

    def note_stop(self) -> None:
        """Notes that this agent stops, before the host goes down."""
        if self._round is not None:
            self._round.note_stop()

    # --- records

    def jobs(self) -> dict[str, Job]:
        """Returns the listed jobs, by id."""
        return self._chains.admin.state().jobs

    def forget_unlisted(self) -> None:
        """Drops the steps of the jobs that are no longer listed from memory."""
        self._known_jobs.forget(self.jobs())

    def _read_chain(self) -> None:
        if self._known_jobs.may_lack(self.jobs()):
            self._known_jobs, self._read_ids = KnownJobs(), {}
        store = self._chains.store
        for feed in store.feeds(JOBS):
            after = self._read_ids.get(feed.writer, 0)
            if after >= feed.head.id:
                continue
            for stored in store.records(JOBS, feed.writer, after):
                body = stored.record.body or {}
                if stored.record.kind == STEP_KIND:
                    with contextlib.suppress(RemoteError):
                        stamp = parse_stamp(body.get("hlc"))
                        self._known_jobs.apply(Position(*stamp, node_id(feed.writer), stored.record.id), body)
            self._read_ids[feed.writer] = feed.head.id

    async def _commit(self, step: HostStep) -> None:
        """Writes a step to the chain. If the disk refuses, an event says so, and the work goes on."""
        try:
            body = msgspec.to_builtins(step)
            await self._chains.replicas.commit(JOBS, STEP_KIND, body, timeout_s=COMMIT_S)
        except Refused as why:
            self._context.events.emit("journal.refused", reason=f"jobs: {why.sentence}")

    async def _catch_up(self) -> None:
        """Fetches the latest steps from other nodes, before this one carries a job on."""
        replicas = self._chains.replicas

        async def ask(member: Any) -> None:
            with contextlib.suppress(QuarterdeckError):
                await replicas.sync(member, JOBS)

        others = replicas.holders(JOBS)[:CATCH_UP_MEMBERS]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                await asyncio.gather(*map(ask, others))

    # --- the node that carries a job on

    def present(self) -> set[str]:
        """Returns the ids of the nodes that this one sees, with its own."""
        return {self._id, *(id_text(member.id) for member in self._swim.members.values() if member.present)}

    def _unfinished(self) -> list[tuple[str, Job, Progress]]:
        """Returns the jobs with hosts that are at work or may begin, oldest first."""
        now_ms, found = wall_ms(), []
        for job_id, job in self.jobs().items():
            progress = self.progress.progress(job_id)
            if progress.busy() or next_hosts(job, progress, now_ms):
                found.append((job_id, job, progress))
        return found

    async def _follow(self) -> None:
        """Looks at the unfinished jobs until there is none."""
        while unfinished := self._unfinished():
            job_id, job, progress = unfinished[0]
            if self._is_carrier(job, progress):
                if not self._caught_up:
                    await self._catch_up()
                    self._caught_up = True
                    continue
                await self._carry_on(job_id, job, progress)
            else:
                self._caught_up = False
                self._absent_since.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TURN_S):
                    await self._news.wait()
            self._news.clear()
        self._caught_up = False

    def _is_carrier(self, job: Job, progress: Progress) -> bool:
        present = self.present()
        if not self._engine.loop.life.joined or not sight_of(job, progress, present).is_majority:
            return False
        members = self._swim.members.values()
        able = {id_text(member.id) for member in members if _may_carry(member)}
        if _may_carry(self._swim.local):
            able.add(self._id)
        nodes = {*job.args.hosts, *job.args.others}
        return pick_carrier(able & nodes, progress) == self._id

    async def _carry_on(self, job_id: str, job: Job, progress: Progress) -> None:
        """Has the next hosts begin, and reports those that are away for too long."""
        present, now = self.present(), time.monotonic()
        for host in progress.busy():
            if host in present:
                self._absent_since.pop(host, None)
            elif now - self._absent_since.setdefault(host, now) > AWAY_S:
                step = progress.steps[host]
                reason = f"not back after {AWAY_S / 60:g} minutes"
                await self._commit(
                    msgspec.structs.replace(
                        step, stage="failed", result="unreachable", reason=reason, at_ms=wall_ms()
                    )
                )
        for host in next_hosts(job, progress, wall_ms()):
            if (job_id, host) not in self._beginning:
                self._beginning.add((job_id, host))
                self._tasks.spawn(self._begin_host(job_id, host))

    async def _begin_host(self, job_id: str, host: str) -> None:
        """Tells a host to begin. One that can't is reported as failed."""
        until, result, reason = time.monotonic() + BEGIN_S, "unreachable", "not reachable"
        try:
            while time.monotonic() < until:
                try:
                    if host == self._id:
                        self.begin_round(job_id)
                    else:
                        member = self._swim.members.get(int(host, 16))
                        if member is None or not member.present:
                            raise Unreachable("not reachable")
                        await self._router.call(member, "job_begin", {"job": job_id}, CALL_S)
                    return
                except Refused as why:
                    result, reason = "refused", why.sentence
                    if why.code not in RETRY_CODES:
                        break
                except QuarterdeckError as why:
                    result, reason = "unreachable", str(why)
                await asyncio.sleep(BEGIN_EVERY_S)
                job = self.jobs().get(job_id)
                if job is None or host not in next_hosts(job, self.progress.progress(job_id), wall_ms()):
                    return
            at_ms = wall_ms()
            failed = {
                "job": job_id,
                "host": host,
                "stage": "failed",
                "result": result,
                "reason": reason[:500],
            }
            await self._commit(msgspec.convert({**failed, "began_ms": at_ms, "at_ms": at_ms}, HostStep))
        finally:
            self._beginning.discard((job_id, host))

    # --- this host's own round

    def begin_round(self, job_id: str) -> None:
        """Begins the work of this host in a job, once. Refused unless an operator with the right to do so signed the job,
        it is this host's turn, and it does nothing else for a job."""
        job, name = self.jobs().get(job_id), self._context.name
        if job is None:
            raise Refused("no_job", f"{name} does not know this job yet")
        progress = self.progress.progress(job_id)
        if (known := self._known_round(job_id)) is not None:
            self._tasks.spawn(self._commit(known.step))  # the caller lacks its record
            return
        if self._id in progress.steps:
            raise Refused("repeated", f"{name} has had its turn in this job")
        operator = self._chains.authority.judge_for_peer(job.signer, wall_ms())
        if not role_suffices(operator.role, "admin"):
            raise Refused("role", f"the job needs role admin, {operator.comment} has {operator.role}")
        require_max_role(name, self._context.settings.max_role, ADMIN, "a job")
        if self._id not in next_hosts(job, progress, wall_ms()):
            raise Refused("too_early", f"it is not the turn of {name}")
        if self._round is not None and not self._round.ended:
            raise Refused("busy", f"{name} still works for job {self._round.state.job}")
        if not self._engine.loop.life.joined:
            raise Refused("joining", f"{name} is still starting")
        from agent.exec.jobs.host_round import RoundState, delete_old_rounds

        delete_old_rounds(self.folder, ROUNDS_KEPT)
        self._start_round(job, RoundState(job=job_id, began_ms=wall_ms()))

    def _known_round(self, job_id: str) -> HostRound | None:
        """Returns the round of this host in a job that it has begun before, or None."""
        from agent.exec.jobs.host_round import stored_rounds

        if self._round is not None and self._round.state.job == job_id:
            return self._round
        state = next((each for each in stored_rounds(self.folder) if each.job == job_id), None)
        return None if state is None else self._round_of(state)

    def _round_of(self, state: RoundState) -> HostRound:
        from agent.exec.jobs.host_round import HostRound

        folder = self.folder / state.job
        return HostRound(
            *(self._context, self._engine, self._host_services, folder, state),
            report=self._report_step,
            count_daemons=self._count_daemons,
        )

    def _start_round(self, job: Job, state: RoundState) -> None:
        work = self._round_of(state)
        work.save()
        self._round = work
        self._tasks.spawn(work.run(job))

    async def _count_daemons(self, without: Collection[str]) -> Counter[str]:
        """Returns by name how many other nodes run each daemon well, without these hosts."""
        others = [member for member in self._fanout.live_members() if id_text(member.id) not in without]
        return Counter(
            str(row.get("name"))
            for _, row in (await self._fanout.ask(others, "own_daemons", {}, COUNT_S)).rows()
            if (row.get("state"), row.get("intent")) == ("running", "run")
            and row.get("health") in (None, "healthy")
        )

    async def _report_step(self, step: HostStep) -> None:
        job = self.jobs().get(step.job)
        by = None if job is None else job.by
        self._context.events.emit(f"job.{step.stage}", op_id=step.job, by=by, reason=step.reason)
        await self._commit(step)

    # --- views

    def rows(self, name_of: Any) -> list[dict[str, Any]]:
        """Returns a row for each listed job, newest first."""
        present, now_ms = self.present(), wall_ms()
        return [
            self._row(job_id, job, present, now_ms, name_of) for job_id, job in reversed(self.jobs().items())
        ]

    def _row(
        self, job_id: str, job: Job, present: Collection[str], now_ms: int, name_of: Any
    ) -> dict[str, Any]:
        progress = self.progress.progress(job_id)
        state, reason = state_of(job, progress, sight_of(job, progress, present), now_ms)
        hosts = []
        for number, batch in enumerate(job.args.batches, 1):
            for host in batch:
                step = progress.steps.get(host)
                hosts.append(
                    {
                        "node": name_of(int(host, 16)),
                        "node_id": host,
                        "batch": number,
                        "stage": None if step is None else step.stage,
                        "result": None if step is None else step.result,
                        "status": None if step is None else step.status,
                        "reason": None if step is None else step.reason,
                        "drained": step is not None and step.drained,
                        "rebooted": step is not None and step.rebooted,
                        "failed": host in progress.failed,
                        "began_at_ms": None if step is None else step.began_ms,
                        "took_ms": None if step is None else max(0, step.at_ms - step.began_ms),
                    }
                )
        if state == "failed" and reason is None:
            stopped = stopped_by(job, progress)
            reason = "; ".join(f"{name_of(int(host, 16))}: {progress.failed[host]}" for host in stopped)
        return {
            "id": job_id,
            "mesh": self._context.mesh,
            "op": job.args.verb,
            "by": job.by,
            "state": state,
            "done": sum(host["stage"] == "done" for host in hosts),
            "total": len(hosts),
            "failed": len(progress.failed),
            "started_at_ms": job.at_ms,
            "until_ms": job.args.until_ms,
            "no_majority": state == "paused" and job.wanted == "running",
            "command": str(job.args) or None,
            "reason": reason,
            "hosts": hosts,
        }


def _may_carry(member: Member) -> bool:
    """Returns True for a running node that knows jobs."""
    return (
        member.present
        and member.state not in (State.JOINING, State.UPDATING)
        and levels.supports(member.record, levels.JOBS)
    )
