"""Times the transitions of alerts from pending to firing to resolved, and dampens flapping. Pure.

Only changed matches and expired timers are processed, so the cost doesn't grow with the size of the mesh.
"""

import logging
from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Any

import msgspec

from agent.alerts.records.alert_record import STATE_CHARS, Alert, AlertKey, KnownAlerts
from agent.alerts.records.moment import NEVER, Now
from agent.protocol.lists.problem import Problem
from discovery.time_units import HOUR_MS, MINUTE_MS
from discovery.wording import span_text

logger = logging.getLogger(__name__)


FIRING_MAX = 2_000
"""Number of alerts that can fire at once. Further matches wait."""
FLAPPING_RATES = ((6, MINUTE_MS), (12, HOUR_MS))
"""(firings, window in ms) thresholds at which an alert is flapping, and resolves only after FLAP_DELAY_S."""
FLAP_DELAY_S = 300.0
UNSTEADY = (3, 600_000)
"""(firings, window in ms) threshold at which resolving is delayed by twice the longest gap between the firings."""
EVENTS_APART_MS = HOUR_MS
"""Time after a one-time event during which repetitions of the event don't notify."""
SAME_EVENT_MS = 20_000
"""Milliseconds by which the times of one event may differ, between readings and between nodes."""
AGAIN_AFTER_S = 15.0
"""Time for which a row must keep matching to fire again, after another node has resolved the row's alert."""
UNSURE_S = 0.2
"""Interval for rechecking a match that this node's own network may have caused."""
LASTS_S = 5.0
"""Interval for rechecking an alert that is blocked from firing or resolving."""
FLAPS = "; flapping, "


class Rule(msgspec.Struct, frozen=True):
    """Holds the timing of an `[[alert]]`."""

    name: str
    for_s: float = 0.0


class PendingMatch(msgspec.Struct, frozen=True):
    """Holds a match that has not lasted long enough to fire."""

    id: str
    since_ms: int
    until_s: float


