"""Sends the reports to one contact, for as long as this node is the sender."""

import logging
import math
import time
from typing import Protocol

import msgspec

from agent.alerts.deliver.notifiers import Notification, send
from agent.alerts.deliver.pings import HAND_OVER_S
from agent.alerts.records import alert_record
from agent.alerts.records.alert_record import KnownAlerts
from agent.alerts.reports.report_record import (
    CARRY_MS,
    RECORD_KIND,
    KnownReports,
    ReportRecord,
    Tally,
    due_time,
    with_alerts,
)
from agent.alerts.reports.report_sources import DOUBT_MS, ReportSources
from agent.alerts.reports.report_text import make_report
from agent.alerts.route.receivers import ReceiverProblem, Receivers
from agent.chain.hlc import Position
from agent.chain.replication.feed_server import ALERTS
from agent.chain.replication.replicator import Replicator
from agent.protocol.ops.secret_args import ReportTimes
from agent.system.clocks.steady_clock import steady_ms
from discovery.backoff import Backoff
from discovery.errors import Refused
from discovery.time_units import HOUR_S

logger = logging.getLogger(__name__)


RETRY_BACKOFF_S = Backoff(2.0, 300.0)
DOUBT_AGAIN_S = 5.0
CARRY_EVERY_S = HOUR_S
"""Interval for checking whether the stored alert counts must be rewritten before they expire."""
COMMIT_WAIT_S = 2.0


class ReportingNode(Protocol):
    """The methods and attributes of `AlertManager` that are needed to send a scheduled report."""

    contacts: Receivers

    def is_reporting(self) -> bool: ...
    def hand_over_reports(self) -> bool: ...
    def contacts_changed(self) -> None: ...
    async def catch_up(self) -> None: ...


class ReportSender:
    """Sends the scheduled reports to the contact `name`, which was added at `added_ms`."""

    def __init__(
        self,
        alerts: ReportingNode,
        replicas: Replicator,
        sources: ReportSources,
        name: str,
        times: ReportTimes,
        added_ms: int,
    ) -> None:
        self._alerts = alerts
        self._replicas = replicas
        self._sources = sources
        self._name = name
        self._times = times
        self._added_ms = added_ms
        self._made_ms = steady_ms()
        self._unwritten: list[ReportRecord] = []
        """Report records that couldn't be written to disk, and are kept in memory instead."""
        self._due_ms: int | None = None
        self._next_s = self._retry_s = 0.0
        self._doubted_s = self._failed_s = math.inf

    @property
    def is_failing(self) -> bool:
        """True while a report waits because the last attempt has failed."""
        return self._failed_s < math.inf

    async def send_if_due(self) -> None:
        """Sends the scheduled report that is due, unless a host has already recorded that it is sending that report."""
        now_ms = steady_ms()
        self._made_ms = min(self._made_ms, now_ms)
        # A contact added in the future means a wrong clock, here or on the node that added the contact.
        begin_ms = self._added_ms if self._added_ms <= now_ms else self._made_ms
        due_ms = due_time(self._times.schedule, self._times.timezone, begin_ms, now_ms)
        if due_ms != self._due_ms and not self.is_failing:
            self._next_s = 0.0
        self._due_ms = due_ms
        if time.monotonic() < self._next_s:
            return
        await self._alerts.catch_up()
        if due_ms is not None and not self._known_reports().is_claimed(due_ms):
            self._next_s = time.monotonic() + DOUBT_AGAIN_S
            if not await self._report(due_ms):
                return
        elif now_ms - self._known_reports().tally(now_ms).until_ms > CARRY_MS:
            await self._write(ReportRecord(self._name, tally=self._tally()))
        self._next_s = time.monotonic() + CARRY_EVERY_S
        self._retry_s = 0.0
        self._doubted_s = self._failed_s = math.inf

    async def _report(self, due_ms: int) -> bool:
        """Builds and sends the report scheduled for `due_ms`. Returns False if the report was postponed or failed."""
        fleet = await self._sources.fleet()
        if await self._sources.is_in_doubt(fleet):
            self._doubted_s = min(self._doubted_s, time.monotonic())
            if (time.monotonic() - self._doubted_s) * 1000 < DOUBT_MS:
                logger.debug(
                    "report to %s: postponed, because of a possible partition or wrong clock", self._name
                )
                return False
        tally = self._tally()
        found = await self._sources.lists(tally.since_ms)
        try:
            await self._send(due_ms, make_report(fleet, found, tally, self._times.timezone))
        except ReceiverProblem as error:  # `qd contacts` shows it
            now_s = time.monotonic()
            self._retry_s = RETRY_BACKOFF_S.next_delay(self._retry_s)
            self._next_s = now_s + max(self._retry_s, error.retry_after_s or 0.0)
            self._failed_s = min(self._failed_s, now_s)
            logger.debug("report to %s: failed (HTTP status %s)", self._name, error.status)
            if error.status is None and now_s - self._failed_s >= HAND_OVER_S:
                self._alerts.hand_over_reports()
            return False
        logger.debug("report to %s: delivered", self._name)
        # Repeat the claim: only a host's newest record survives a clock that jumps by weeks.
        await self._write(ReportRecord(self._name, due_ms, True, tally.emptied()))
        return True

    async def _send(self, due_ms: int, report: Notification) -> None:
        """Sends the report that is scheduled for `due_ms` to each URL of the contact.

        Just before sending, writes a claim: a record that stops other hosts from sending the same report. If no
        recipient got the report, releases the claim and raises ReceiverProblem.
        """
        contacts = self._alerts.contacts
        is_claimed = False

        async def claim() -> None:
            nonlocal is_claimed
            if not is_claimed and not self._known_reports().is_claimed(due_ms):
                is_claimed = True
                await self._write(ReportRecord(self._name, due_ms, is_claimed=True))
            if not is_claimed or not self._alerts.is_reporting():
                raise ReceiverProblem("another host has taken over")

        problems = []
        receivers = contacts.receivers_of(self._name)
        for receiver in receivers:
            try:
                await send(contacts, receiver, report, claim)
            except ReceiverProblem as error:
                if not error.failure.done:  # A partial delivery counts as success.
                    problems.append(error)
        if len(problems) == len(receivers):
            if is_claimed:
                await self._write(ReportRecord(self._name, due_ms))
            raise problems[0]

    def _known_reports(self) -> KnownReports:
        known = KnownReports(self._name)
        for stored in self._replicas.store.records(ALERTS, containing=RECORD_KIND.encode()):
            if stored.record.kind == RECORD_KIND:
                known.apply(stored.writer, stored.record.body or {})
        for record in self._unwritten:
            known.apply(b"", msgspec.to_builtins(record))
        return known

    def _tally(self) -> Tally:
        """Returns the current alert counts.

        Reads the stored records, because memory holds only the last day's alerts.
        """
        now_ms = steady_ms()
        alerts = KnownAlerts()
        for stored in self._replicas.store.records(ALERTS):
            if stored.record.kind == alert_record.RECORD_KIND:
                alerts.apply(Position(stored.record.emitted_at_ms, 0, 0, 0), stored.record.body or {})
        return with_alerts(self._known_reports().tally(now_ms), alerts.alerts.values(), now_ms)

    async def _write(self, record: ReportRecord) -> None:
        try:
            await self._replicas.commit(
                ALERTS, RECORD_KIND, msgspec.to_builtins(record), timeout_s=COMMIT_WAIT_S
            )
        except Refused:
            logger.debug("writing a report record failed; keeping it in memory")
            self._unwritten.append(record)
            self._alerts.contacts_changed()  # Fails over to a host with free disk space.
