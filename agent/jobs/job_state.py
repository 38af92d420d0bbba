"""Derives the state of a job from the operators' operations and the hosts' progress reports. Does no I/O.

The plan of a job is signed, and each host writes its own reports. So all nodes reach the same result without a leader:
a host may begin when the reports prove that all earlier hosts are done. Even a node that wrongly acts as the
coordinator can't make two batches run at the same time.
"""

import logging
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import Meta

from agent.chain.admin.admin_state import Job
from agent.chain.hlc import Position
from agent.protocol.ops.job_args import REBOOT_MS, HostId, JobId, ShortText
from discovery.identity import id_text
from discovery.time_units import DAY_MS, HOUR_MS

logger = logging.getLogger(__name__)

STEP_KIND = "job.step"
"""Record type of a host's progress report in the replicated log."""
type Stage = Literal["begin", "drain", "run", "reboot", "check", "done", "failed"]
type JobState = Literal["running", "paused", "done", "failed", "cancelled"]
ENDED = ("done", "failed")
REASON_CHARS = 500
OUTPUT_CHARS = 2_000
PACKAGES_CHARS = 300
SOURCES_MAX = 16
IMAGES_MAX = 500
TURN_MS = HOUR_MS
"""Longest time for which a job mutes the alerts of a host that is running the job."""
CLOCKS_APART_MS = 120_000
RETRY_MS = DAY_MS
"""Time after an operator's retry in which the host may still begin, even past the job's deadline."""


type Digest = Annotated[str, Meta(pattern=r"^\w[\w:.+-]*\Z", max_length=140)]


class ImageReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The part of a host's progress that concerns the images of containers."""

    services: Annotated[list[ShortText], Meta(max_length=IMAGES_MAX)] = []
    """The services whose images the host has begun to change."""
    affected: Annotated[list[ShortText], Meta(max_length=IMAGES_MAX)] = []
    """Names of the units, containers and daemons that those changes may disturb."""
    digests: Annotated[dict[str, Digest], Meta(max_length=IMAGES_MAX)] = {}
    """The digest of each selected tag. Once the host has passed, the job's later hosts install the same digests."""
    rolled_back: Annotated[list[Digest], Meta(max_length=IMAGES_MAX)] = []
    """Digests and image ids that patch windows must skip on all hosts."""
    unmatched: Annotated[list[ShortText], Meta(max_length=IMAGES_MAX)] = []
    """The job's patterns that select nothing on this host."""
    held_back: Annotated[list[ShortText], Meta(max_length=IMAGES_MAX)] = []
    """The services that have a new image, but aren't safe to update."""


