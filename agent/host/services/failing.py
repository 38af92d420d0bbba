"""Decides which services of a host are failing and should alert. Does no I/O.

A single crash followed by a successful restart doesn't alert. A service that crashes every few seconds is nearly always
`running`, so its restarts are counted to detect the crash loop.
"""

import logging
from collections.abc import Container, Iterable

import msgspec

from agent.host.services.restart_loops import SHORT_RUN_MS
from agent.host.services.service import CRASH_SHOWN_MS, KINDS, USER_SEPARATOR, Service, is_only_noted
from agent.protocol.lists.daemons import PAUSED_REASON
from agent.protocol.noisy_units import NOISY_UNITS, NOISY_USER_UNITS, matches_any
from discovery.time_units import HOUR_S

logger = logging.getLogger(__name__)

LOOP_CRASHES = 3
"""Number of consecutive crashes that make a crash loop. Running for CRASH_SHOWN_MS resets the count."""
STABLE_RUN_MS = 15_000
"""Uptime after which a service counts as stable.

A service in a crash loop must run for this time plus twice its longest uptime between two crashes.
"""
UNLISTED_S = 20.0
"""Time for which a crash-looping service stays failing while polls omit it, as happens when the journal is slow."""
OVERDUE_MS = 2000
"""Margin by which a crash-looping service must exceed its longest earlier uptime to be shown as recovering."""
FORGET_AFTER_S = 120.0
"""Retention of the crash history of a service that polls no longer list."""
PAUSE_MAX_S = HOUR_S
"""Time for which a container or guest that starts at boot may stay paused without an alert."""


class _CrashHistory(msgspec.Struct):
    """Consecutive crashes of one service, as of the last poll."""

    restarts: int
    count: int
    seen_s: float = 0.0
    run_ms: int = 0
    """Uptime of the service at the last poll."""
    longest_ms: int = 0
    """Longest uptime between two of the crashes."""
    clean: int = 0
    """Number of consecutive polls that found the service restarted after a clean exit."""
    looping: Service | None = None
    """Last row of the service if it is in a crash loop; otherwise None."""

    def add_restarts(self, restarts: int, run_ms: int, now_s: float, *, is_clean: bool) -> None:
        """Counts the restarts since the last poll, and estimates how long the service ran between them."""
        if is_clean:
            self.clean += 1
        else:
            self.clean = 0
            self.count += restarts
        finished_runs_ms = (now_s - self.seen_s) * 1000 + self.run_ms - run_ms
        self.longest_ms = max(self.longest_ms, self.run_ms, round(finished_runs_ms / restarts))

    def is_loop(self, row: Service) -> bool:
        """Returns True if the service has crashed repeatedly, and hasn't run long enough since to count as recovered."""
        hangs_again = row.state == "starting" and self.count > 1 and (row.since_ms or 0) >= STABLE_RUN_MS
        has_recovered = self.run_ms >= STABLE_RUN_MS + 2 * self.longest_ms
        return (self.count >= LOOP_CRASHES or hangs_again) and not has_recovered


