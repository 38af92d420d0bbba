"""Decides what each receiver has yet to hear: the beginning of an alert, a reminder, or its end. Pure.

A receiver hears of one cause once, whichever rules match it, and of an end only after the beginning.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Container, Iterable
from typing import NamedTuple
from zlib import crc32

from msgspec.structs import replace

from agent.alerts.alert_record import LISTED_MAX, RECEIVERS_MAX, Alert, causes_of
from agent.alerts.evaluation import FIRING, NEVER, OVER, Now
from agent.alerts.evaluator import Evaluator
from agent.alerts.receivers import Receiver
from agent.core.lists.checks import DOWN
from agent.core.lists.trouble import CUT_OFF, DEAD, PAUSED, death
from agent.spec.alert_rules import AlertRule, reminder_ms

SAME_TIME_MS = 15_000
"""Milliseconds by which views may differ about the time at which one cause began or ended."""
DOUBT_WAIT_MS = 12_000
"""Milliseconds after the return of a node in which it becomes known whether its process is a new one."""
REWRITE_AFTER_MS = 24 * 3600 * 1000
"""Milliseconds after which a lasting alert is written again, because chains keep alerts only for a week."""
GIVE_UP_MS = 7 * 24 * 3600 * 1000
"""Milliseconds after its end for which an alert waits for a receiver."""
FAILURES = 2
"""Rank of the rules on failures: these report what happened, not what lasts."""
INCIDENT_SERVICES = ("pagerduty", "opsgenie", "jira", "splunk", "victorops", "pagertree")
NAME_CHARS = 256
_NOTHING, _WAITS, _COVERED = "", "waits", "covered"
"""Outcomes for a receiver, beside FIRING and OVER: nothing is owed, it is undecided, another alert says it."""


class Notice(NamedTuple):
    """Says that a receiver has to hear that an alert is FIRING or OVER."""

    alert: Alert
    word: str
    receiver: Receiver


def name_of(receiver: Receiver) -> str:
    """Returns the name of a receiver in an alert's record, which has no room for a long URL."""
    name = receiver.name
    return name if len(name) <= NAME_CHARS else f"{name[: NAME_CHARS - 8]}{crc32(name.encode()):08x}"


def keeps_incidents(receiver: Receiver) -> bool:
    """Returns True for a service that opens and closes an incident for each alert, so that alerts can't share a message."""
    return receiver.url.lower().startswith(INCIDENT_SERVICES)


def after_delivery(alert: Alert, notice: Notice, others: Iterable[Receiver], by: str, now_ms: int) -> Alert:
    """Returns an alert after a receiver has accepted a notice of it. `others`: all receivers of its rule."""
    name, notified = name_of(notice.receiver), alert.notified or {}
    if notice.word == OVER:
        ended = sorted({*alert.ended, name})
        left = [each for each in notified if each not in ended]
        return replace(alert, ended=ended, by=by, left=left[:LISTED_MAX], word=OVER if left else "")
    if not notified:  # its causes may have changed since it began
        alert = replace(notice.alert, over_ms=alert.over_ms, end=alert.end)
    notified = {**notified, name: now_ms}
    covered = [each for each in alert.covered if each != name]
    left = [each for each in map(name_of, others) if each not in notified and each not in covered]
    return replace(
        alert,
        notified=notified,
        covered=covered,
        told_ms=now_ms,
        told_over_ms=None,
        by=by,
        left=left[:LISTED_MAX],
        word=FIRING if left else "",
    )


