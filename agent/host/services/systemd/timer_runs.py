"""Records the runs of one systemd instance's timer jobs, and shows their remembered failures in the service rows."""

import asyncio
import logging
import time
from collections.abc import Container
from math import inf

from msgspec.structs import replace

from agent.host.services.service import Service
from agent.host.services.systemd.run_history import (
    NOT_STARTED,
    Failure,
    Run,
    RunHistory,
    after_failure,
    after_success,
)
from agent.host.services.systemd.run_journal import failed_units, finished_runs, was_stopped
from agent.host.services.systemd.systemd_dbus import MANAGER, PODMAN_CHECK, ROOT, SystemdConnection
from agent.host.services.systemd.unit_crashes import last_crash, manager_changed_ns
from agent.host.services.systemd.unit_details import read_job
from agent.host.services.systemd.unit_lifetime import runs_to_completion
from agent.host.services.systemd.unit_sweep import Sweep
from agent.host.services.timer_jobs import TimerJob
from agent.spec.unit_names import SUFFIX
from agent.system.files.path_calls import call_on_path
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused

logger = logging.getLogger(__name__)

SEARCH_INTERVAL_S = 20.0
"""Interval of searching the journal for failed runs during client requests, or while units change after a failure."""
IDLE_SEARCH_INTERVAL_S = 300.0
"""Interval of searching the journal for failed runs on an idle host.

The search finds failures between two polls, and failed starts, which don't change a unit's state.
"""
OVERLAP_MS = 10_000
"""Overlap between consecutive searches of the journal, because journald may store an entry late."""
EXITED_CODE = 1


