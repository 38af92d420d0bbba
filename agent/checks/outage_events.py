"""Decides which outages and recoveries of checks become events. No I/O.

All aggregators see each change, but only one, the reporter, records the event. Alerts don't read these events."""

import logging
from collections.abc import Set
from typing import NamedTuple

from agent.checks.history import History
from agent.protocol.lists.checks import DISABLED, DOWN, UP
from discovery.time_units import HOUR_S
from discovery.token_bucket import TokenBucket
from discovery.wording import some_names

logger = logging.getLogger(__name__)

CHECK_DOWN = "check.down"
CHECK_RECOVERED = "check.recovered"
FAILOVER_S = 60.0
"""Time for which the other aggregators keep a change, because the reporter may have died unnoticed."""
CHECK_BURST = 3
CHECK_PER_S = 1 / HOUR_S
"""Rate limit for the outages of one check."""
MESH_BURST = 10
MESH_PER_S = 1 / 300
"""Rate limit for each kind of event, over all checks."""


class OutageEvent(NamedTuple):
    kind: str
    subject: str
    """The name of the check, or the first few names."""
    reason: str | None
    checks: int = 1


class OutageEvents:
    """Turns the outages and recoveries of checks into rate-limited events.

    An event that exceeds a rate limit stays queued until the limit allows it, or the check's state changes back.
    """

    def __init__(self, now_s: float, now_ms: int, settle_s: float) -> None:
        self._started_ms = now_ms
        self._settled_s = now_s + settle_s
        """Events wait until this time, because another aggregator's history may show that a change is old."""
        self._is_down: dict[str, bool] = {}
        self._waiting: dict[str, tuple[OutageEvent, float]] = {}
        """The latest unreported change of each check, with its monotonic time."""
        self._reported_kinds: dict[str, str] = {}
        self._check_limits: dict[str, TokenBucket] = {}
        self._mesh_limits = {kind: TokenBucket(MESH_BURST, now_s) for kind in (CHECK_DOWN, CHECK_RECOVERED)}

    def observe(self, name: str, history: History, now_s: float, *, awaits_hosts: bool) -> None:
        """Queues an event if a check has gone down or recovered since the last call.

        With `awaits_hosts` nothing is queued, because the hosts that saw the outage have yet to confirm the recovery.
        """
        if history.state in ("", DISABLED):
            self._forget(name)
            return
        is_old_change = history.changed_ms < self._started_ms
        if is_old_change:
            self._waiting.pop(name, None)  # The change may have looked new before the histories were merged.
        previous_state = history.changes[-2].state if len(history.changes) > 1 else ""
        was_down = self._is_down.setdefault(name, previous_state == DOWN)
        is_down = history.state == DOWN
        # A check isn't healthy just because the hosts on which it failed went offline.
        is_in_doubt = awaits_hosts or (history.state == UP and bool(history.failed))
        if is_down == was_down or is_in_doubt:
            return
        self._is_down[name] = is_down
        kind = CHECK_DOWN if is_down else CHECK_RECOVERED
        if is_old_change or self._reported_kinds.get(name) == kind:
            logger.debug("check %s: %s was reported earlier", name, kind)
            self._waiting.pop(name, None)
            return
        reason = history.changes[-1].reason if is_down else None
        self._waiting[name] = (OutageEvent(kind, name, reason), now_s)

    def take(self, now_s: float, *, is_reporter: bool) -> list[OutageEvent]:
        """Dequeues the outage and recovery events that the rate limits allow now.

        Only one node of the mesh records them (`is_reporter`). The others get an empty list, and keep their events for
        FAILOVER_S in case they have to take over.
        """
        if is_reporter and now_s >= self._settled_s:
            return [*self._take_kind(CHECK_DOWN, now_s), *self._take_kind(CHECK_RECOVERED, now_s)]
        self._reported_kinds.clear()
        self._waiting = {
            name: (event, at_s) for name, (event, at_s) in self._waiting.items() if now_s < at_s + FAILOVER_S
        }
        return []

    def _take_kind(self, kind: str, now_s: float) -> list[OutageEvent]:
        limit = self._mesh_limits[kind]
        limit.fill(MESH_PER_S, now_s)
        if limit.tokens < 1:
            return []
        events = [event for event, _ in self._waiting.values() if event.kind == kind]
        if kind == CHECK_DOWN:
            events = [event for event in events if self._admit_outage(event.subject, now_s)]
        for event in events:
            del self._waiting[event.subject]
            self._reported_kinds[event.subject] = kind
        if len(events) > limit.tokens:
            logger.debug("%s checks share one event %s", len(events), kind)
            names = some_names(sorted(event.subject for event in events))
            events = [OutageEvent(kind, names, None, len(events))]
        limit.tokens -= len(events)
        return events

    def _admit_outage(self, name: str, now_s: float) -> bool:
        limit = self._check_limits.setdefault(name, TokenBucket(CHECK_BURST, now_s))
        return limit.take(CHECK_PER_S, now_s)

    def prune(self, names: Set[str]) -> None:
        """Drops the data of all checks except `names`."""
        for name in self._is_down.keys() - names:
            self._forget(name)

    def _forget(self, name: str) -> None:
        for by_name in (self._is_down, self._waiting, self._reported_kinds, self._check_limits):
            by_name.pop(name, None)