class AlertTimers:
    """Fires an alert once a match has lasted for the rule's `for`, and resolves the alert when the match clears.

    `new_id(key, began_ms)` creates alert ids.
    """

    def __init__(self, known_alerts: KnownAlerts, new_id: Callable[[AlertKey, int], str]) -> None:
        self.known_alerts = known_alerts
        self._new_id = new_id
        self._rules: dict[str, Rule] = {}
        self.matches: dict[AlertKey, Problem] = {}
        """Rows that match an alert's condition now."""
        self.pending: dict[AlertKey, PendingMatch] = {}
        self._cleared: dict[AlertKey, float] = {}
        """The time at which to resolve each firing alert whose row no longer matches."""
        self.next_s = NEVER
        """Time at which the next timer expires."""
        self._ends_seen = known_alerts.ends

    def set_rules(self, rules: Iterable[Rule]) -> None:
        """Replaces the rules. A changed `for` also applies to matches that are already pending."""
        before = self._rules
        self._rules = {rule.name: rule for rule in rules}
        for key in [key for key in self.matches if key[0] not in self._rules]:
            del self.matches[key]
            self.pending.pop(key, None)
        for key, pending in self.pending.items():
            longer_s = self._rules[key[0]].for_s - before[key[0]].for_s
            self.pending[key] = msgspec.structs.replace(pending, until_s=pending.until_s + longer_s)
        self.next_s = 0.0

    # --- matches

    def add_match(self, key: AlertKey, match: Problem, now: Now) -> None:
        """Notes that a row matches an alert's condition."""
        new = key not in self.matches
        self.matches[key] = match
        self._cleared.pop(key, None)
        since_ms = max(0, now.ms - round(match.since_s * 1000))
        for_s = self._rules[key[0]].for_s
        if match.is_event:
            new = key not in self.pending and self._is_new_event(key, since_ms)
        if new:
            self._add_pending(key, since_ms, 0.0 if match.is_urgent else for_s - match.since_s, now)

    def _add_pending(self, key: AlertKey, since_ms: int, wait_s: float, now: Now) -> None:
        until_s = now.s + max(0.0, wait_s)
        self.pending[key] = PendingMatch(self._new_id(key, now.ms), since_ms, until_s)
        self.next_s = min(self.next_s, until_s)
        logger.debug("alert %s (%s): pending for %.0f s", self.pending[key].id, key[0], until_s - now.s)

    def backdate(self, key: AlertKey, lasted_s: float, min_wait_s: float, now: Now) -> None:
        """Shortens the wait of a pending match that began `lasted_s` ago, but not to less than `min_wait_s`."""
        pending = self.pending[key]
        since_ms = min(pending.since_ms, max(0, now.ms - round(lasted_s * 1000)))
        wait_s = max(min_wait_s, self._rules[key[0]].for_s - lasted_s)
        until_s = min(pending.until_s, now.s + wait_s)
        self.pending[key] = PendingMatch(pending.id, since_ms, until_s)
        self.next_s = min(self.next_s, until_s)
        logger.debug("alert %s (%s): resumed, and pending for %.0f s", pending.id, key[0], until_s - now.s)

    def _is_new_event(self, key: AlertKey, at_ms: int) -> bool:
        last = self.known_alerts.latest(key)
        if last is None:
            return True
        # `told_ms` is the time of the last delivered firing notification; None if there was none.
        was_withheld = last.is_closed and last.told_ms is None
        return at_ms - last.began_ms >= (SAME_EVENT_MS if was_withheld else EVENTS_APART_MS)

    def clear(self, key: AlertKey, now: Now) -> None:
        """Records that a row no longer matches, or was removed. Don't call this for a row that is only unobservable."""
        if key in self.pending and self.matches[key].is_event:
            return  # An event is reported even if its row has disappeared.
        if key in self.pending:
            logger.debug("alert %s (%s): cleared while pending", self.pending[key].id, key[0])
        if self.matches.pop(key, None) is not None:
            self.pending.pop(key, None)
        firing = self.known_alerts.firing_for(key)
        if firing and key not in self._cleared:
            delay_s = max(_flap_delay_s(alert.began, now.ms) for alert in firing)
            self._cleared[key] = now.s + delay_s
            logger.debug("alert %s (%s): no longer matches; flap delay %.0f s", firing[0].id, key[0], delay_s)
            self.next_s = min(self.next_s, now.s + delay_s)

    def is_resolution_delayed(self, key: AlertKey, now: Now) -> bool:
        return self._cleared.get(key, 0.0) > now.s

    # --- alerts

    def due_changes(
        self,
        now: Now,
        is_owned: Callable[[str], bool],
        is_muted: Callable[[AlertKey, Problem], bool],
        may_fire: Callable[[Problem], bool] = lambda match: True,
        may_persist: Callable[[Alert], bool] = lambda alert: False,
    ) -> list[Alert]:
        """Returns the alerts that fire or resolve now. The caller must store them in `known_alerts`.

        `is_owned` selects the rules that this node sends. A match stays pending until `may_fire` is true, and an alert
        keeps firing while `may_persist` is true.
        """
        if self._ends_seen != self.known_alerts.ends:
            self._resume_matches(now)
        if now.s < self.next_s:
            return []
        fired, next_firing_s = self._fire_due(now, is_owned, is_muted, may_fire)
        resolved, next_resolution_s = self._resolve_due(now, is_owned, may_persist)
        self.next_s = min(next_firing_s, next_resolution_s)
        return fired + resolved

    def _fire_due(
        self,
        now: Now,
        is_owned: Callable[[str], bool],
        is_muted: Callable[[AlertKey, Problem], bool],
        may_fire: Callable[[Problem], bool],
    ) -> tuple[list[Alert], float]:
        """Returns new alerts for the pending matches that are due, and the time at which to check again."""
        fired: list[Alert] = []
        next_s = NEVER
        capacity = FIRING_MAX - len(self.known_alerts.all_firing())
        for key, pending in list(self.pending.items()):
            rule, _ = key
            match = self.matches[key]
            is_known_event = match.is_event and not self._is_new_event(key, pending.since_ms)
            if is_known_event or self.known_alerts.firing_for(key):
                logger.debug("alert %s (%s): dropped, because the row already has an alert", pending.id, rule)
                del self.pending[key]
            elif not is_owned(rule):
                continue  # The standby node keeps the match pending, ready for a failover.
            elif pending.until_s > now.s:
                next_s = min(next_s, pending.until_s)
            elif not may_fire(match):
                next_s = min(next_s, now.s + UNSURE_S)
            elif len(fired) < capacity:
                logger.debug("alert %s (%s): firing, node %s", pending.id, rule, match.node or "-")
                del self.pending[key]
                fired.append(self._new_alert(key, pending, now, is_muted))
            else:
                # Too many alerts fire. Without a timer, this match would still wait after one of them has resolved.
                next_s = min(next_s, now.s + LASTS_S)
        return fired, next_s

    def _resolve_due(
        self, now: Now, is_owned: Callable[[str], bool], may_persist: Callable[[Alert], bool]
    ) -> tuple[list[Alert], float]:
        """Returns the alerts that resolve now, and the time at which to check again."""
        resolved: list[Alert] = []
        next_s = NEVER
        for key, resolve_s in list(self._cleared.items()):
            rule, _ = key
            firing = self.known_alerts.firing_for(key)
            if not firing:
                del self._cleared[key]
            elif not is_owned(rule):
                continue
            elif resolve_s > now.s:
                next_s = min(next_s, resolve_s)
            elif any(map(may_persist, firing)):
                next_s = min(next_s, now.s + LASTS_S)
            else:
                logger.debug("alert %s (%s): resolved", firing[0].id, rule)
                del self._cleared[key]
                resolved += [msgspec.structs.replace(alert, over_ms=now.ms) for alert in firing]
        return resolved, next_s

    def _resume_matches(self, now: Now) -> None:
        """Schedules a new alert for each row that still matches here, although another node has resolved its alert."""
        self._ends_seen = self.known_alerts.ends
        for key, match in self.matches.items():
            last = self.known_alerts.latest(key)
            if last is not None and last.end and not match.is_event and key not in self.pending:
                self._add_pending(key, now.ms, max(self._rules[key[0]].for_s, AGAIN_AFTER_S), now)

    def renew(self, alert: Alert, now: Now, quiet: Callable[[AlertKey, Problem], bool]) -> list[Alert]:
        """Replaces an alert whose row now has a different problem. Returns [resolved old alert, new alert].

        The caller must store both. `quiet` returns True if the new alert is muted.
        """
        pending = PendingMatch(self._new_id(alert.key, now.ms), now.ms, now.s)
        end = f"{alert.text}: replaced by a different problem: {self.matches[alert.key].text}"
        over = msgspec.structs.replace(alert, over_ms=now.ms, end=end[:1024])
        return [over, self._new_alert(alert.key, pending, now, quiet)]

    def _new_alert(
        self, key: AlertKey, pending: PendingMatch, now: Now, quiet: Callable[[AlertKey, Problem], bool]
    ) -> Alert:
        match = self.matches[key]
        last = self.known_alerts.latest(key)
        is_muted = quiet(key, match)
        max_firings, window_ms = FLAPPING_RATES[-1]
        earlier = last.began if last is not None else []
        recent = [at_ms for at_ms in earlier if now.ms - at_ms <= window_ms]
        began = [*recent, now.ms][-max_firings:]
        text = match.text
        if _flap_delay_s(began, now.ms) and not match.is_event:
            text = f"{text}{FLAPS}{len(began)} times in {span_text(now.ms - began[0])}"
        return Alert(
            id=pending.id,
            name=key[0],
            row=key[1],
            began_ms=pending.since_ms,
            over_ms=now.ms if match.is_event else None,
            quiet=is_muted,
            owed=not is_muted,
            owed_ms=None if is_muted else now.ms,
            count=len(began),
            began=began,
            steps=match.steps,
            **described_by(match._replace(text=text)),
        )


