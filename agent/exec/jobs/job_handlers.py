"""Handlers of the ops on jobs."""

from __future__ import annotations

from agent.core.ops.exec_args import LONGEST_MS
from agent.core.ops.job_args import JobArgs, JobRef
from agent.core.ops.message import Op
from agent.engine.handlers.op_handlers import Handler
from agent.exec.jobs.job_manager import JobManager
from agent.exec.jobs.job_state import sight_of, state_of
from agent.process.event_log import wall_ms
from discovery.errors import Refused
from discovery.levels import JOBS, supports, too_old
from discovery.swim import Swim
from discovery.wording import some_names


class JobHandlers:
    """The admin chain brings a job to all nodes; here it is checked before that."""

    def __init__(self, jobs: JobManager, swim: Swim) -> None:
        self._jobs = jobs
        self._swim = swim

    def handlers(self) -> dict[str, Handler]:
        changes = dict.fromkeys(("job_pause", "job_resume", "job_cancel"), Handler(check=self._check_change))
        return {"job": Handler(check=self._check_job), **changes}

    def _check_job(self, op: Op) -> None:
        args = op.args_as(JobArgs)
        hosts = args.hosts
        if len(set(hosts)) != len(hosts):
            raise Refused("malformed", "a job can't have the same host twice")
        if args.until_ms > wall_ms() + LONGEST_MS:
            raise Refused("too_long_lived", f"a job may last for {LONGEST_MS // 86_400_000} days at most")
        known = {**self._swim.members, self._swim.local.id: self._swim.local}
        members = {host: known.get(int(host, 16)) for host in hosts}
        if strange := [host for host, member in members.items() if member is None]:
            raise Refused("unknown", f"{some_names(strange)}: no node of this mesh")
        old = [m.record.name for m in members.values() if m is not None and not supports(m.record, JOBS)]
        if old:
            raise Refused("old_build", too_old(*old))
        self._check_idle(op.op_id)

    def _check_idle(self, new: str) -> None:
        """Raises Refused while another job runs: together they could have too many hosts away."""
        for job_id in self._jobs.jobs():
            if job_id != new and self._state(job_id) == "running":
                raise Refused("job_running", f"job {job_id} still runs; wait for its end, or pause it")

    def _check_change(self, op: Op) -> None:
        job_id = op.args_as(JobRef).job
        if job_id not in self._jobs.jobs():
            raise Refused("no_job", f"{job_id}: no such job; `qd jobs` lists them")
        if (state := self._state(job_id)) in ("done", "cancelled"):
            raise Refused("job_over", f"job {job_id} is {state}; start a new one")
        if op.verb == "job_resume":
            self._check_idle(job_id)

    def _state(self, job_id: str) -> str:
        job, progress = self._jobs.jobs()[job_id], self._jobs.progress.progress(job_id)
        return state_of(job, progress, sight_of(job, progress, self._jobs.present()), wall_ms())[0]
