"""Starts a job in each patch window of the spec, and records missed windows. Loaded only if the spec has `[[patch]]`.

Every host watches the clock. The host with the lowest id starts the job at once, and each further host a little
later if there is still no job. So a window starts even if some hosts are down or can't write.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence

import msgspec

from agent.chain.admin.admin_state import Job, Spec
from agent.chain.admin.windows import WINDOW, window_id
from agent.context.node_context import NodeContext
from agent.jobs.image_jobs import Jobs, recovered_by
from agent.jobs.job_state import Progress, quorum_of, state_of
from agent.jobs.window_plan import (
    CLOCK_SKEW_MS,
    KnownHost,
    blocks_windows,
    has_quorum,
    missed_start,
    open_since,
    plan_missed,
    plan_window,
    spec_violation,
)
from agent.mesh.inventory.inventory import Inventory
from agent.operations.node_chains import NodeChains
from agent.programs.engine import Engine
from agent.protocol.ops.job_args import JobArgs, Window
from agent.protocol.ops.message import role_suffices
from agent.protocol.rights import ADMIN
from agent.spec.schedule import next_time
from agent.spec.spec_file import PatchSpec
from agent.system.clocks.steady_clock import CLOCK
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.lifecycle import Evidence, State
from discovery.swim import Swim
from discovery.versions import require_one_version, runs_this_version

logger = logging.getLogger(__name__)

LONGEST_SLEEP_S = 30.0
"""Longest sleep of the scheduler, so that a change of the system clock is noticed."""
WAITING_S = 2.0
"""Polling interval while a patch window is due but has no job yet."""
STAND_BY_S = 15.0
"""Failover delay: a host waits this long for each host with a lower id to start a patch window's job."""
MISSED_S = 10.0
"""Time for the job of a window to arrive from other hosts, before the window counts as missed."""
GATHER_S = 30.0
"""Time after agent start in which patch windows wait for other hosts that may be booting too."""