class TimerRuns:
    """Reports a timer-driven service as failed until a run succeeds. `source` identifies the systemd instance."""

    def __init__(self, source: str, history: RunHistory) -> None:
        self._source = source
        self._history = history
        self._lock = asyncio.Lock()
        self._jobs: dict[str, TimerJob] = {}
        """Schedules of the jobs that have a remembered failure."""
        self._failed: set[str] = set()
        self._sweep = Sweep[str]()
        self._unread: dict[str, int | None] = {}
        """Units whose new result is yet to be read, each with the Unix time from which the journal has its runs."""
        self._aborted: dict[str, str] = {}
        """Id of each job's last run that a stop request ended."""
        self._changed_ns: int | None = None
        self._tried_s = -inf
        self._searched_ms: int | None = None

    async def update(
        self, manager: SystemdConnection, rows: list[Service], *, is_client_request: bool
    ) -> None:
        """Updates the failure records of timer-driven services with the runs since the last call.

        Results come from the units' current state and, less often, from a search of the journal, which also finds the
        runs between two polls. `is_client_request` shortens the interval between searches. `rows` must include all
        failed units.
        """
        async with self._lock:
            # A failure without a time isn't described yet, and may turn out to be a requested stop.
            failed = {
                row.name for row in rows if row.state == "failed" and row.bad and row.since_ms is not None
            }
            changed_ns = await call_on_path(
                "the folder of systemd's units", lambda: manager_changed_ns(manager.bus)
            )
            should_search = self._is_search_due(failed, changed_ns, is_client_request)
            if not should_search and not self._is_due(failed):
                return

            now_ms = wall_ms()
            since_ms = self._history.recorded_since_ms(now_ms)
            if self._searched_ms is not None:
                # Continue from the last successful search.
                since_ms = min(self._searched_ms, now_ms) - OVERLAP_MS
            # If the instance's unit directory isn't readable here, the local journal belongs to another systemd.
            is_local = changed_ns is not None
            journal_failures = None  # stays None unless the journal is searched successfully
            remembered = set(self._history.failures(self._source))
            if should_search and is_local:
                journal_failures = await self._search_journal(manager, since_ms)
            logged = set(journal_failures or ())
            if journal_failures is not None and self._searched_ms is None:
                # The first search also rereads the services with a stored failure, which may have succeeded just
                # before the last shutdown.
                logged |= remembered
            await self._update_jobs(manager, remembered, logged, failed, since_ms)

            self._failed = failed
            if should_search:
                self._changed_ns = changed_ns
                self._tried_s = time.monotonic()
            if journal_failures is not None:
                self._searched_ms = now_ms

    async def _update_jobs(
        self,
        manager: SystemdConnection,
        remembered: set[str],
        logged: set[str],
        failed: set[str],
        since_ms: int,
    ) -> None:
        """Updates the failure record of each timer-driven service whose result may have changed.

        These are the units that have a stored failure (`remembered`), have runs in the journal since `since_ms`
        (`logged`), or are new in `failed` since the last poll.
        """
        for name in logged:
            self._unread[name] = self._unread.get(name) or since_ms
        for name in failed - self._failed:
            self._unread.setdefault(name, None)
        for name in self._sweep.due(sorted(remembered | self._unread.keys())):
            if name.endswith(SUFFIX) and not PODMAN_CHECK.fullmatch(name):
                # The unit may have just disappeared.
                with log_and_ignore(logger, "reading a timer job", Refused):
                    await self._update_job(manager, name, self._unread.get(name), name in failed)
            self._unread.pop(name, None)

    def _is_due(self, failed: set[str]) -> bool:
        """Returns True if the failure records of the timer-driven services need an update.

        They do if the set of `failed` units has changed, or if a recorded failure is unresolved or has expired.
        """
        failures = self._history.failures(self._source).values()
        # A job's state may change a moment after systemd's unit directory, so a failed job is always read again.
        has_open_failure = any(each.succeeded_ms is None and each.unscheduled_ms is None for each in failures)
        has_expired_failure = any(each.has_expired(wall_ms()) for each in failures)
        return has_open_failure or has_expired_failure or failed != self._failed or bool(self._unread)

    def _is_search_due(self, failed: set[str], changed_ns: int | None, is_client_request: bool) -> bool:
        has_changed = changed_ns != self._changed_ns
        if has_changed and self._is_due(failed):
            return True
        is_urgent = is_client_request or (has_changed and bool(self._history.failures(self._source)))
        interval_s = SEARCH_INTERVAL_S if is_urgent else IDLE_SEARCH_INTERVAL_S
        return time.monotonic() - self._tried_s >= interval_s

    async def _search_journal(self, manager: SystemdConnection, since_ms: int) -> set[str] | None:
        """Returns the units that have failed since a Unix time according to the journal; None if it is unreadable."""
        with log_and_ignore(logger, "searching the journal for failed runs", OSError, Refused):
            return await failed_units(manager.bus, since_ms)
        return None

    async def _update_job(
        self, manager: SystemdConnection, name: str, since_ms: int | None, is_failed: bool
    ) -> None:
        """Updates the failure record of one timer-driven service from the unit's current state.

        If `since_ms` is given, the runs that the journal has logged since that Unix time are applied too.
        """
        before = self._history.failures(self._source).get(name)
        path = await manager.load_unit(name)
        job = await read_job(manager, path)
        if before is None and (job is None or not job.is_scheduled):
            return

        failure = before
        if not await runs_to_completion(manager, path):
            failure = None
        elif job is not None:
            runs = [] if since_ms is None else await _logged_runs(manager, name, since_ms, before)
            latest = await _latest_run(manager, path, job, is_failed)
            if latest is not None and not await self._is_false_recovery(manager, name, before, latest):
                runs.append(latest)
            failure = await _with_runs(manager, name, job, before, runs)
        if failure is not None:
            failure = await _with_schedule(manager, failure, job)
            if failure.has_expired(wall_ms()):
                failure = None

        if failure != before:
            should_alert = failure is not None and failure.should_alert(wall_ms())
            logger.debug("timer job %s: alerts: %s", name, should_alert)
        self._history.put(self._source, name, failure)
        self._jobs.pop(name, None)
        if failure is not None and job is not None:
            self._jobs[name] = job

    async def _is_false_recovery(
        self, manager: SystemdConnection, name: str, failure: Failure | None, run: Run
    ) -> bool:
        """Returns True if `run` looks successful only because the service exited cleanly when it was stopped.

        Such a run was interrupted, so it must not resolve the earlier `failure`.
        """
        if not run.ok or failure is None or failure.succeeded_ms is not None or run.id == failure.run_id:
            return False
        if self._aborted.get(name) == run.id:
            return True
        # With RemainAfterExit=, a completed run ends with a stop too.
        (remains,) = await manager.get_all(await manager.load_unit(name), "Service.RemainAfterExit")
        try:
            if remains or not await was_stopped(manager.bus, name, run):
                return False
        except (OSError, Refused) as error:
            logger.debug("can't tell whether %s was stopped: %s", name, type(error).__name__)
            return False
        self._aborted[name] = run.id
        return True

    def apply(self, rows: list[Service], adopted: Container[str]) -> list[Service]:
        """Returns `rows` with the recorded failures of timer jobs. Skips the `adopted` units, which the spec manages."""
        by_name = {row.name: row for row in rows}
        for name, failure in self._history.failures(self._source).items():
            if name not in adopted:
                row = by_name.get(name, Service(name=name, kind="unit", state="stopped"))
                by_name[name] = _with_failure(row, failure, self._jobs.get(name), wall_ms())
        return list(by_name.values())


