"""Sends notifications that are due, and tries again those that did not arrive."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Sequence

import msgspec

from agent.alerts.alert_manager import AlertManager
from agent.alerts.alert_record import DAEMON, DEAD, Alert
from agent.alerts.dispatch import dispatch
from agent.alerts.evaluation import FIRING, NEVER, OVER, mark_notified
from agent.alerts.messages import make_notification
from agent.alerts.partition import MeshSight
from agent.process.event_log import wall_ms
from agent.process.tasks import Tasks

RETRY_FIRST_S, RETRY_MAX_S = 1.0, 300.0
HANDOVER_TRIES = 6
"""Failed attempts, about half a minute, after which another node should try."""
CLOSE_TIMEOUT_S = 1.0
JUST_OVER_MS = 15_000
"""Milliseconds after the end of an alert in which other ends have the same cause, and in which a failure may still be
listed that it was about."""
FAILURES = 2
"""First part of the rank of alerts on failures: these report what happened, not what lasts."""
Rank = Callable[[str], tuple[int, int]]
"""Returns the place of an alert's name among those about the same cause. The first one notifies."""


class Delivery:
    """Sends the notifications of one node. `on_sent` is called after each attempt.

    A receiver hears of one cause once: an alert leaves out the receivers that another alert about the same dead node
    notifies.
    """

    def __init__(
        self, alerts: AlertManager, sight: MeshSight, *, mesh: str, name: str, on_sent: Callable[[], None]
    ) -> None:
        self._alerts = alerts
        self._sight = sight
        self._mesh = mesh
        self._name = name
        self._on_sent = on_sent
        self._tasks = Tasks("alerts")
        self._running: dict[str, asyncio.Task[None]] = {}
        """Running notifications by alert id."""
        self._retries: dict[str, tuple[int, float]] = {}
        """Failed attempts by alert id, and the time of the next one."""
        self.failures: dict[str, str] = {}
        """Reasons of failed notifications by alert id, for `qd alerts`."""

    @property
    def next_s(self) -> float:
        """Time of the next attempt."""
        return min((at for _, at in self._retries.values()), default=NEVER)

    def start(
        self,
        due: Sequence[tuple[Alert, str]],
        now_s: float,
        rank: Rank,
        coming: Callable[[Alert], Collection[str]],
    ) -> None:
        """Starts to send what is due, unless its next attempt is later.

        `coming(alert)` returns the names of alerts that will soon fire for the same cause.
        """
        owed = {*self._running, *(alert.id for alert, _ in due)}
        for gone in self._retries.keys() - owed:  # acked, silenced, or another node notifies
            del self._retries[gone]
            self.failures.pop(gone, None)
        for alert, word in sorted(due, key=lambda each: rank(each[0].name)):
            _, again_s = self._retries.get(alert.id, (0, 0.0))
            known = self._alerts.known_alerts.alerts.get(alert.id, alert)
            is_old = (known.told_ms, known.told_over_ms) != (alert.told_ms, alert.told_over_ms)
            if is_old or alert.id in self._running or again_s > now_s:
                continue
            skip: Collection[str] = alert.covered
            if word == FIRING and alert.cause and (alert.told_ms is None or alert.word == FIRING):
                skip = self._covered(alert, rank, coming(alert))
                if alert.told_ms is None:  # else they know of this alert, and have to hear of its end
                    alert = msgspec.structs.replace(alert, covered=skip)
            if word == OVER and alert.cause != DEAD:
                skip = {*skip, *self._notified_of_return(alert)}
            self._running[alert.id] = self._tasks.spawn(self._send(alert, word, skip))

    def _notified_of_return(self, alert: Alert) -> list[str]:
        """Returns those receivers of an alert that hear of its end by the message that its node is back."""
        spec, contacts, over_ms = self._alerts.spec, self._alerts.contacts, alert.over_ms or 0
        targets = {
            receiver.target
            for other in self._alerts.known_alerts.alerts.values()
            if (other.cause, other.node_id) == (DEAD, alert.node_id)
            and other.told_ms is not None
            and not other.quiet
            and abs(over_ms - (other.over_ms or 0)) <= JUST_OVER_MS
            for receiver in (contacts.receivers_for(spec[other.name]) if other.name in spec else ())
            if receiver.name not in other.covered
        }
        mine = contacts.receivers_for(spec[alert.name]) if alert.name in spec else ()
        return [receiver.name for receiver in mine if receiver.target in targets]

    def _covered(self, alert: Alert, rank: Rank, coming: Collection[str]) -> list[str]:
        """Returns those receivers of an alert that another alert notifies of the same cause."""
        spec, contacts = self._alerts.spec, self._alerts.contacts
        named_daemons: dict[object, set[str]] = {}
        """Receiver → daemons that a message to it has named, or will name."""
        for name in coming:
            for receiver in contacts.receivers_for(spec[name]):
                named_daemons.setdefault(receiver.target, set()).update(alert.daemons)
        for other in self._alerts.known_alerts.alerts.values():
            if other.over_ms is not None and (
                rank(alert.name)[0] != FAILURES or alert.began_ms - other.over_ms > JUST_OVER_MS
            ):
                continue
            same = (other.cause, other.node_id) == (alert.cause, alert.node_id) and other.id != alert.id
            is_silent = other.quiet and other.told_ms is None  # else it was silenced after its message
            if not same or is_silent or other.name not in spec:
                continue
            is_first = rank(other.name) < rank(alert.name) or other.id in self._running
            owed = other.left if other.word == FIRING else ()
            for receiver in contacts.receivers_for(spec[other.name]):
                is_notified = other.told_ms is not None and receiver.name not in owed
                if (is_first or is_notified) and receiver.name not in other.covered:
                    named_daemons.setdefault(receiver.target, set()).update(other.daemons)
        return [
            receiver.name
            for receiver in contacts.receivers_for(spec[alert.name])
            if receiver.target in named_daemons
            and (alert.cause != DAEMON or named_daemons[receiver.target].issuperset(alert.daemons))
        ]

    async def _send(self, alert: Alert, word: str, skip: Collection[str]) -> None:
        """Sends a notification to all receivers of an alert but `skip`, or only to those that the last attempt did not
        reach."""
        try:
            spec, tries = self._alerts.spec.get(alert.name), self._retries.get(alert.id, (0, 0.0))[0]
            if spec is None:
                return
            if tries and alert.doubtful and word == FIRING and await self._sight.find_others():
                return  # this node had lost its network; the next evaluation knows more
            only = alert.left if alert.word == word else ()
            left, failed = await dispatch(
                self._alerts.contacts, spec, make_notification(alert, word, self._mesh, wall_ms()), only, skip
            )
            known = self._alerts.known_alerts.alerts.get(alert.id, alert)
            alert = msgspec.structs.replace(known, covered=alert.covered)
            if left is not None:
                notified = mark_notified(alert, word, by=self._name, left=left, now_ms=wall_ms())
                await self._alerts.commit([notified])
                self._alerts.emit("alert.told", alert, f"{word}: {alert.text}")
            if failed:
                self._note_failure(alert, word, failed, tries + 1, reached=left is not None)
            else:
                self.failures.pop(alert.id, None)
                if self._retries.pop(alert.id, None) is not None:  # others may work again, too
                    self._retries = {other: (count, 0.0) for other, (count, _) in self._retries.items()}
        finally:
            self._running.pop(alert.id, None)
            self._on_sent()

    def _note_failure(
        self, alert: Alert, word: str, failed: dict[str, str], tries: int, *, reached: bool
    ) -> None:
        """Plans the next attempt, here or on another node, and reports the failure."""
        again_s = min(RETRY_MAX_S, RETRY_FIRST_S * 2 ** min(tries - 1, 20))
        self._retries[alert.id] = tries, time.monotonic() + again_s
        if not reached and tries >= HANDOVER_TRIES and self._alerts.hand_over(alert.name):
            del self._retries[alert.id]
        reason = "; ".join(f"{name}: {why}" for name, why in failed.items())
        self.failures[alert.id] = reason
        self._alerts.report_failure(alert.name, f"{word} not sent to {reason}")
        self._alerts.emit("alert.failed", alert, f"{word} not sent to {reason}; next try in {again_s:g} s")

    async def close(self) -> None:
        """Gives running notifications a second."""
        if self._running:
            await asyncio.wait(self._running.values(), timeout=CLOSE_TIMEOUT_S)
        await self._tasks.close()
