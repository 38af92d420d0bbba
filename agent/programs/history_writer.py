"""Writer of a node's history: its load per minute and per hour, the state changes of its daemons, and its failures.

The history goes to the node's journal. Three members hold a copy, so the history can be read when the node is gone. The
executor records how actions ended.
"""

import time
from collections.abc import Callable, Mapping, Sequence

import msgspec

from agent.chain.journal.journal import Journal
from agent.chain.journal.load_records import METRICS_KEY, sample_of
from agent.chain.journal.load_rollup import ROLLUP_KIND, Rollup, extend_rollup, parse_rollup
from agent.chain.journal.postmortem import DAEMON_KIND, VITALS_KIND, Scalar, fold_postmortem
from agent.chain.record import FAILURE_KIND_PREFIX, Failed
from agent.programs.reconciler.snapshot import Snapshot
from agent.protocol.failure_record import FailureRecord
from agent.protocol.host_metrics import displayed_disk_usage, metrics_of
from agent.system.clocks.steady_clock import CLOCK
from agent.system.runtime.event_log import wall_ms
from discovery.member import Vitals
from discovery.time_units import HOUR_MS

STORE_VITALS_EVERY_S = 60.0
RECORDS_PER_HOUR = 256
"""Upper estimate of an idle node's journal records per hour. A busier node needs up to MAX_RECORDS_READ."""
MAX_RECORDS_READ = 16_384
"""Covers the week for which a jump of the clock holds back the rollups."""
REPEAT_DAEMONS_EVERY_H = 6
"""Hours between repeated records of an unchanged daemon, because replicas read only the end of the history."""
MAX_REASON_CHARS = 4096
MAX_KIND_CHARS = 64


def _mean(values: Sequence[int | None]) -> int | None:
    measured = [value for value in values if value is not None]
    return round(sum(measured) / len(measured)) if measured else None


