"""Sends one notification of one alert to all its receivers."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from agent.alerts.notifiers import Notification, notify
from agent.alerts.receivers import Receiver, ReceiverProblem, Receivers
from agent.core.spec.alert_rules import AlertRule


async def dispatch(
    contacts: Receivers,
    alert: AlertRule,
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
