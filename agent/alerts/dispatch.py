"""Sends one notification of one alert to all its receivers."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from agent.alerts.alert_record import DEAD, Alert
from agent.alerts.evaluation import OVER
from agent.alerts.notifiers import APPRISE_TYPES, Notification, notify
from agent.alerts.receivers import Receiver, ReceiverProblem, Receivers
from agent.core.spec.spec_file import AlertSpec
from agent.process.event_log import wall_ms


async def dispatch(
    contacts: Receivers,
    alert: AlertSpec,
    word: Notification,
    only: Collection[str] = (),
    skip: Collection[str] = (),
) -> tuple[list[str] | None, dict[str, str]]:
    """Sends a notification to the receivers of an alert except `skip`, or only to those named in `only`.

    Returns the names that it has not reached, or None if it reached nobody; and the reason of each failure.
    """
    receivers = [
        receiver
        for receiver in contacts.receivers_for(alert)
        if receiver.name not in skip and (not only or receiver.name in only)
    ]

    async def one(receiver: Receiver) -> str | None:
        async with contacts.slots:
            try:
                await notify(receiver, word)
            except ReceiverProblem as why:
                return str(why)
            except Exception as why:
                # a bug with one receiver must not make the others get this again and again
                return type(why).__name__
            return None

    answers = await asyncio.gather(*map(one, receivers))
    failed = {r.name: why for r, why in zip(receivers, answers, strict=True) if why is not None}
    return (None if failed and len(failed) == len(receivers) else list(failed)), failed


def make_notification(alert: Alert, word: str, mesh: str) -> Notification:
    """Returns the notification for an alert that fires or is over."""
    over = word == OVER
    since_ms = alert.over_ms if over and alert.over_ms is not None else alert.began_ms
    text = (alert.end or f"{alert.text}: over") if over else alert.text
    if not over and not alert.is_firing:
        text = f"{text}; this message comes late, and it is over by now"
    fields = {
        "id": alert.id,
        "name": alert.name,
        "mesh": mesh,
        "node": alert.node,
        "subject": alert.subject,
        "text": text,
        "state": word,
        "since_ms": max(0, wall_ms() - since_ms),
        "daemons": alert.daemons if alert.cause == DEAD else None,
    }
    title = f"{'over: ' if over else ''}{alert.name}: {alert.subject}"
    return Notification(title, f"{text} (mesh {mesh}, alert {alert.id})", APPRISE_TYPES[word], fields)


def make_test_notification(name: str, node: str, mesh: str) -> Notification:
    """Returns the notification for a test."""
    text = f"test of alert {name}, sent by {node}: nothing is wrong"
    fields = {
        "id": "test",
        "name": name,
        "mesh": mesh,
        "node": None,
        "subject": "test",
        "text": text,
        "daemons": None,
    }
    return Notification(
        f"test: {name}",
        f"{text} (mesh {mesh})",
        APPRISE_TYPES["test"],
        {**fields, "state": "firing", "since_ms": 0},
    )
