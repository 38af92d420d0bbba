"""Keeps a timer for each contact that was added with `--report`. Only the sender loads the code that makes a report."""

import asyncio
import functools
from collections.abc import Callable, Mapping
from typing import Protocol

from agent.chain.admin.secrets import Contact
from agent.protocol.ops.secret_args import ReportTimes
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import longer_when_idle, tick

POLL_EVERY_S = 2.0


class Sender(Protocol):
    """The interface of `ReportSender`."""

    @property
    def is_failing(self) -> bool: ...
    async def send_if_due(self) -> None: ...


class Reports:
    """Runs a timer for each `--report` contact.

    `is_sender()` returns True while this node is elected to send reports. `make_sender` takes the contact's name, its
    schedule, and the time at which the contact was added.
    """

    def __init__(
        self,
        tasks: Tasks,
        is_sender: Callable[[], bool],
        make_sender: Callable[[str, ReportTimes, int], Sender],
    ) -> None:
        self._tasks = tasks
        self._is_sender = is_sender
        self._make_sender = make_sender
        self._timers: dict[tuple[str, Contact], asyncio.Task[None]] = {}
        self._senders: dict[str, Sender] = {}

    def waiting(self) -> list[str]:
        """Returns the names of the contacts whose report this node has failed to deliver."""
        return [name for name, sender in self._senders.items() if sender.is_failing and self._is_sender()]

    def set_contacts(self, contacts: Mapping[str, Contact]) -> None:
        """Starts a report timer for each new contact with a schedule, and cancels the timers of removed contacts."""
        for name, gone in self._timers.keys() - contacts.items():
            self._timers.pop((name, gone)).cancel()
            self._senders.pop(name, None)
        for name, contact in contacts.items() - self._timers.keys():
            if contact.report is not None:
                work = functools.partial(self._run, name, contact.report, contact.at_ms)
                self._timers[name, contact] = self._tasks.keep_running(work)

    async def _run(self, name: str, times: ReportTimes, added_ms: int) -> None:
        while True:
            await tick(longer_when_idle(POLL_EVERY_S))
            if self._is_sender():
                if name not in self._senders:
                    self._senders[name] = self._make_sender(name, times, added_ms)
                await self._senders[name].send_if_due()
