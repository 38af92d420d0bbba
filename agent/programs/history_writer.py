"""Writer of a node's history: its load per minute and per hour, the state changes of its daemons, and its failures.

The history goes to the node's journal. Three members hold a copy, so the history can be read when the node is gone. The
executor records how actions ended.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence

import msgspec

from agent.chain.journal.journal import Journal
from agent.chain.journal.load_records import FIGURES_KEY, sample_of
from agent.chain.journal.load_rollup import HOUR_MS, ROLLUP_KIND, Rollup, extend_rollup, parse_rollup
from agent.chain.journal.postmortem import DAEMON_KIND, VITALS_KIND, Scalar, fold_postmortem
from agent.chain.record import FAILURE_KIND_PREFIX, Failed
from agent.core.failure_record import FailureRecord
from agent.core.host_metrics import metrics_of, shown_disk
from agent.process.event_log import wall_ms
from agent.programs.reconciler.snapshot import Snapshot
from discovery.member import Vitals

STORE_VITALS_EVERY_S = 60.0
RECORDS_AN_HOUR = 256
"""Records that a calm node writes in an hour. A busier one is read further back, up to MAX_RECORDS_READ."""
MAX_RECORDS_READ = 4_096
REPEAT_DAEMONS_EVERY_H = 6
"""Holders of the history read its last records only, so the state of a calm daemon is repeated."""


def _mean(values: Sequence[int | None]) -> int | None:
    known = [value for value in values if value is not None]
    return round(sum(known) / len(known)) if known else None


class HistoryWriter:
    """Appends changes to the journal. `counts()`: (running daemons, running or wanted daemons). `pid_of(daemon)`: the
    id of its process."""

    def __init__(
        self, journal: Journal, *, counts: Callable[[], tuple[int, int]], pid_of: Callable[[str], int | None]
    ) -> None:
        self._journal = journal
        self._counts = counts
        self._pid_of = pid_of
        self.take_usage: Callable[[], Mapping[str, object]] = dict
        """Returns the keys of a record of the load that tell which services used the host since the last one."""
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
        self._compared = False
        """True once the daemons that the process before had stored were compared with the present ones."""
        self._last_failure: FailureRecord | None = None

    def record_vitals(self, vitals: Vitals) -> None:
        """Takes a sample of this host's load; stores one per minute."""
        self._vitals = (wall_ms(), vitals)
        self._unstored.append(vitals)
        if time.monotonic() - self._vitals_stored_at >= STORE_VITALS_EVERY_S:
            self.store_vitals()

    def store_vitals(self) -> None:
        """Stores the last sample now, unless it is stored already: the node is about to change its state."""
        if self._vitals is None:
            return
        (at_ms, vitals), self._vitals = self._vitals, None
        self._vitals_stored_at = time.monotonic()
        shares = {"cpu": vitals.cpu, "mem": vitals.mem, "disk": shown_disk(vitals)}
        body: dict[str, object] = {
            key: None if value is None else value / 1000 for key, value in shares.items()
        }
        body[FIGURES_KEY] = [_mean(values) for values in zip(*map(metrics_of, self._unstored), strict=True)]
        self._unstored.clear()
        body |= self.take_usage()
        running, total = self._counts()
        self._journal.append(VITALS_KIND, {**body, "running": running, "total": total}, at_ms=at_ms)
        if self._hour != at_ms // HOUR_MS:
            self._hour = at_ms // HOUR_MS
            self._store_hours(at_ms)
            if self._hour % REPEAT_DAEMONS_EVERY_H == 0:
                for daemon in self._daemons.values():
                    self._journal.append(DAEMON_KIND, daemon, at_ms=at_ms)

    def _store_hours(self, now_ms: int) -> None:
        """Stores the average load of each complete hour that is not stored yet."""
        for count in (RECORDS_AN_HOUR, MAX_RECORDS_READ):
            times_ms, loads, newest = [], [], None
            for record in self._journal.each_of_tail(count):
                times_ms.append(record.emitted_at_ms)
                if record.kind == VITALS_KIND:
                    loads.append(sample_of(record))
                elif record.kind == ROLLUP_KIND:
                    newest = record
            if self._last_rollup is None and newest is not None:
                self._last_rollup = parse_rollup(newest.body)
            since_ms = self._last_rollup.hour * HOUR_MS if self._last_rollup is not None else 0
            if len(times_ms) < count or times_ms[0] < since_ms:
                break
        loads = [load for load in loads if load[0] >= since_ms]
        rolled = extend_rollup(self._last_rollup or Rollup(), loads, now_ms)
        if rolled is not None:
            self._last_rollup = rolled
            self._journal.append(ROLLUP_KIND, msgspec.structs.asdict(rolled), at_ms=now_ms)

    def record_daemons(self, snapshot: Snapshot, *, complete: bool) -> None:
        """Stores the state of each daemon that changed, and which daemons this node has no more. `complete`: the snapshot
        has all daemons of this node; it has not while the agent starts."""
        now_ms = wall_ms()
        present = {str(key) for key in snapshot.daemons}
        for key, view in snapshot.daemons.items():
            name = str(key)
            row: dict[str, Scalar] = {"name": name, "state": view.state}
            row["health"] = view.health and view.health.value
            row |= {"reason": view.reason, "restarts": view.restarts}
            if not row.items() <= self._daemons.get(name, {}).items():
                since_ms = None if view.since_ms is None else now_ms - (snapshot.at_ms - view.since_ms)
                self._daemons[name] = {**row, "pid": self._pid_of(name), "since_ms": since_ms}
                self._journal.append(DAEMON_KIND, self._daemons[name], at_ms=now_ms)
        gone = self._daemons.keys() - present
        if complete and not self._compared:
            self._compared = True
            stored = fold_postmortem(self._journal.each_of_tail(MAX_RECORDS_READ)).daemons
            gone |= {daemon["name"] for daemon in stored} - present
        for name in sorted(gone):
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
            if failure.source != "action":
                body = {"target": failure.target, "action": failure.action}
                reason = Failed(failure.reason[:4096] or failure.source)
                self._journal.append(
                    f"{FAILURE_KIND_PREFIX}{failure.source}"[:64], body, reason, at_ms=wall_ms()
                )
        return new[::-1]