class FailingServices:
    """Decides which services of one host should alert. `ignored` holds the name patterns of `ignore_services`."""

    def __init__(self, ignored: Iterable[str] = ()) -> None:
        self.ignored = tuple(ignored)
        self._crashes: dict[tuple[str, str], _CrashHistory] = {}
        self._pauses: dict[tuple[str, str], tuple[float, float]] = {}
        """First and last time at which each paused service was seen."""

    def evaluate(
        self, services: Iterable[Service], now_s: float, kinds: Container[str] = KINDS
    ) -> list[Service]:
        """Returns `services` with the field `failing` set on those that should alert.

        A service that was recently in a crash loop but is absent from `services` is appended, so that one incomplete
        poll doesn't resolve its alert. This applies only to the service kinds in `kinds`, such as `unit`.
        """
        self._crashes = {
            key: crashes for key, crashes in self._crashes.items() if now_s - crashes.seen_s < FORGET_AFTER_S
        }
        self._pauses = {key: seen for key, seen in self._pauses.items() if now_s - seen[1] < FORGET_AFTER_S}
        rows = [self._evaluate_row(self._with_long_pause(row, now_s), now_s) for row in services]

        # A slow journal can hide a crash loop from one poll, which must not resolve the alert.
        listed = {(row.kind, row.name) for row in rows}
        for key, crashes in self._crashes.items():
            row = crashes.looping
            if row is None or key in listed or now_s - crashes.seen_s >= UNLISTED_S:
                continue
            if row.kind in kinds and not _is_in_spec(row) and not self._is_ignored(row):
                rows.append(msgspec.structs.replace(row, failing=True, recovering=True))
        return rows

    def _with_long_pause(self, row: Service, now_s: float) -> Service:
        """Returns a service's row, marked as unhealthy if the service is enabled and has been paused for PAUSE_MAX_S."""
        first_seen_s, _ = self._pauses.pop((row.kind, row.id), (now_s, now_s))
        if row.note != PAUSED_REASON or not row.enabled:
            return row
        self._pauses[row.kind, row.id] = first_seen_s, now_s
        if now_s - first_seen_s < PAUSE_MAX_S:
            return row
        reason = "paused for over an hour; start or stop it"
        return msgspec.structs.replace(row, health="unhealthy", reason=reason, note=None, bad=True)

    def _evaluate_row(self, row: Service, now_s: float) -> Service:
        """Returns a service's row with the fields `failing` and `recovering` set.

        `failing` means that the service should alert. `recovering` means that it still alerts, but has now stayed up
        for longer than between its earlier crashes.
        """
        is_failing = self._is_failing(row, now_s)
        crashes = self._crashes.get((row.kind, row.name))
        is_crash_overdue = crashes is not None and crashes.run_ms > crashes.longest_ms + OVERDUE_MS
        if row.is_looping and row.state == "running":
            is_crash_overdue = (row.since_ms or 0) > SHORT_RUN_MS
        is_recovering = (
            is_failing and is_crash_overdue and row.health != "unhealthy" and not row.is_unreliable
        )
        return msgspec.structs.replace(row, failing=is_failing, recovering=is_recovering)

    def _is_failing(self, row: Service, now_s: float) -> bool:
        is_down = row.state == "failed" or (row.state == "restarting" and (row.bad or row.kind == "daemon"))
        is_looping = self._track_crash_loop(row, now_s) or row.is_looping
        has_problem = is_looping or is_down or row.is_unreliable or row.health == "unhealthy"
        if not has_problem or is_only_noted(row):
            return False
        return _is_in_spec(row) or not self._is_ignored(row)

    def is_ignored_by_name(self, row: Service) -> bool:
        """Returns True if `ignore_services` or the built-in list of noisy units matches a service."""
        user, _, unit = row.name.rpartition(USER_SEPARATOR)
        if user and matches_any(unit, (*NOISY_UNITS, *NOISY_USER_UNITS, *self.ignored)):
            return True
        if row.kind == "guest" and matches_any(f"guest:{row.id}", self.ignored):
            return True
        noisy = NOISY_UNITS if row.kind == "unit" else ()
        return matches_any(row.name, (*noisy, *self.ignored))

    def _is_ignored(self, row: Service) -> bool:
        return (row.one_off and row.state == "failed") or self.is_ignored_by_name(row)

    def _track_crash_loop(self, row: Service, now_s: float) -> bool:
        """Updates a service's crash history, and returns True if the service is in a crash loop."""
        key = (row.kind, row.name)
        previous = self._crashes.pop(key, None)
        was_looping = previous is not None and previous.looping is not None
        if row.ago_ms is not None and previous is not None:
            # A stale row is no evidence of recovery, so the last result stands.
            previous.seen_s = now_s
            self._crashes[key] = previous
            return was_looping

        crashes = _update_history(previous, row, now_s)
        is_looping = False
        if crashes is not None:
            is_looping = crashes.is_loop(row)
            crashes.looping = row if is_looping else None
            self._crashes[key] = crashes
        if is_looping != was_looping:
            logger.debug(
                "%s %s: in a crash loop: %s (%s restarts)", row.kind, row.name, is_looping, row.restarts
            )
        return is_looping


def _is_in_spec(row: Service) -> bool:
    return row.kind == "daemon" or row.wanted_as is not None


def _update_history(crashes: _CrashHistory | None, row: Service, now_s: float) -> _CrashHistory | None:
    """Updates a service's history of consecutive crashes from its latest `row`, and returns the history.

    Crashes are inferred from increases of the service's restart counter. None, as `crashes` or as the result, means
    that the service has no ongoing series of crashes.
    """
    run_ms = (row.since_ms or 0) if row.state == "running" else 0
    # The service never restarted, has stayed up long enough to count as recovered, or was stopped.
    if not row.restarts or run_ms >= CRASH_SHOWN_MS or row.state == "stopped":
        return None

    # A unit or container that is up again and not marked as a problem (`bad`) was restarted after a clean exit.
    is_clean = row.kind != "daemon" and not row.bad and row.state != "starting"
    # A manual start resets the restart counter, and so begins a new history.
    if crashes is None or row.restarts < crashes.restarts:
        if is_clean:
            return None
        crashes = _CrashHistory(restarts=row.restarts, count=1, seen_s=now_s)
    if row.restarts > crashes.restarts:
        crashes.add_restarts(row.restarts - crashes.restarts, run_ms, now_s, is_clean=is_clean)
    # Two clean exits in a row end the series. One alone may be a crash that the poll was too early or late to see.
    if crashes.clean > 1:
        return None

    crashes.restarts = row.restarts
    crashes.run_ms = run_ms
    crashes.seen_s = now_s
    return crashes