async def _logged_runs(
    manager: SystemdConnection, name: str, since_ms: int, last: Failure | None
) -> list[Run]:
    """Returns a unit's finished runs from the journal, after `since_ms` and after the recorded failure `last`."""
    try:
        runs = await finished_runs(manager.bus, name, since_ms)
    except (OSError, Refused) as error:
        logger.debug("can't read the runs of %s: %s", name, type(error).__name__)
        return []
    return [run for run in runs if last is None or run.at_ms > last.at_ms]


async def _latest_run(manager: SystemdConnection, path: str, job: TimerJob, is_failed: bool) -> Run | None:
    """Returns the last finished run of a timer-driven service; None if systemd no longer has its result."""
    run_id, ended_us, code, active, result = await manager.get_all(
        path,
        "Unit.InvocationID",
        "Unit.StateChangeTimestamp",
        "Service.ExecMainCode",
        "Unit.ActiveState",
        "Service.Result",
    )
    has_failed = is_failed and active == "failed"
    has_succeeded = job.has_succeeded and result == "success" and code == EXITED_CODE
    if not run_id or not (has_failed or has_succeeded):
        return None
    return Run(bytes(run_id).hex(), ended_us // 1000, ok=not has_failed)


async def _with_runs(
    manager: SystemdConnection, name: str, job: TimerJob, failure: Failure | None, runs: list[Run]
) -> Failure | None:
    """Returns the failure record of a timer-driven service, updated with its finished `runs` (oldest first).

    A failed run creates or updates the record, and a successful run marks it as resolved. None, as `failure` or as the
    result, means that no failure is recorded.
    """
    reason = ""
    for run in runs:
        if failure is not None and run.id == failure.run_id:
            continue  # Already recorded. After `systemctl reset-failed`, this run would look like a success.
        if failure is not None and failure.run_id.startswith(NOT_STARTED) and run.at_ms <= failure.at_ms:
            continue  # After a failed start, the unit still has the result of the previous run.
        if run.start_error:
            failure = after_failure(failure, run, run.start_error, job, wall_ms())
        elif not run.ok:
            # The reason is looked up once, and reused for the later failed runs.
            reason = reason or await _last_reason(manager, name, run) or job.failure or "see its log"
            failure = after_failure(failure, run, reason, job, wall_ms())
        elif failure is not None:
            failure = after_success(failure, run)
    return failure


async def _last_reason(manager: SystemdConnection, name: str, run: Run) -> str | None:
    with log_and_ignore(logger, "reading a failed run from the journal", TimeoutError):
        return await last_crash(name, run.at_ms - OVERLAP_MS, own=manager.bus.own, uid=manager.bus.uid)
    return None


async def _with_schedule(manager: SystemdConnection, failure: Failure, job: TimerJob | None) -> Failure:
    """Returns the failure record, updated with whether the job's timer is stopped.

    An inactive timer is ignored during a boot or shutdown, because it wasn't stopped deliberately.
    """
    if job is not None and job.is_scheduled:
        return replace(failure, unscheduled_ms=None)
    if await manager.get(ROOT, MANAGER, "SystemState") not in ("running", "degraded"):
        return failure
    return replace(failure, unscheduled_ms=failure.unscheduled_ms or wall_ms())


def _with_failure(row: Service, failure: Failure, job: TimerJob | None, now_ms: int) -> Service:
    """Returns the row of a timer-driven service, updated with its recorded `failure`.

    The row counts as a problem if the failure should alert now. Otherwise it gets at most an informational note.
    """
    since_ms = max(0, now_ms - failure.since_ms)
    has_succeeded = failure.succeeded_ms is not None
    last_run = "succeeded" if has_succeeded else "failed"
    if failure.should_alert(now_ms):
        if row.bad:
            reason = row.reason
        elif has_succeeded:
            reason = f"{failure.reason}; it failed repeatedly, but the latest run succeeded"
        elif job is not None and job.is_running:
            reason = f"{failure.reason}; a new run is in progress"
        else:
            reason = f"{failure.reason}; no run has succeeded since"
        return replace(row, state="failed", bad=True, reason=reason, since_ms=since_ms, last_run=last_run)

    if row.bad and (has_succeeded or failure.unscheduled_ms is not None):
        return row  # systemd's own verdict stands.
    if has_succeeded:
        return replace(
            row, note=f"a run failed, and a later one succeeded: {failure.reason}", last_run="succeeded"
        )
    outlook = "it will run again soon" if failure.unscheduled_ms is None else "its timer is stopped"
    note = f"{failure.reason}; {outlook}"
    return replace(
        row, state="failed", bad=False, reason=note, note=note, since_ms=since_ms, last_run="failed"
    )
