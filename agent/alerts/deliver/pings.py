"""Sends heartbeats to the contacts that were added with `--ping`, so that an external service notices an outage."""

import asyncio
import functools
import logging
import math
import time
from collections.abc import Callable, Mapping

from agent.alerts.route.receivers import ReceiverProblem, Receivers
from agent.chain.admin.secrets import Contact
from agent.system.runtime.tasks import Tasks
lazy from agent.alerts.deliver.notifiers import ping

logger = logging.getLogger(__name__)


POLL_EVERY_S = 1.0
RETRY_S = 30.0
"""Seconds after a failed request until the next one, if the interval is longer."""
HAND_OVER_S = 30.0
"""Time of failed requests after which pings fail over to another host, in case only this host's uplink is down."""


class Pings:
    """Runs a heartbeat timer for each `--ping` contact.

    `is_sender()` returns True while this node is elected to send, and `hand_over()` fails over to the standby node.
    """

    def __init__(
        self,
        contacts: Receivers,
        tasks: Tasks,
        is_sender: Callable[[], bool],
        hand_over: Callable[[], object],
    ) -> None:
        self._hand_over = hand_over
        self._contacts = contacts
        self._tasks = tasks
        self._is_sender = is_sender
        self._failing: set[str] = set()
        self._timers: dict[tuple[str, Contact], asyncio.Task[None]] = {}

    def waiting(self) -> list[str]:
        """Returns the names of the contacts whose last heartbeat request from this node failed."""
        return [name for name, _ in self._timers if name in self._failing]

    def set_contacts(self, contacts: Mapping[str, Contact]) -> None:
        """Starts a heartbeat timer for each new contact, and cancels the timers of removed contacts."""
        for gone in self._timers.keys() - contacts.items():
            self._timers.pop(gone).cancel()
        for name, contact in contacts.items() - self._timers.keys():
            work = functools.partial(self._run, name, (contact.ping_ms or 0) / 1000)
            self._timers[name, contact] = self._tasks.keep_running(work)

    async def _run(self, name: str, interval_s: float) -> None:
        fails_since_s = math.inf
        while True:
            next_s = time.monotonic() + POLL_EVERY_S
            if self._is_sender():
                began_s = time.monotonic()
                next_s = began_s + min(interval_s, RETRY_S)
                try:
                    await ping(self._contacts, name)
                    next_s = began_s + interval_s
                    fails_since_s = math.inf
                except ReceiverProblem:  # `qd contacts` shows it
                    logger.debug("contact %s: the ping failed", name)
                    fails_since_s = min(fails_since_s, began_s)
                    if time.monotonic() - fails_since_s >= HAND_OVER_S:
                        self._hand_over()
            else:
                fails_since_s = math.inf
            if fails_since_s == math.inf:
                self._failing.discard(name)
            else:
                logger.debug("heartbeat to contact %s failed", name)
                self._failing.add(name)
            await asyncio.sleep(next_s - time.monotonic())