def described_by(match: Problem) -> dict[str, Any]:
    """Returns the values of the `Alert` fields that are copied from the alert's problem, such as its subject and text."""
    return {
        "subject": match.subject,
        "node": match.node,
        "node_id": match.node_id,
        "text": match.text[:1024],
        "cause": match.cause,
        "state": match.state[:STATE_CHARS],
        "daemons": list(match.daemons),
        "title": match.title,
        "details": list(match.details),
        "more": match.more,
        "causes": list(match.causes),
        "is_event": match.is_event,
        "is_failed_run": match.is_failed_run,
        "batch_key": match.batch_key[:256],
        "not_to": match.not_to[:256],
    }


def _flap_delay_s(began: Iterable[int], now_ms: int) -> float:
    """Returns how long a row must stay healthy before its alert resolves, given the alert's recent firing times."""
    times = [at for at in began if 0 <= now_ms - at <= FLAPPING_RATES[-1][1]]
    if is_flapping(times, now_ms):
        return FLAP_DELAY_S
    min_firings, window_ms = UNSTEADY
    recent = [at for at in times if now_ms - at <= window_ms]
    if len(recent) < min_firings:
        return 0.0
    longest_ms = max(later - at for at, later in pairwise(recent))
    return min(FLAP_DELAY_S, 2 * longest_ms / 1000)


def is_flapping(began: Iterable[int], now_ms: int) -> bool:
    """Returns True if an alert with these start times fires and ends too often."""
    times = list(began)
    return any(sum(now_ms - at <= within_ms for at in times) >= often for often, within_ms in FLAPPING_RATES)