class HistoryWriter:
    """Appends load samples, daemon state changes and failures to the node's journal.

    `counts()` returns (running daemons, running or wanted daemons). `pid_of(daemon)` returns a daemon's process id.
    """

    def __init__(
        self, journal: Journal, *, counts: Callable[[], tuple[int, int]], pid_of: Callable[[str], int | None]
    ) -> None:
        self._journal = journal
        self._counts = counts
        self._pid_of = pid_of
        self.collect_usage: Callable[[], Mapping[str, object]] = dict
        """Returns the per-service usage since the previous call, as extra fields for a load record."""
        self._vitals_stored_at = float("-inf")
        self._vitals: tuple[int, Vitals] | None = None
        """The last sample with its wall time; None if it is stored already."""
        self._unstored: list[Vitals] = []
        """The samples since the last stored one. Traffic comes in bursts, so their mean is stored."""
        self._hour = 0
        """Hour of the last stored sample."""
        self._last_rollup: Rollup | None = None
        self._daemons: dict[str, dict[str, Scalar]] = {}
        """Last stored record of each daemon."""
        self._has_checked_history = False
        """True once the daemons in the previous agent's history have been compared with the current ones."""
        self._last_failure: FailureRecord | None = None

    def record_vitals(self, vitals: Vitals) -> None:
        """Buffers a sample of this host's load, and writes a load record to the journal once per minute."""
        self._vitals = (wall_ms(), vitals)
        self._unstored.append(vitals)
        if time.monotonic() - self._vitals_stored_at >= STORE_VITALS_EVERY_S:
            self.store_vitals()

    def store_vitals(self) -> None:
        """Writes the latest load sample to the journal, unless it is already there.

        Called every minute, and when the node changes state.
        """
        if self._vitals is None:
            return
        at_ms, vitals = self._vitals
        self._vitals = None
        self._vitals_stored_at = time.monotonic()
        shares = {"cpu": vitals.cpu, "mem": vitals.mem, "disk": displayed_disk_usage(vitals)}
        body: dict[str, object] = {
            key: None if value is None else value / 1000 for key, value in shares.items()
        }
        body[METRICS_KEY] = [_mean(values) for values in zip(*map(metrics_of, self._unstored), strict=True)]
        self._unstored.clear()
        body |= self.collect_usage()
        running, total = self._counts()
        self._journal.append(VITALS_KIND, {**body, "running": running, "total": total}, at_ms=at_ms)
        if self._hour != at_ms // HOUR_MS:
            self._hour = at_ms // HOUR_MS
            self._store_hours(at_ms)
            if self._hour % REPEAT_DAEMONS_EVERY_H == 0:
                for daemon in self._daemons.values():
                    self._journal.append(DAEMON_KIND, daemon, at_ms=at_ms)

    def _store_hours(self, now_ms: int) -> None:
        """Appends a rollup (a record of hourly load averages) to the journal, if another hour has been completed.

        The averages are computed from the per-minute load records that the previous rollup doesn't cover.
        """
        is_held = CLOCK.has_just_jumped()
        # Try a short read first, and read further back only if it doesn't reach the last rollup.
        for count in (RECORDS_PER_HOUR, MAX_RECORDS_READ // 8, MAX_RECORDS_READ):
            times_ms = []
            loads = []
            newest_rollup = None
            for record in self._journal.iter_tail(count):
                times_ms.append(record.emitted_at_ms)
                if record.kind == VITALS_KIND:
                    loads.append(sample_of(record))
                elif record.kind == ROLLUP_KIND:
                    newest_rollup = record
            # After a restart, the last rollup has to be recovered from the journal.
            if self._last_rollup is None and newest_rollup is not None:
                self._last_rollup = parse_rollup(newest_rollup.body)
            since_ms = self._last_rollup.hour * HOUR_MS if self._last_rollup is not None else 0
            has_read_whole_journal = len(times_ms) < count
            if has_read_whole_journal or times_ms[0] < since_ms or (is_held and since_ms):
                break
        # Each sample is a tuple that starts with its timestamp.
        loads = [load for load in loads if load[0] >= since_ms]
        # A wrong date would displace the older hours. Repeat the last rollup, because readers need a recent one.
        rollup = self._last_rollup if is_held else extend_rollup(self._last_rollup or Rollup(), loads, now_ms)
        if rollup is not None:
            self._last_rollup = rollup
            self._journal.append(ROLLUP_KIND, msgspec.structs.asdict(rollup), at_ms=now_ms)

    def record_daemons(self, snapshot: Snapshot, *, complete: bool) -> None:
        """Stores a record for each daemon that changed or was removed.

        `complete` is False during start-up, when the snapshot may still lack some daemons.
        """
        now_ms = wall_ms()
        present = {str(key) for key in snapshot.daemons}
        for key, view in snapshot.daemons.items():
            name = str(key)
            row: dict[str, Scalar] = {"name": name, "state": view.state}
            row["health"] = view.health and view.health.value
            row |= {"reason": view.reason, "restarts": view.restarts}
            is_unchanged = row.items() <= self._daemons.get(name, {}).items()
            if not is_unchanged:
                since_ms = None if view.since_ms is None else now_ms - (snapshot.at_ms - view.since_ms)
                self._daemons[name] = {**row, "pid": self._pid_of(name), "since_ms": since_ms}
                self._journal.append(DAEMON_KIND, self._daemons[name], at_ms=now_ms)
        removed = self._daemons.keys() - present
        if complete and not self._has_checked_history:
            self._has_checked_history = True
            stored = fold_postmortem(self._journal.iter_tail(MAX_RECORDS_READ)).daemons
            removed |= {daemon["name"] for daemon in stored} - present
        for name in sorted(removed):
            self._daemons.pop(name, None)
            self._journal.append(DAEMON_KIND, {"name": name, "state": "gone"}, at_ms=now_ms)

    def record_failures(self, ring: Sequence[FailureRecord]) -> list[FailureRecord]:
        """Stores the failures that are new since the last call, and returns them, the oldest first."""
        new: list[FailureRecord] = []
        for failure in reversed(ring):
            if failure is self._last_failure:
                break
            new.append(failure)
        self._last_failure = ring[-1] if ring else None
        for failure in reversed(new):
            if failure.source != "action":  # the executor records failed actions
                body = {"target": failure.target, "action": failure.action}
                reason = Failed(failure.reason[:MAX_REASON_CHARS] or failure.source)
                kind = f"{FAILURE_KIND_PREFIX}{failure.source}"[:MAX_KIND_CHARS]
                self._journal.append(kind, body, reason, at_ms=wall_ms())
        return new[::-1]
