"""Decides which alerts fire, are over, or need a notification. Pure.

Takes matching rows (`add_match`, `clear`) and a clock reading, and returns new and changed alerts. Only
changed rows and expired timers are looked at, so the cost doesn't grow with the size of the mesh. `evaluator`
is the part with I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

import msgspec

from agent.alerts.alert_record import STATE_CHARS, Alert, AlertKey, KnownAlerts, Match
from discovery.wording import span_text

FIRING_MAX = 2_000
"""Number of alerts that can fire at once. Further matches wait."""
FLAPPING_RATES = ((6, 60_000), (12, 3_600_000))
"""Firings within so many milliseconds from which on an alert flaps. Receivers are notified once, and again
when it has been calm."""
FLAPPING_CALM_S = 300.0
REWRITE_AFTER_MS = 24 * 3600 * 1000
"""Milliseconds after which a lasting alert is written again, because chains keep alerts only for a week."""
UNSURE_S = 0.2
"""Seconds after which a match is looked at again that may be an error of this node."""
NEVER = float("inf")
FIRING, OVER = "firing", "over"


class Now(NamedTuple):
    """Holds one moment: `s` by the monotonic clock, for durations, and `ms` as Unix time."""

    s: float
    ms: int


class Rule(msgspec.Struct, frozen=True):
    """Holds the timing of an `[[alert]]`."""

    name: str
    for_s: float = 0.0
    repeat_ms: int | None = None
    has_receivers: bool = True
    """False if the alert is only listed and nobody is notified."""


class PendingMatch(msgspec.Struct, frozen=True):
    """Holds a match that has not lasted long enough to fire."""

    id: str
    since_ms: int
    until_s: float


class Evaluation:
    """Tracks the matches and alerts of a mesh on one node. `new_id(key, began_ms)` makes alert ids."""

    def __init__(self, known_alerts: KnownAlerts, new_id: Callable[[AlertKey, int], str]) -> None:
        self.known_alerts = known_alerts
        self._new_id = new_id
        self._rules: dict[str, Rule] = {}
        self.matches: dict[AlertKey, Match] = {}
        """Rows that match an alert's condition now."""
        self.pending: dict[AlertKey, PendingMatch] = {}
        self._cleared: dict[AlertKey, float] = {}
        """Firing alerts whose row no longer matches, and when they count as over."""
        self.next_s = NEVER
        """Time at which the next timer expires."""

    def set_rules(self, rules: Iterable[Rule]) -> None:
        """Takes the alerts of a new spec."""
        self._rules = {rule.name: rule for rule in rules}
        for key in [key for key in self.matches if key[0] not in self._rules]:
            del self.matches[key]
            self.pending.pop(key, None)
        self.next_s = 0.0

    # --- matches

    def add_match(self, key: AlertKey, match: Match, now: Now) -> None:
        """Notes that a row matches an alert's condition."""
        new = key not in self.matches
        self.matches[key] = match
        self._cleared.pop(key, None)
        if new:
            since_ms = max(0, now.ms - round(match.since_s * 1000))
            until_s = now.s + max(0.0, self._rules[key[0]].for_s - match.since_s)
            self.pending[key] = PendingMatch(self._new_id(key, now.ms), since_ms, until_s)
            self.next_s = min(self.next_s, until_s)

    def clear(self, key: AlertKey, now: Now) -> None:
        """Notes that a row no longer matches, or was forgotten. Don't call this for a row that merely can't
        be seen."""
        if self.matches.pop(key, None) is not None:
            self.pending.pop(key, None)
        if (firing := self.known_alerts.firing_for(key)) and key not in self._cleared:
            calm_s = FLAPPING_CALM_S if any(is_flapping(alert.began, now.ms) for alert in firing) else 0.0
            self._cleared[key] = now.s + calm_s
            self.next_s = min(self.next_s, now.s + calm_s)

    # --- alerts

    def due_changes(
        self,
        now: Now,
        mine: Callable[[str], bool],
        quiet: Callable[[AlertKey, Match], bool],
        sure: Callable[[Match], bool] = lambda match: True,
    ) -> list[Alert]:
        """Returns the alerts that start or end now, among those for which `mine(name)` is true.

        A match for which `sure(match)` is false waits. The caller must put the alerts into the known alerts.
        """
        if now.s < self.next_s:
            return []
        changed: list[Alert] = []
        room, following = FIRING_MAX - len(self.known_alerts.all_firing()), [NEVER]
        for key, waiting in list(self.pending.items()):
            if self.known_alerts.firing_for(key):
                del self.pending[key]
            elif not mine(key[0]):
                continue
            elif waiting.until_s > now.s:
                following.append(waiting.until_s)
            elif not sure(self.matches[key]):
                following.append(now.s + UNSURE_S)
            elif room > 0:
                del self.pending[key]
                changed.append(self._new_alert(key, waiting, now, quiet))
                room -= 1
        for key, over_s in list(self._cleared.items()):
            if not (firing := self.known_alerts.firing_for(key)):
                del self._cleared[key]
            elif not mine(key[0]):
                continue
            elif over_s > now.s:
                following.append(over_s)
            else:
                del self._cleared[key]
                changed += [msgspec.structs.replace(alert, over_ms=now.ms) for alert in firing]
        self.next_s = min(following)
        return changed

    def renew(self, alert: Alert, now: Now, quiet: Callable[[AlertKey, Match], bool]) -> list[Alert]:
        """Returns an alert as over, and a new one about the same row, which has another cause now. The caller must put
        both into the known alerts."""
        waiting = PendingMatch(self._new_id(alert.key, now.ms), now.ms, now.s)
        end = f"{alert.text}: now it is another trouble: {self.matches[alert.key].text}"
        over = msgspec.structs.replace(alert, over_ms=now.ms, end=end[:1024])
        return [over, self._new_alert(alert.key, waiting, now, quiet)]

    def _new_alert(
        self, key: AlertKey, waiting: PendingMatch, now: Now, quiet: Callable[[AlertKey, Match], bool]
    ) -> Alert:
        match, last, hushed = self.matches[key], self.known_alerts.latest(key), quiet(key, self.matches[key])
        recent = [
            at for at in (last.began if last is not None else ()) if now.ms - at <= FLAPPING_RATES[-1][1]
        ]
        began = [*recent, now.ms][-FLAPPING_RATES[-1][0] :]
        text = match.text
        if is_flapping(began, now.ms):
            text = f"{text}; flapping, {len(began)} times in {span_text(now.ms - began[0])}"
        return Alert(
            id=waiting.id,
            name=key[0],
            row=key[1],
            subject=match.subject,
            node=match.node,
            node_id=match.node_id,
            text=text[:1024],
            began_ms=waiting.since_ms,
            quiet=hushed,
            owed=not hushed,
            count=len(began),
            began=began,
            cause=match.cause,
            state=match.state[:STATE_CHARS],
            daemons=list(match.daemons),
            title=match.title,
            details=list(match.details),
            more=match.more,
            causes=list(match.causes),
            is_event=match.is_event,
        )

    # --- notifications

    def due_notifications(
        self,
        now: Now,
        mine: Callable[[str], bool],
        quiet: Callable[[Alert], bool],
        acked: Collection[str],
    ) -> tuple[list[tuple[Alert, str]], list[Alert]]:
        """Returns notifications that are due, as (alert, `firing` or `over`), and alerts whose record must be
        written again.

        Only alerts for which `mine(name)` is true, and those that left the spec, are considered.
        """
        tell, changed = [], []
        for alert in self.known_alerts.unclosed():
            rule = self._rules.get(alert.name)
            if rule is not None and not mine(alert.name):
                continue
            if rule is None or (not alert.is_firing and not (rule.has_receivers and self._is_owed(alert))):
                # its rule left the spec, or nobody has to hear of it any more
                ended = now.ms if alert.over_ms is None else alert.over_ms
                changed.append(msgspec.structs.replace(alert, over_ms=ended, told_over_ms=now.ms))
                continue
            if (hushed := quiet(alert)) != alert.quiet or (not hushed and not alert.owed):
                alert = msgspec.structs.replace(alert, quiet=hushed, owed=alert.owed or not hushed)
                changed.append(alert)
            elif now.ms - self.known_alerts.recorded_ms(alert) > REWRITE_AFTER_MS:
                changed.append(alert)
            if rule.has_receivers and not hushed and (word := _word(alert, rule, now, alert.id in acked)):
                tell.append((alert, word))
        return tell, changed

    def _is_owed(self, alert: Alert) -> bool:
        """Returns True if receivers must hear of an alert that is over. If they could not be reached while it lasted,
        they only hear of the last one about the same row."""
        if alert.told_ms is not None:
            return alert.owed
        return alert.owed and not alert.doubtful and self.known_alerts.latest(alert.key) in (None, alert)


