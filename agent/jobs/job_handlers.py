"""Validates the operations that start, pause, resume and cancel jobs."""

from dataclasses import dataclass

from agent.jobs.job_manager import JobManager
from agent.jobs.job_state import quorum_of, state_of
from agent.operations.handlers.op_handlers import Handler
from agent.protocol.lists.jobs import JOBS
from agent.protocol.ops.exec_args import DURATION_MAX_MS
from agent.protocol.ops.job_args import JobArgs, JobRef
from agent.protocol.ops.message import Op
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.swim import Swim
from discovery.time_units import DAY_MS
from discovery.wording import some_names


@dataclass
class JobHandlers:
    """Validates an operator's job operations before they are committed and replicated to all nodes."""

    jobs: JobManager
    swim: Swim

    def handlers(self) -> dict[str, Handler]:
        changes = dict.fromkeys(("job_pause", "job_resume", "job_cancel"), Handler(check=self._check_change))
        return {"job": Handler(check=self._check_job), **changes}

    def _check_job(self, op: Op) -> None:
        args = op.args_as(JobArgs)
        hosts = args.hosts
        if len(set(hosts)) != len(hosts):
            raise Refused("malformed", "a job can't have the same host twice")
        if args.patch is not None and args.argv:
            raise Refused("malformed", "a job can't both patch and run a command")
        if args.images is not None and (args.argv or any(len(batch) > 1 for batch in args.batches)):
            raise Refused("malformed", "an image job takes one host at a time, and runs no command")
        if args.until_ms > wall_ms() + DURATION_MAX_MS:
            raise Refused("too_long_lived", f"a job may last for {DURATION_MAX_MS // DAY_MS} days at most")
        known = {id_text(node) for node in (*self.swim.members, self.swim.local.id)}
        unknown = [host for host in hosts if host not in known]
        if unknown:
            raise Refused("unknown", f"{some_names(unknown)}: not a node of this mesh")
        self._check_idle(op.op_id)

    def _check_idle(self, job_id: str) -> None:
        """Raises Refused if another rolling job is running, or is paused only until enough nodes are reachable.

        Two jobs at once could take too many hosts down.
        """
        for job in JOBS.decode(self.jobs.rows()):
            if job.id == job_id:
                continue
            if job.state == "running":
                advice = "wait for it to finish, or pause it"
                raise Refused("job_running", f"job {job.id} is still running; {advice}")
            if job.no_majority:
                advice = (
                    f"end it with `qd jobs cancel {job.id}`, or `qd forget` the hosts that won't come back"
                )
                raise Refused("job_running", f"job {job.id} has not finished: {job.reason}; {advice}")

    def _check_change(self, op: Op) -> None:
        args = op.args_as(JobRef)
        latest = self.jobs.latest(args.job)
        if latest is None:
            raise Refused("no_job", f"{args.job}: no such job; `qd jobs` lists them")
        job, progress = latest
        state, _ = state_of(job, progress, quorum_of(job, progress, self.jobs.present()), wall_ms())
        if state == "cancelled" or (state == "done" and not args.retry):
            raise Refused("job_over", f"job {args.job} is {state}; start a new one")
        if args.retry:
            if op.verb != "job_resume":
                raise Refused("malformed", f"{op.verb} can't retry hosts")
            not_failed = [self.jobs.name_of(host) for host in args.retry if host not in progress.failed]
            if not_failed:
                advice = f"see `qd jobs show {args.job}`"
                raise Refused("not_failed", f"{some_names(not_failed)}: not failed; {advice}")
        if op.verb == "job_resume":
            self._check_idle(args.job)