class HostStep(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Progress of one host in a job."""

    job: JobId
    host: HostId
    stage: Stage
    result: Literal["done", "timed_out", "refused", "unreachable"] | None = None
    """Result as in `qd run`, once the host has ended."""
    status: int | None = None
    """Exit status of the command."""
    reason: Annotated[str, Meta(max_length=REASON_CHARS)] | None = None
    output: Annotated[str, Meta(max_length=OUTPUT_CHARS)] | None = None
    """Last lines of the command, once the host has ended. Only admins may read them."""
    attempt: Annotated[int, Meta(ge=0)] = 0
    upgraded: Annotated[int, Meta(ge=0)] = 0
    """Number of packages in the host's upgrade. Set only in the host's final report."""
    packages: Annotated[str, Meta(max_length=PACKAGES_CHARS)] | None = None
    """The upgraded packages as one line, truncated to fit."""
    restarted: Annotated[int, Meta(ge=0)] = 0
    """Number of systemd units that the host restarted because an upgrade had replaced their code."""
    unread: Annotated[list[ShortText], Meta(max_length=SOURCES_MAX)] = []
    """Package sources that the host could not fetch."""
    images: ImageReport | None = None
    left_out: ShortText | None = None
    """Reason why a scheduled patch job skipped the host."""
    away: bool = False
    """True if the coordinator found the host offline when a scheduled patch job reached the host."""
    drained: bool = False
    rebooted: bool = False
    turn_ms: Annotated[int, Meta(ge=0, le=2**53)]
    """The host's working time since its drain or command began, excluding blocked time."""
    waits: bool = False
    """True while the host waits for a package manager, a shutdown inhibitor or a running task."""
    began_ms: Annotated[int, Meta(ge=0, le=2**53)]
    at_ms: Annotated[int, Meta(ge=0, le=2**53)]
    away_ms: Annotated[int, Meta(ge=0, le=2**53)] = REBOOT_MS
    """Time that the host may be offline before it counts as failed."""

    @property
    def ended(self) -> bool:
        return self.stage in ENDED


class Progress(msgspec.Struct):
    """Progress of one job: the latest report of each host, by host id."""

    steps: dict[str, HostStep] = {}
    failed: dict[str, str] = {}
    """Failure reason by host id. A host stays here even if it reports success later."""
    away: set[str] = set()
    """Ids of the hosts that a scheduled patch job skipped because they were offline."""
    recorded_ms: dict[str, int] = {}
    """Time of each host's latest report by the log's hybrid logical clock, which never lags another node's clock."""

    def has_ended(self, host: str) -> bool:
        return host in self.failed or (host in self.steps and self.steps[host].ended)

    def busy(self) -> set[str]:
        """Returns the hosts that have started the job and not finished, including offline hosts."""
        return {host for host, step in self.steps.items() if not step.ended and host not in self.failed}


class _Report(NamedTuple):
    position: Position
    step: HostStep


class _Reports(msgspec.Struct):
    """The progress reports that determine the state of one host's attempt at a job.

    Reports are compared by their position in the replicated log, so they can be added in any order.
    """

    last: _Report | None = None
    """The host's own latest progress report."""
    end: _Report | None = None
    """The host's own first report with the stage `done` or `failed`."""
    missed: _Report | None = None
    """The first report of another node that the host didn't begin or didn't come back."""

    def add_own(self, report: _Report) -> None:
        if self.last is None or report.position > self.last.position:
            self.last = report
        if report.step.ended and (self.end is None or report.position < self.end.position):
            self.end = report

    def add_missed(self, report: _Report) -> None:
        if self.missed is None or report.position < self.missed.position:
            result: Literal["refused", "unreachable"] = (
                "refused" if report.step.result == "refused" else "unreachable"
            )
            self.missed = _Report(
                report.position, msgspec.structs.replace(report.step, result=result, status=None)
            )

    def failure(self) -> _Report | None:
        """Returns the progress report that marks this attempt at the job as failed, or None.

        If the host reported a result and another node reported the host as missing, the earlier report wins.
        """
        if self.missed is not None and (self.end is None or self.missed.position < self.end.position):
            return self.missed
        return self.end if self.end is not None and self.end.step.stage == "failed" else None

    def last_step(self) -> HostStep:
        return max(filter(None, (self.last, self.failure())), key=lambda report: report.position).step


class KnownJobs:
    """Progress of all jobs, by id."""

    def __init__(self) -> None:
        self.jobs: dict[str, dict[tuple[str, int], _Reports]] = {}
        """Reports by job, then by host and attempt."""
        self.rolled_back: set[str] = set()
        """Digests and image ids that any host has rolled back, or has skipped for that reason. `forget` keeps them."""
        self._kept: frozenset[str] = frozenset()
        self._newest_dropped = ""

    def progress(self, job: str, retries: Mapping[str, int] | None = None) -> Progress:
        """Returns the progress of a job. `retries` has the current attempt of each retried host; other attempts are
        ignored."""
        found = Progress()
        for (host, attempt), reports in self.jobs.get(job, {}).items():
            if attempt != (retries or {}).get(host, 0):
                continue
            if reports.last is None and reports.last_step().away:
                found.away.add(host)
                continue
            found.steps[host] = reports.last_step()
            if reports.last is not None:
                found.recorded_ms[host] = reports.last.position.wall_ms
            failure = reports.failure()
            if failure is not None:
                found.failed[host] = failure.step.reason or ""
        return found

    def apply(self, position: Position, body: Mapping[str, Any]) -> bool:
        """Adds a progress report from the log. Returns False if the report is invalid or has no effect.

        Only a host itself reports its stages and its result. Another node may only report that the host didn't
        begin or didn't come back, and only before the host has finished.
        """
        try:
            step = msgspec.convert({key: body[key] for key in body if key != "hlc"}, HostStep)
        except msgspec.ValidationError:
            logger.debug("skipping an invalid job record")
            return False
        by_host = id_text(position.node) == step.host
        if not by_host and step.stage != "failed":
            return False
        reports = self.jobs.setdefault(step.job, {}).setdefault((step.host, step.attempt), _Reports())
        if by_host:
            reports.add_own(_Report(position, step))
            if step.images is not None:
                self.rolled_back.update(step.images.rolled_back)
            return True
        reports.add_missed(_Report(position, step))
        return reports.failure() is not None

    def forget(self, known: Collection[str]) -> None:
        """Drops the reports of all jobs whose id isn't in `known`."""
        self._kept = frozenset(job for job in known if not self.may_have_dropped([job]))
        self._newest_dropped = max(self._newest_dropped, *(self.jobs.keys() - set(known)), "")
        self.jobs = {job: reports for job, reports in self.jobs.items() if job in known}

    def may_have_dropped(self, jobs: Iterable[str]) -> bool:
        """Returns True if `forget` may have dropped progress reports of any of the job ids in `jobs`.

        `forget` drops the reports of unlisted jobs, but such a job can be listed later: its reports may have arrived
        first, or a newer job that displaced it may have become invalid. The result is False for a job that is newer
        than all dropped jobs; ids sort by time.
        """
        return any(job <= self._newest_dropped and job not in self._kept for job in jobs)


class Quorum(NamedTuple):
    """Counts of a job's reachable and total nodes. A host that is running the job counts as reachable, even in a
    reboot."""

    seen: int
    total: int

    @property
    def is_reached(self) -> bool:
        return 2 * self.seen > self.total


def quorum_of(job: Job, progress: Progress, present: Collection[str]) -> Quorum:
    """Counts the reachable nodes of a job. `present` has the ids of the online nodes, including this node."""
    nodes = {*job.args.hosts, *job.args.others} - {*job.forgotten}
    return Quorum(len(nodes & ({*present} | progress.busy())), len(nodes))


def stopped_by(job: Job, progress: Progress) -> list[str]:
    """Returns the failed hosts that block the job, in plan order. Hosts that an operator chose to skip don't block."""
    return [host for host in job.args.hosts if host in progress.failed and host not in job.skipped]


def blames_earlier_upgrade(job: Job, progress: Progress) -> bool:
    """Returns True if the failed hosts installed nothing but other hosts did, so an earlier upgrade is the likely
    cause."""
    upgraded = {host for host, step in progress.steps.items() if step.packages}
    return bool(upgraded) and upgraded.isdisjoint(stopped_by(job, progress))


def _remaining_hosts(job: Job, progress: Progress, hosts: Iterable[str]) -> list[str]:
    """Filters `hosts` to the hosts that are running the job or have yet to begin."""
    left = (host for host in hosts if not progress.has_ended(host))
    gone = {*job.forgotten, *(progress.away if job.window is not None else ())}
    return [host for host in left if host in progress.steps or host not in gone]


def _has_time(job: Job, host: str, now_ms: int) -> bool:
    """Returns True if the deadline for the host to begin the job hasn't passed."""
    return now_ms < job.args.until_ms or (host in job.retries and now_ms < job.retried_at_ms + RETRY_MS)


def turn_ms(job: Job, progress: Progress, host: str, now_ms: int) -> int:
    """Returns how long a host's unfinished part of a job has taken, counted from the start of its drain or command.

    Waits for a package manager, a shutdown inhibitor or a running task don't count. Returns 0 before the start and
    after success. A failed host counts as unfinished, so its time keeps growing.
    """
    step = progress.steps[host]
    if step.stage in ("begin", "done"):
        return 0
    at_ms = max(step.at_ms, progress.recorded_ms.get(host, 0))
    if at_ms > now_ms + CLOCKS_APART_MS:
        # The host's clock is ahead, so use the job's age as an upper bound.
        return max(step.turn_ms, now_ms - max(job.at_ms, job.retried_at_ms))
    return step.turn_ms + (0 if step.waits else max(0, now_ms - at_ms))


def allowed_away_ms(back_within_ms: int | None) -> int:
    """Returns how long a job waits for an offline host, given the host's `back_within` setting (None means `never`)."""
    return TURN_MS if back_within_ms is None else max(REBOOT_MS, back_within_ms)


def mute_limit_ms(job: Job, step: HostStep) -> int:
    """Returns the longest time for which the job may mute a host's alerts. A long `back_within` setting extends it."""
    limit_ms = TURN_MS if job.window is None else min(TURN_MS, job.args.until_ms - job.window.start_ms)
    reboots = step.stage == "reboot" or step.rebooted
    return limit_ms + (step.away_ms - REBOOT_MS if reboots else 0)


def is_overdue(job: Job, progress: Progress, host: str, now_ms: int) -> bool:
    """Returns True if a host has been running the job for longer than expected."""
    if host not in progress.busy():
        return False
    limit_ms = mute_limit_ms(job, progress.steps[host])
    if job.args.patch is None and job.args.timeout_ms:
        # The operator has allowed the command this much time.
        limit_ms = max(limit_ms, job.args.timeout_ms)
    return turn_ms(job, progress, host, now_ms) >= limit_ms


class Turns(NamedTuple):
    """The ids of the hosts whose alerts are muted or unmuted because of rolling jobs.

    `muted` hosts are running a job. `unmuted` hosts were left drained by a job, and must alert again although a drain
    normally mutes alerts.
    """

    muted: frozenset[str] = frozenset()
    unmuted: frozenset[str] = frozenset()
    services: frozenset[tuple[str, str]] = frozenset()
    """The (host id, name) of each service that an image job mutes."""


def turns_of(jobs: Iterable[tuple[Job, Progress]], now_ms: int) -> Turns:
    """Returns which hosts have their alerts muted or unmuted by rolling jobs, such as a fleet-wide reboot.

    A host is `muted` while a job works on it, for at most `mute_limit_ms`. If the job still has it drained after that
    time, it is `unmuted`: it alerts again, although a drain normally mutes alerts.

    `jobs` must be ordered oldest first, because only the latest job on each host counts.
    """
    latest = {host: (job, progress) for job, progress in jobs for host in progress.steps}
    muted = set()
    unmuted = set()
    for host, (job, progress) in latest.items():
        step = progress.steps[host]
        has_mute_expired = turn_ms(job, progress, host, now_ms) >= mute_limit_ms(job, step)
        if has_mute_expired:
            if step.drained:
                unmuted.add(host)
        elif host in progress.busy() and step.stage != "begin":  # `begin` doesn't change the host
            muted.add(host)
    return Turns(frozenset(muted), frozenset(unmuted))


def abandoned_hosts(jobs: Iterable[tuple[Job, Progress]]) -> set[str]:
    """Returns the hosts that failed while drained, in a job that was then cancelled or resumed without them.

    The alert `job failed` no longer covers these hosts. `jobs` is ordered oldest first. For each host, only the latest
    job that drained it counts.
    """
    abandoned = set()
    for job, progress in jobs:
        for host, step in progress.steps.items():
            if not step.drained:
                continue
            is_given_up = job.wanted == "cancelled" or host in job.skipped
            if host in progress.failed and is_given_up:
                abandoned.add(host)
            else:
                abandoned.discard(host)
    return abandoned


def done_hosts(job: Job, progress: Progress) -> list[str]:
    """Returns the hosts that have finished the job successfully. They must stay healthy for the job to continue."""
    done = (host for host, step in progress.steps.items() if step.stage == "done")
    return [host for host in done if host not in progress.failed and host not in job.forgotten]


def state_of(job: Job, progress: Progress, quorum: Quorum, now_ms: int) -> tuple[JobState, str | None]:
    """Returns the state of a job, and the reason if the job is cancelled, paused or past its deadline."""
    if job.wanted == "cancelled":
        return "cancelled", f"missed: {job.missed}" if job.missed else f"cancelled by {job.wanted_by}"
    if stopped_by(job, progress):
        return "failed", None
    left = _remaining_hosts(job, progress, job.args.hosts)
    if not left:
        return "done", None
    is_out_of_time = not progress.busy() and not any(_has_time(job, host, now_ms) for host in left)
    if is_out_of_time:
        # Running out of time is normal for a patch window: the next window starts with the remaining hosts.
        return ("failed", "its time limit was reached") if job.window is None else ("done", None)
    if job.wanted == "paused":
        return "paused", f"paused by {job.wanted_by}"
    if not quorum.is_reached:
        return "paused", f"only {quorum.seen} of {quorum.total} nodes are reachable"
    return "running", None


def next_hosts(job: Job, progress: Progress, now_ms: int) -> list[str]:
    """Returns the hosts that may begin now: the waiting hosts of the first unfinished batch."""
    if job.wanted != "running" or stopped_by(job, progress):
        return []
    for batch in job.args.batches:
        remaining = _remaining_hosts(job, progress, batch)
        is_batch_running = any(host in progress.steps for host in remaining)
        waiting = [host for host in remaining if host not in progress.steps and _has_time(job, host, now_ms)]
        if not is_batch_running and not waiting:
            continue
        # After a retry, a later batch may still be running. Two batches never run together.
        is_other_batch_running = not progress.busy().issubset(batch)
        return [] if is_other_batch_running else waiting
    return []


def pick_coordinator(nodes: Iterable[str], progress: Progress) -> str | None:
    """Elects a job's coordinator: the lowest id in `nodes` that isn't running the job itself."""
    return min(set(nodes) - progress.busy(), default=None)
