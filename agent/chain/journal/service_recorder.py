"""Stores the hourly usage of services in a node's journal, and reads it back."""

import logging
from collections.abc import Iterable, Iterator

import msgspec

from agent.chain.journal.journal import Journal
from agent.chain.journal.service_rollup import SERVICES_KIND, PackedPeriod, Period, merge_periods, pack
from agent.chain.record import Record

logger = logging.getLogger(__name__)

CURRENT_HOUR = "services_current_hour"
"""Journal fact with the incomplete hour, which would otherwise be lost when the agent is killed."""


class ServiceRecorder:
    """Aggregates per-minute service usage, and appends a journal record when the hour changes or the agent stops."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._period: Period | None = None
        self._append_record()  # the incomplete hour that a killed agent left

    def add(self, minute: Period) -> None:
        if self._period is not None and self._period.hour == minute.hour:
            self._period = merge_periods(self._period, minute)
        else:
            self._append_record()
            self._period = minute
        if self._period.services:
            self._journal.set(CURRENT_HOUR, pack(self._period))

    def close(self) -> None:
        self._append_record()

    def _append_record(self) -> None:
        self._period = None
        packed = self._journal.get(CURRENT_HOUR, kind=PackedPeriod)
        if packed is not None:
            logger.debug(
                "storing the usage of services up to %d in %d bytes", packed.to_ms, len(packed.columns)
            )
            self._journal.append(SERVICES_KIND, msgspec.structs.asdict(packed))
            self._journal.set(CURRENT_HOUR, None)


def own_periods(journal: Journal) -> Iterator[PackedPeriod]:
    """Yields the hourly service usage from this node's journal, including the incomplete current hour."""
    current = journal.get(CURRENT_HOUR, kind=PackedPeriod)
    yield from periods_in(journal.iter_containing(SERVICES_KIND.encode()))
    if current is not None:
        yield current


def periods_in(records: Iterable[Record]) -> Iterator[PackedPeriod]:
    """Yields the hourly service usage in the records of a journal or its replica."""
    for record in records:
        if record.kind != SERVICES_KIND:
            continue
        try:
            yield msgspec.convert(record.body, PackedPeriod)
        except msgspec.ValidationError as error:
            logger.debug("skipping record %d: %s", record.id, error)
