"""Knows which daemons are being started or placed: that is no failure yet, and no alert."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

from agent.core.views.daemons import DaemonRow
from agent.core.views.failures import FailureRow

START_TIMEOUT_S = 90.0
"""Seconds that a service may take to start, if the spec doesn't say."""
PLACING_S = 10.0
"""Seconds for which a daemon may run nowhere, because nodes are still agreeing on its place."""
LISTED_MS = 7_000.0
"""Milliseconds after which a crash is known to alerts on daemons, too. These say more, and end when all is well."""


class RecentStarts:
    """Holds since when each daemon is being started. `timeouts_s`: time that each daemon of the spec has for it."""

    def __init__(self, timeouts_s: Mapping[str, float]) -> None:
        self._timeouts_s = timeouts_s
        self._since: dict[str, float] = {}

    def may_be_well_soon(self, row: Any, now_s: float) -> bool:
        """Returns True for a row that shows a start, or a crash of a moment ago."""
        if isinstance(row, FailureRow):
            return row.source == "daemon" and (row.age_ms(now_s) or 0.0) < LISTED_MS
        if not isinstance(row, DaemonRow):
            return False
        if row.wanted is not None and not row.missing_nodes:
            limit_s = PLACING_S
        elif row.is_starting:
            limit_s = self._timeouts_s.get(row.name, START_TIMEOUT_S)
        else:
            self._since.pop(row.id, None)
            return False
        return now_s - self._since.setdefault(row.id, now_s) < limit_s

    def forget_except(self, rows: Container[str]) -> None:
        """Forgets daemons that are not listed any more."""
        self._since = {row: since for row, since in self._since.items() if row in rows}