class PatchWindows:
    """Scheduler for the spec's patch windows. `jobs()` returns the mesh's jobs by id, oldest first."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        inventory: Inventory,
        engine: Engine,
        chains: NodeChains,
        jobs: Callable[[], Jobs],
    ) -> None:
        self._context = context
        self._swim = swim
        self._inventory = inventory
        self._engine = engine
        self._chains = chains
        self._jobs = jobs
        self._since_ms: dict[PatchSpec, int] = {}
        """Time at which each `[[patch]]` entry took effect. Windows that opened earlier are ignored."""
        self._due_since: dict[str, float] = {}
        """Monotonic time since which each patch window has been ready to start, by job id."""
        self._missed_since: dict[str, float] = {}
        """Monotonic time at which this host noticed each missed patch window, by job id."""
        self._waited: dict[str, dict[int, str]] = {}
        """The latest reason why each patch window couldn't start, by entry name and scheduled time."""

    async def run(self, spec_changed: asyncio.Event) -> None:
        """Starts patch jobs on schedule for as long as the spec has a `[[patch]]` entry."""
        while self._chains.spec.patch:
            spec_changed.clear()
            sleep_s = await self._poll()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(sleep_s):
                    await spec_changed.wait()

    async def _poll(self) -> float:
        """Starts a due patch window and records missed windows. Returns the seconds until the next poll."""
        entries = self._chains.spec.patch
        spec = self._chains.spec_record
        now_ms = wall_ms() - CLOCK.error_ms()
        if spec is None or spec.confirm is not None:
            # An unconfirmed spec may still be rolled back, so it must not patch hosts.
            for entry in entries:
                start_ms = open_since(entry, now_ms)
                if start_ms is not None:
                    self._note_wait(entry, start_ms, "the spec is waiting for `qd confirm`")
            return LONGEST_SLEEP_S
        self._since_ms = {entry: self._since_ms.get(entry, spec.at_ms) for entry in entries}
        has_missed = await self._record_missed(spec, now_ms)
        # Jobs are timed by the system clock. While that is wrong, the window is left to another host, or missed.
        due = self._due_windows(entries, now_ms) if abs(CLOCK.error_ms()) < CLOCK_SKEW_MS else []
        nodes = self._nodes()
        try:
            require_one_version(node.record for node in nodes if node.is_present and node.record.is_host)
        except Refused as refusal:
            await self._skip_windows(spec, due, nodes, refusal.sentence)
            return WAITING_S if due or has_missed else LONGEST_SLEEP_S
        if due:
            await self._begin_first_possible(spec, due, nodes)
            return WAITING_S
        self._due_since = {}
        opens_in_s = [(start_ms - now_ms) / 1000 for start_ms, _ in _next_windows(entries, now_ms)]
        return min([WAITING_S if has_missed else LONGEST_SLEEP_S, *opens_in_s])

    def _due_windows(self, entries: Sequence[PatchSpec], now_ms: int) -> list[tuple[int, PatchSpec]]:
        """Returns the start time and entry of each open patch window that has no job yet, oldest first."""
        jobs = self._chains.admin.state().jobs
        due = []
        for entry in entries:
            start_ms = open_since(entry, now_ms)
            if start_ms is None or start_ms < self._since_ms[entry]:
                continue
            if window_id(entry.name, start_ms) not in jobs:
                due.append((start_ms, entry))
        return sorted(due, key=lambda window: window[0])

    async def _skip_windows(
        self, spec: Spec, windows: Sequence[tuple[int, PatchSpec]], nodes: Sequence[KnownHost], why: str
    ) -> None:
        """Records patch windows as missed because Quarterdeck is being upgraded, which sends a patch report for each."""
        if self._why_view_is_incomplete(nodes):
            return
        stand_by_s = self._rank([node for node in nodes if runs_this_version(node.record)]) * STAND_BY_S
        for start_ms, entry in windows:
            if wall_ms() >= start_ms + stand_by_s * 1000:
                await self._commit(spec, *plan_missed(entry, start_ms, nodes, why, id_text(self._context.id)))

    async def _begin_first_possible(
        self, spec: Spec, due: Sequence[tuple[int, PatchSpec]], nodes: Sequence[KnownHost]
    ) -> None:
        """Starts the job of the first patch window in `due` that can start now.

        Records for each skipped window why it can't start.
        """
        jobs = self._jobs()
        for start_ms, entry in due:
            reason = self._why_it_waits(spec, nodes, jobs)
            if reason is None:
                reason = await self._begin(spec, entry, start_ms, nodes, jobs)
            if reason is None:
                return
            self._due_since.pop(window_id(entry.name, start_ms), None)
            is_new_reason = self._note_wait(entry, start_ms, reason)
            if is_new_reason:
                logger.debug("patch window %s waits: %s", entry.name, reason)
                if self._rank(nodes) == 0:  # one event for the whole mesh
                    self._context.events.emit("job.waits", reason=f"patch {entry.name}: {reason}")

    def _note_wait(self, entry: PatchSpec, start_ms: int, why: str) -> bool:
        """Records why a patch window can't start, and returns True if the reason has changed.

        The reason is reported if the window is eventually missed. It is kept for the last two windows of each
        `[[patch]]` entry.
        """
        waited = self._waited.get(entry.name, {})
        self._waited[entry.name] = dict(sorted({**waited, start_ms: why}.items())[-2:])
        return waited.get(start_ms) != why

    async def _record_missed(self, spec: Spec, now_ms: int) -> bool:
        """Records a placeholder job for each scheduled patch window that closed without starting a job.

        Each host first waits for a different time, so that normally only one writes the record. Returns True if any
        window appears to be missed, whether or not it was recorded.
        """
        jobs = self._chains.admin.state().jobs.values()
        now = time.monotonic()
        missed = {}
        for entry, since_ms in self._since_ms.items():
            start_ms = missed_start(entry, since_ms, jobs, now_ms)
            if start_ms is not None:
                missed[window_id(entry.name, start_ms)] = (entry, start_ms)
        if not missed:
            self._missed_since = {}
            return False
        nodes = self._nodes()
        if self._why_view_is_incomplete(nodes):
            # The hosts that this host can't reach may have run the window.
            self._missed_since = {}
            return True
        self._missed_since = {job_id: self._missed_since.get(job_id, now) for job_id in missed}
        for job_id, (entry, start_ms) in missed.items():
            if now - self._missed_since[job_id] >= MISSED_S + self._rank(nodes) * STAND_BY_S:
                reasons = self._waited.get(entry.name, {})
                why = reasons.get(start_ms, "no agent that could start it was running")
                await self._commit(spec, *plan_missed(entry, start_ms, nodes, why, id_text(self._context.id)))
        return True

    def _nodes(self) -> list[KnownHost]:
        found = {}
        for entry in self._inventory.away():
            gone = entry.known.gone
            has_left = gone is not None and gone.evidence is Evidence.LEFT
            found[entry.id] = KnownHost(entry.record, is_present=False, has_left=has_left)
        for member in (*self._swim.members.values(), self._swim.local):
            if member.present:
                found[member.id] = KnownHost(member.record, is_present=True)
        return list(found.values())

    def _why_view_is_incomplete(self, nodes: Sequence[KnownHost]) -> str | None:
        """Returns why this host may be unaware of other hosts' jobs (startup, or no quorum), or None."""
        is_new = wall_ms() - self._context.start_ms < GATHER_S * 1000
        awaits_hosts = is_new and not self._inventory.are_all_hosts_accounted_for()
        if awaits_hosts or not self._engine.loop.life.joined:
            return "hosts are starting"
        return None if has_quorum(nodes) else "at most half of the hosts are reachable"

    def _why_it_waits(self, spec: Spec, nodes: Sequence[KnownHost], jobs: Jobs) -> str | None:
        """Returns why no patch window may start now, or None."""
        reason = self._why_view_is_incomplete(nodes)
        if reason:
            return reason
        present = {id_text(node.record.id) for node in nodes if node.is_present}
        for job_id, (job, progress) in jobs.items():
            state, _ = state_of(job, progress, quorum_of(job, progress, present), wall_ms())
            if progress.busy() or (state in ("running", "paused") and job.wanted == "running"):
                return f"job {job_id} is running"
            if (
                state == "failed"
                and recovered_by(jobs, job_id) is None
                and blocks_windows(job, progress, nodes)
                and not self._failed_only_for_old_signer(job, progress, spec)
            ):
                return f"job {job_id} has failed; resume or cancel it"
        return None

    def _failed_only_for_old_signer(self, job: Job, progress: Progress, spec: Spec) -> bool:
        """Returns True if a scheduled patch job failed before running any command, its signer is no longer an
        admin, and another key has signed the spec since. Such a failure needn't block later windows."""
        is_unchanged = all(progress.steps[host].status is None for host in progress.failed)
        is_replaced = job.window is not None and job.signer != spec.signer
        return is_unchanged and is_replaced and not self._is_admin(job.signer)

    def _is_admin(self, key: bytes) -> bool:
        try:
            return role_suffices(self._chains.authority.authorize_replicated(key, wall_ms()).role, ADMIN)
        except Refused as error:
            logger.debug("a patch window's key is refused: %s", error.code)
            return False

    def _rank(self, nodes: Sequence[KnownHost]) -> int:
        """Returns this host's position in the failover order for starting patch windows; 0 is first."""
        able = (node.record for node in nodes if node.is_present and node.record.state is not State.JOINING)
        return sum(r.is_host and r.max_role == ADMIN and r.id < self._context.id for r in able)

    async def _begin(
        self, spec: Spec, entry: PatchSpec, start_ms: int, nodes: Sequence[KnownHost], jobs: Jobs
    ) -> str | None:
        """Creates the job of a scheduled patch window. Returns the reason if the window can't start.

        Each host waits STAND_BY_S longer than the one before it in the failover order, so that normally only the first
        creates the job. Returns None if the job was created, or if this host is still waiting.
        """
        planned = plan_window(entry, start_ms, nodes, first=_not_reached_last_time(entry, jobs))
        if planned is None:
            return "none of its hosts can be patched now"
        since = self._due_since.setdefault(window_id(entry.name, start_ms), time.monotonic())
        if time.monotonic() - since < self._rank(nodes) * STAND_BY_S:
            return None
        return await self._commit(spec, *planned)

    async def _commit(self, spec: Spec, window: Window, args: JobArgs) -> str | None:
        """Writes a patch window's job to the replicated log. Returns an error message, or None on success."""
        logger.debug("patch window %s: writing its job (missed: %s)", window.name, bool(window.missed))
        try:
            fields = msgspec.to_builtins({"window": window, "args": args})
            await self._chains.admin.commit_own_state(WINDOW, spec=spec.op_id, **fields)
        except Refused as error:
            return error.sentence
        return None

    def check_turn(self, job: Job) -> None:
        """Raises Refused unless the current spec was signed by an admin, and allows this scheduled job on this host."""
        assert job.window is not None
        spec = self._chains.spec_record
        me = self._swim.local.record
        if spec is None:
            raise Refused("no_job", f"{me.name} does not have the spec yet")
        if not self._is_admin(spec.signer):
            raise Refused(
                "role",
                f"the key of {spec.by}, which signed the spec, is no longer an admin key; an admin must reapply the spec",
            )
        others = {id_text(node.record.id): node.record for node in self._nodes()}
        entries = self._chains.spec.patch
        is_resumed = job.wanted_by is not None
        violation = spec_violation(
            entries, job.window, job.args, me, others, wall_ms(), is_resumed=is_resumed
        )
        if violation:
            raise Refused("not_wanted", violation)


def _next_windows(entries: Sequence[PatchSpec], now_ms: int) -> list[tuple[int, PatchSpec]]:
    """Returns (start time, entry) for the next window of each `[[patch]]` entry."""
    windows = [(next_time(entry.schedule, entry.timezone, now_ms), entry) for entry in entries]
    return [(start_ms, entry) for start_ms, entry in windows if start_ms is not None]


def _not_reached_last_time(entry: PatchSpec, jobs: Jobs) -> set[str]:
    """Returns the ids of the hosts that never began the previous job of a `[[patch]]` entry."""
    for job, progress in reversed(list(jobs.values())):
        if job.window and job.window.name == entry.name and not job.missed:
            return {host for host in job.args.hosts if host not in progress.steps}
    return set()