class Round:
    """Looks once at the open alerts. `sending`: notices that are on their way."""

    def __init__(
        self,
        evaluator: Evaluator,
        receivers_for: Callable[[AlertRule], Iterable[Receiver]],
        sending: Collection[Notice],
        now: Now,
    ) -> None:
        self._evaluator = evaluator
        self._known = evaluator.known_alerts
        self._receivers_for = receivers_for
        self._receivers: dict[str, list[Receiver]] = {}
        self._now = now
        self._sending = {notice.alert.id for notice in sending}
        self._promised_by: dict[tuple[object, str], str] = {}
        """Id of the alert that is about to name a cause to a receiver, by the receiver's target and the cause."""
        for notice in sending:
            if notice.word == FIRING:
                self._promise(notice.alert, notice.receiver)
        self.notices: list[Notice] = []
        self.changed: list[Alert] = []
        """Alerts whose record has to be written again."""
        self.next_s = NEVER
        """Time at which a further notice may be due without any news."""

    def run(self, leads: Container[str]) -> None:
        """Finds the notices that are due, and closes the alerts of which nobody has to hear any more."""
        rules, order = self._evaluator.rules, {name: at for at, name in enumerate(self._evaluator.rules)}
        mine = [alert for alert in self._known.unclosed() if alert.name in leads or alert.name not in rules]
        mine.sort(
            key=lambda a: (self._evaluator.rank(a.name), a.cause == PAUSED, order.get(a.name, 0), a.began_ms)
        )
        for before in mine:
            if before.name in rules:
                alert = self._look_at(before)
            else:
                alert = replace(before, over_ms=before.over_ms or self._now.ms, told_over_ms=self._now.ms)
            if alert is not before or self._now.ms - self._known.recorded_ms(alert) > REWRITE_AFTER_MS:
                self.changed.append(alert)

    def receivers(self, rule_name: str) -> list[Receiver]:
        """Returns the receivers of a rule."""
        if rule_name not in self._receivers:
            rule = self._evaluator.rules.get(rule_name)
            self._receivers[rule_name] = (
                [] if rule is None else list(self._receivers_for(rule))[:RECEIVERS_MAX]
            )
        return self._receivers[rule_name]

    def _look_at(self, alert: Alert) -> Alert:
        now = self._now
        if alert.notified is None and alert.told_ms is not None:
            alert = self._from_old_record(alert)
        is_muted = self._evaluator.is_muted(alert, now)
        if not alert.owed and not is_muted and self._evaluator.is_confirmed(alert):
            alert = replace(self._evaluator.as_of_now(alert), owed=True)
        is_planned = self._evaluator.is_planned(alert.name, alert.node_id)
        if (alert.quiet, alert.planned) != (is_muted, is_planned):
            alert = replace(alert, quiet=is_muted, planned=is_planned)
        current, covered, is_open = self._evaluator.as_of_now(alert), set(alert.covered), False
        for receiver in self.receivers(alert.name) if alert.owed else ():
            name = name_of(receiver)
            outcome = self._outcome(current, receiver, name)
            is_open |= outcome in (FIRING, OVER, _WAITS)
            if outcome == _COVERED and len(covered) < LISTED_MAX:
                covered.add(name)
            elif outcome in (FIRING, OVER) and not is_muted:
                covered.discard(name)
                self.notices.append(Notice(current, outcome, receiver))
                if outcome == FIRING:
                    self._promise(current, receiver)
        if covered != set(alert.covered):
            alert = replace(alert, covered=sorted(covered))
        if alert.over_ms is None or alert.id in self._sending:
            return alert
        if is_open and now.ms - alert.over_ms < GIVE_UP_MS:
            return alert
        return replace(alert, told_over_ms=now.ms, left=[], word="")

    def _from_old_record(self, alert: Alert) -> Alert:
        """Returns an alert that 0.3.0 has sent, with the receivers that got its beginning and its end."""
        missed = {*alert.covered, *(alert.left if alert.word == FIRING else ())}
        got = [name for name in map(name_of, self.receivers(alert.name)) if name not in missed]
        ended = [name for name in got if name not in alert.left] if alert.word == OVER else alert.ended
        return replace(alert, notified=dict.fromkeys(got, alert.told_ms or 0), ended=ended)

    def _outcome(self, alert: Alert, receiver: Receiver, name: str) -> str:
        at_ms = (alert.notified or {}).get(name)
        if not alert.is_firing:
            if at_ms is None:
                return self._late_beginning(alert, receiver, name)
            if alert.is_event or name in alert.ended or self._hears_of_return(alert, receiver, at_ms):
                return _NOTHING
            return OVER if self._evaluator.may_end(alert, self._now) else _WAITS
        if alert.id in self._evaluator.state.acks or not self._evaluator.may_begin(alert):
            return _WAITS
        if at_ms is None:
            is_final = self._is_momentary(alert) or not self._evaluator.is_in_sight(alert)
            return _COVERED if name in alert.covered and is_final else self._beginning(alert, receiver)
        every_ms = reminder_ms(self._evaluator.rules[alert.name])
        return FIRING if every_ms is not None and self._has_come(at_ms + every_ms) else _NOTHING

    def _late_beginning(self, alert: Alert, receiver: Receiver, name: str) -> str:
        """A receiver that couldn't be reached while alerts about one row came and went hears of the last one only."""
        last = self._known.latest(alert.key)
        if name in alert.covered or (last is not None and last.id != alert.id and last.owed):
            return _NOTHING
        if self._evaluator.may_be_outage(alert, self._now):
            self._has_come(self._now.ms + DOUBT_WAIT_MS)
            return _WAITS
        if self._evaluator.has_happened(alert):
            return self._beginning(alert, receiver)
        if alert.cause != DEAD or self._has_come((alert.over_ms or 0) + DOUBT_WAIT_MS):
            return _NOTHING
        self._promise(alert, receiver)
        return _WAITS

    def _beginning(self, alert: Alert, receiver: Receiver) -> str:
        """Returns FIRING unless other alerts name all causes of this one to the receiver, or are about to."""
        causes, target = causes_of(alert), receiver.target
        if not causes:
            return FIRING
        untold = {
            cause
            for cause in causes
            if not any(
                self._explains(other, alert) and self._has_reached(other, target)
                for other in self._naming.get(cause, ())
            )
        }
        if not untold or self._is_said_by_neighbour(alert, target):
            return _COVERED
        if all(self._promised_by.get((target, cause), alert.id) != alert.id for cause in untold):
            return _WAITS
        if alert.is_event or alert.cause in (DEAD, CUT_OFF, PAUSED):
            rules = self._evaluator.coming(alert, self._now)
            if any(each.target == target for rule in rules for each in self.receivers(rule)):
                # an absence that is too short for the rule on nodes is too short for the others
                return _COVERED if alert.cause == DEAD else _WAITS
        return FIRING

    def _is_said_by_neighbour(self, alert: Alert, target: object) -> bool:
        """Returns True for a lost contact to nodes that the notifier before, which is still in sight, has reported."""
        if alert.cause != CUT_OFF or not alert.causes:
            return False
        return any(
            other.cause == CUT_OFF
            and other.is_firing
            and set(alert.causes) <= set(other.causes)
            and self._evaluator.is_in_sight(other)
            and self._has_reached(other, target)
            for other in self._naming.get(alert.causes[0], ())
        )

    @functools.cached_property
    def _naming(self) -> dict[str, list[Alert]]:
        """Alerts that some receiver has got, by each cause that they name."""
        found: dict[str, list[Alert]] = {}
        for alert in self._known.alerts.values():
            for cause in {*causes_of(alert), *alert.causes} if alert.told_ms is not None else ():
                found.setdefault(cause, []).append(alert)
        return found

    def _explains(self, other: Alert, alert: Alert) -> bool:
        """Returns True if two alerts with a common cause are about the same instance of it."""
        if other.id == alert.id:
            return False
        if other.cause == CUT_OFF and alert.cause == DEAD:
            return other.is_firing and self._evaluator.sight.is_cut_off
        if other.is_event and alert.cause == DEAD:  # a boot, of which a receiver has heard first
            return alert.began_ms <= other.began_ms <= (alert.over_ms or 0)
        if self._is_momentary(other):
            is_same_time = abs(other.began_ms - alert.began_ms) <= SAME_TIME_MS
            return is_same_time and (alert.is_event or not other.is_event)
        lag_ms = self._evaluator.lag_ms(alert)
        if lag_ms and alert.state == DOWN and alert.began_ms - other.began_ms > SAME_TIME_MS + lag_ms:
            return False  # they didn't fail together, so that the other may last for another reason by now
        if other.over_ms is None:
            return True
        if self._is_momentary(alert):
            return other.over_ms >= alert.began_ms - SAME_TIME_MS
        if other.over_ms <= alert.began_ms:
            return False
        if alert.over_ms is not None:
            return alert.cause == DEAD or alert.over_ms <= other.over_ms + SAME_TIME_MS
        return not self._has_come(other.over_ms + SAME_TIME_MS + lag_ms)

    def _is_momentary(self, alert: Alert) -> bool:
        """Returns True for an alert that reports a moment. Its end doesn't say that anything has recovered."""
        is_failure = self._evaluator.rank(alert.name) == FAILURES and alert.cause not in (DEAD, CUT_OFF)
        return alert.is_event or (is_failure and alert.state != "failed")

    def _has_reached(self, alert: Alert, target: object) -> bool:
        """Returns True if a receiver with this target has accepted the beginning of an alert."""
        notified = (alert if alert.notified is not None else self._from_old_record(alert)).notified or {}
        return any(each.target == target and name_of(each) in notified for each in self.receivers(alert.name))

    def _promise(self, alert: Alert, receiver: Receiver) -> None:
        for cause in causes_of(alert):
            self._promised_by.setdefault((receiver.target, cause), alert.id)

    def _hears_of_return(self, alert: Alert, receiver: Receiver, notified_ms: int) -> bool:
        """Returns True if a receiver learns of an alert's end by the message that its node is back."""
        if alert.node_id is None or alert.cause in (DEAD, CUT_OFF):
            return False
        if self._evaluator.rules[alert.name].builtin or keeps_incidents(receiver):
            return False  # nobody expects a boot to cure a service or a disk, and an incident would stay open
        return any(
            other.cause == DEAD
            and other.over_ms is not None
            and other.over_ms > notified_ms
            and abs((alert.over_ms or 0) - other.over_ms) <= SAME_TIME_MS
            and not self._evaluator.is_muted(other, self._now)
            and self._has_reached(other, receiver.target)
            for other in self._naming.get(death(alert.node_id), ())
        )

    def _has_come(self, at_ms: int) -> bool:
        """Returns True if it is that late; else plans the next round for then."""
        if at_ms > self._now.ms:
            self.next_s = min(self.next_s, self._now.s + (at_ms - self._now.ms) / 1000)
        return at_ms <= self._now.ms
