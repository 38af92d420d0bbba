"""Knows which daemons are being started or placed: that is no failure yet, and no alert."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

from agent.views.daemons import DaemonRow
from agent.views.failures import FailureRow

START_TIMEOUT_S = 90.0
"""Seconds that a service may take to start, if the spec doesn't say."""
PLACING_S = 10.0
"""Seconds for which a daemon may run nowhere, because nodes are still agreeing on its place."""
FIRST_CHECKS_MS = 20_000.0
"""Milliseconds after a start in which one failed health check says nothing: the program may not listen yet."""
LISTED_MS = 7_000.0
"""Milliseconds after which a crash is known to alerts on daemons, too. These say more, and end when all is well."""


class RecentStarts:
    """Holds since when each daemon is being started. `timeouts_s`: time that each daemon of the spec has for it."""

    def __init__(self, timeouts_s: Mapping[str, float]) -> None:
        self._timeouts_s = timeouts_s
        self._since: dict[str, float] = {}

    def may_be_well_soon(self, row: Any, now_s: float) -> bool:
        """Returns True for a row that shows a start, planned work, or a crash of a moment ago."""
        if isinstance(row, FailureRow):
            return row.source == "daemon" and (row.age_ms(now_s) or 0.0) < LISTED_MS
        if not isinstance(row, DaemonRow):
            return False
        if row.wanted is not None and row.held_for:
            self._since.pop(row.id, None)
            return True
        if row.wanted is not None and not row.missing_nodes:
            limit_s = PLACING_S
        elif _has_missed_first_check(row, now_s):
            return True
        elif row.is_starting or row.held_for in ("start", "daemon"):
            limit_s = self._timeouts_s.get(row.name, START_TIMEOUT_S)
        else:
            self._since.pop(row.id, None)
            return False
        return now_s - self._since.setdefault(row.id, now_s) < limit_s

    def forget_except(self, rows: Container[str]) -> None:
        """Forgets daemons that are not listed any more."""
        self._since = {row: since for row, since in self._since.items() if row in rows}


def _has_missed_first_check(row: DaemonRow, now_s: float) -> bool:
    is_young = (row.age_ms(now_s) or 0.0) < FIRST_CHECKS_MS and not row.figure("restarts")
    return row.kind == "daemon" and row.state == "running" and row.health == "degraded" and is_young
