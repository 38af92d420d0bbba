"""The replicated records that ensure a scheduled report is sent at most once. Pure.

A sender claims a report after connecting to the service and before sending, and releases the claim on failure. If the
sender dies after claiming, the alert tally is unchanged, so the next report covers that period too.
"""

import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from agent.alerts.deliver.messages import alert_title
from agent.alerts.records.alert_record import FUTURE_MS, Alert, ShortText, UnixMs
from agent.protocol.lists.problem import REPORT
from agent.spec.schedule import last_time
from discovery.time_units import DAY_MS, HOUR_MS, WEEK_MS

logger = logging.getLogger(__name__)

RECORD_KIND = "report"
LATE_MS = DAY_MS
"""Delay after which a report is dropped."""
FIRST_SPAN_MS = WEEK_MS
CARRY_MS = 3 * DAY_MS
"""Age at which the alert counts for the next report are written again, because records are retained for only a week."""
OVERLAP_MS = HOUR_MS
"""Overlap between consecutive reports, which catches alerts that were stored just after the previous report."""
TITLES_MAX = 100
COUNTED_MAX = 2_000


class Tally(msgspec.Struct, frozen=True):
    """Counts of the alerts that fired between the last report and `until_ms`."""

    since_ms: UnixMs
    until_ms: UnixMs
    fired: Annotated[dict[ShortText, Annotated[int, Meta(ge=1)]], Meta(max_length=TITLES_MAX)] = (
        msgspec.field(default_factory=dict, name="rang")
    )
    """Number of firings by alert title, for the most frequent titles."""
    others: Annotated[int, Meta(ge=0)] = 0
    closed_ms: UnixMs | None = None
    """Alerts that fired up to this time can no longer be added to the counts. None means `until_ms`."""
    counted: Annotated[dict[ShortText, UnixMs], Meta(max_length=COUNTED_MAX)] = {}
    """Firing times of the already counted alerts after `closed_ms`, by alert id, to avoid counting twice."""

    def emptied(self) -> Tally:
        """Returns zeroed alert counts for the next report's period, which starts where this period ends."""
        return msgspec.structs.replace(self, since_ms=self.until_ms, fired={}, others=0)


class ReportRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    contact: ShortText
    due_ms: UnixMs | None = None
    """Scheduled time of the report that this record claims or releases."""
    is_claimed: bool = False
    tally: Tally | None = None


class KnownReports:
    """Tracks which of a contact's scheduled reports a host has undertaken to send (claimed), and the alert counts.

    Each host's records must be applied in the order in which they were written.
    """

    def __init__(self, contact: str) -> None:
        self._contact = contact
        self._claims: set[tuple[bytes, int]] = set()
        self._tallies: list[Tally] = []

    def apply(self, writer: bytes, body: Mapping[str, Any]) -> None:
        try:
            record = msgspec.convert(body, ReportRecord)
        except msgspec.ValidationError:
            logger.debug("skipping an invalid report record")
            return
        if record.contact != self._contact:
            return
        if record.due_ms is not None:
            if record.is_claimed:
                self._claims.add((writer, record.due_ms))
            else:
                self._claims.discard((writer, record.due_ms))
        if record.tally is not None:
            self._tallies.append(record.tally)

    def is_claimed(self, due_ms: int) -> bool:
        return any(claimed_ms == due_ms for _, claimed_ms in self._claims)

    def tally(self, now_ms: int) -> Tally:
        """Returns the newest alert counts, ignoring records that a wrong clock has dated in the future."""
        first = Tally(now_ms - FIRST_SPAN_MS, now_ms - FIRST_SPAN_MS)
        past = (each for each in self._tallies if each.until_ms <= now_ms + FUTURE_MS)
        return max(past, key=lambda each: (each.until_ms, each.since_ms), default=first)


def due_time(schedule: str, timezone: str, begin_ms: int, now_ms: int) -> int | None:
    """Returns the most recent time at which a report was scheduled, or None if no report is due for it.

    No report is due if that time isn't after `begin_ms`, or is more than a day ago.
    """
    due_ms = last_time(schedule, timezone, now_ms)
    return due_ms if due_ms is not None and due_ms > begin_ms and now_ms - due_ms <= LATE_MS else None


def with_alerts(tally: Tally, alerts: Iterable[Alert], now_ms: int) -> Tally:
    """Returns the tally with new alerts added.

    An alert counts once it is unmuted, unless it was a suppressed duplicate.
    """
    fired = Counter(tally.fired)
    counted = dict(tally.counted)
    closed_ms = tally.until_ms if tally.closed_ms is None else tally.closed_ms
    for alert in alerts:
        at_ms = alert.owed_ms or 0
        # An unsent alert counts too, unless it was a duplicate (`covered`), or the notifier's own network may have
        # caused it (`doubtful`).
        is_real = alert.told_ms is not None or not (alert.covered or alert.doubtful)
        if closed_ms < at_ms <= now_ms and alert.id not in counted and is_real and alert.state != REPORT:
            fired[alert_title(alert)] += 1
            counted[alert.id] = at_ms
    too_many_ms = sorted(counted.values())[:-COUNTED_MAX]  # the oldest, whose ids don't fit into the record
    closed_ms = max(closed_ms, now_ms - OVERLAP_MS, *too_many_ms)
    counted = {alert_id: at_ms for alert_id, at_ms in counted.items() if at_ms > closed_ms}
    kept = dict(fired.most_common(TITLES_MAX))
    others = tally.others + fired.total() - sum(kept.values())
    return Tally(tally.since_ms, now_ms, kept, others, closed_ms, counted)