def is_flapping(began: Iterable[int], now_ms: int) -> bool:
    """Returns True if an alert with these start times fires and ends too often."""
    times = list(began)
    return any(sum(now_ms - at <= within_ms for at in times) >= often for often, within_ms in FLAPPING_RATES)


def mark_notified(alert: Alert, word: str, *, by: str, left: Iterable[str], now_ms: int) -> Alert:
    """Returns the alert after a notification was sent. `left` names the receivers that it has not reached."""
    missing = list(left)
    ended = now_ms if word == OVER and not missing else None
    return msgspec.structs.replace(
        alert,
        by=by,
        word=word if missing else "",
        left=missing,
        told_ms=now_ms if word == FIRING else alert.told_ms,
        told_over_ms=ended,
    )


def _word(alert: Alert, rule: Rule, now: Now, acked: bool) -> str:
    """Returns the next notification, `firing` or `over`; empty if none is due. The one for `firing` always
    goes first, however late."""
    if alert.left and not (acked and alert.word == FIRING):
        return alert.word
    if alert.told_ms is None:
        return "" if acked and alert.is_firing else FIRING
    if not alert.is_firing:
        return OVER
    due = rule.repeat_ms is not None and now.ms - alert.told_ms >= rule.repeat_ms
    return FIRING if due and not acked else ""
