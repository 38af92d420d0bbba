"""Defines an alert as the chain stores it, and the set of all known alerts. Pure.

Each row that matches an `[[alert]]` becomes an `Alert` of its own, once the match has lasted long enough. The
notifier writes the record before it sends the first notification, and again afterwards. If it dies in
between, the next notifier sends that notification again, under the same id.
"""

import hashlib
import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from agent.chain.hlc import Position
from agent.chain.record import RECORD_MAX_BYTES
from agent.protocol.lists.problem import (
    CAUSES_MAX,
    CUT_OFF,
    DAEMON,
    DEAD,
    Problem,
    failing_daemon_key,
    host_down_key,
)
from discovery.time_units import DAY_MS

logger = logging.getLogger(__name__)

RECORD_KIND = "alerts"
"""Kind of chain records that hold alerts."""
BATCH_BYTES = RECORD_MAX_BYTES // 2
"""Size of the alerts in one chain record. The rest is room for what a merge adds."""
RECEIVERS_MAX = 1_024
"""Maximum number of receivers whose delivery state an alert records."""
LISTED_MAX = 64
"""Maximum length of the short lists in an alert record."""
CLOSED_KEPT_MS = DAY_MS
"""Milliseconds for which a closed alert is listed."""
FUTURE_MS = 120_000
"""A timestamp further than this in the future is assumed to come from a wrong clock."""
POSITIONS_KEPT_MS = 8 * DAY_MS
"""How long a pruned alert's log position is remembered, so that old records can't revive the alert.

Longer than the log's own retention.
"""
CLOSED_MAX = 1_000
"""Number of closed alerts that are kept."""
DETAILS_MAX = 8
SCOPES_MAX = 64
ID_CHARS = 8
STATE_CHARS = 32
FLOOD_PREFIX = "services of "

type AlertKey = tuple[str, str]
"""Identifies what an alert is about: (rule name, row id)."""
type ShortText = Annotated[str, Meta(max_length=256)]
type UnixMs = Annotated[int, Meta(ge=0, le=2**53)]


class Scope(msgspec.Struct, frozen=True, omit_defaults=True):
    """The check and the hosts that one of an alert's rows concerns. The spec's routes are matched against them."""

    check: ShortText = ""
    hosts: Annotated[tuple[ShortText, ...], Meta(max_length=SCOPES_MAX)] = ()


class Alert(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The replicated state of one alert. Field names are stored keys, and times are Unix ms by the writer's clock."""

    id: Annotated[str, Meta(min_length=1, max_length=32)]
    name: ShortText
    row: ShortText
    """Id of the row in its view."""
    subject: ShortText
    """Name of the row, for people."""
    node: ShortText | None = None
    node_id: ShortText | None = None
    text: Annotated[str, Meta(max_length=1024)] = ""
    end: Annotated[str, Meta(max_length=1024)] = ""
    """Text of the resolved notification; empty while the alert is firing."""
    began_ms: UnixMs
    over_ms: UnixMs | None = None
    """Time at which the alert resolved; None while the alert is firing."""
    quiet: bool = False
    """True while the alert is silenced, by an operator or because its node is in planned work."""
    owed: bool = False
    """True if the alert was unmuted at some point, so that receivers must be notified."""
    owed_ms: UnixMs | None = None
    """Time at which the alert's first notification became due."""
    told_ms: UnixMs | None = None
    """Time at which a receiver last accepted the notification that the alert fires."""
    notified: Annotated[dict[ShortText, UnixMs], Meta(max_length=RECEIVERS_MAX)] | None = None
    """Time of the last delivered firing notification, by receiver. None before the first."""
    notified_except: Annotated[list[ShortText], Meta(max_length=RECEIVERS_MAX)] | None = None
    """If set, all receivers but these were notified at `told_ms`. The notifier moves that into `notified`."""
    ended: Annotated[list[ShortText], Meta(max_length=RECEIVERS_MAX)] = []
    """Receivers that have accepted the resolved notification."""
    process_ms: UnixMs | None = None
    """For a dead host: the start time of its agent. A different time after the host's return proves a real outage."""
    told_over_ms: UnixMs | None = None
    """Time of the notification that the alert is over, or of the decision that none is needed."""
    by: ShortText | None = None
    """Name of the node that sent the last notification."""
    count: Annotated[int, Meta(ge=1)] = 1
    """Number of times this alert fired within the last hour."""
    began: Annotated[list[UnixMs], Meta(max_length=16)] = []
    """Start times of the latest firings, including this one."""
    cause: Annotated[str, Meta(max_length=8)] = ""
    """A root cause that alerts can share, such as DEAD, CUT_OFF or DAEMON on `node_id`; otherwise empty."""
    daemons: Annotated[list[ShortText], Meta(max_length=CAUSES_MAX)] = []
    """For a dead host, the names of its daemons. For a daemon failure, entries such as `api down`."""
    covered: Annotated[list[ShortText], Meta(max_length=LISTED_MAX)] = []
    """Receivers that are notified of the same cause through another alert."""
    state: Annotated[str, Meta(max_length=STATE_CHARS)] = ""
    """The node or service state that `text` describes. Empty for other rows, or if unknown."""
    doubtful: bool = False
    """True if the notifier's own network may be the cause. Such an alert isn't sent late, after it has resolved."""
    title: ShortText = ""
    """Location of the problem, such as `nginx on web-1`. Visible to all roles. May be empty."""
    details: Annotated[list[Annotated[str, Meta(max_length=1024)]], Meta(max_length=DETAILS_MAX)] = []
    """Additional lines of the notification, which may quote logs and name processes."""
    more: ShortText = ""
    """The `qd` command that the notification suggests for details."""
    causes: Annotated[list[ShortText], Meta(max_length=CAUSES_MAX)] = []
    """Deduplication keys in addition to `cause`. Use `causes_of` to get the effective keys."""
    is_event: bool = False
    """True for a one-time event, such as a reboot, which sends no resolved notification."""
    planned: bool = False
    """True while the alert is muted by planned work on its node."""
    steps: Annotated[list[ShortText], Meta(max_length=LISTED_MAX)] | None = None
    """All severity markers (`Problem.steps`) that the alert has reached. None if unknown."""
    worse_ms: UnixMs | None = None
    """Time at which the alert last became more severe. Receivers notified before then are notified again."""
    removed: bool = False
    """True if the alert resolved because the monitored object or the rule was removed, without a recovery."""
    lapsed: bool = False
    """True if the alert resolved only because the problem expired, without a recovery."""
    batch_key: ShortText = msgspec.field(default="", name="company")
    """Batching key: alerts with the same value share a message if they fire or resolve within seconds."""
    not_to: ShortText = ""
    """Name of a contact that must not be notified about this alert."""
    checks: Annotated[list[ShortText], Meta(max_length=LISTED_MAX)] = []
    """Checks on the failed service's ports. They are listed in this alert instead of notifying separately."""
    is_untimed: bool = False
    """True if the alert's start or end time came from a wrong clock, so that its duration is unknown."""
    scopes: Annotated[list[Scope], Meta(max_length=SCOPES_MAX)] = []
    """Stored only if routes or the severities of checks affect the alert's rule."""
    deferred: Annotated[list[ShortText], Meta(max_length=RECEIVERS_MAX)] = []
    """Receivers for which a notification has had to wait for a route's `hours`."""
    is_failed_run: bool = False
    """True if a run of a heartbeat or timer job has failed."""
    was_routed: bool = False
    """True if routes have affected the alert's rule at some time since the alert fired."""
    unmuted_ms: UnixMs | None = None
    """Time at which the alert's latest silence or planned work ended."""
    addressed: Annotated[list[ShortText], Meta(max_length=RECEIVERS_MAX)] | None = None
    """Receivers whose alert this was while it fired. No others get it after it has resolved. None if unknown."""
    reasons: Annotated[dict[ShortText, ShortText], Meta(max_length=LISTED_MAX)] = {}
    """Why each receiver got the alert, or why it hasn't so far. Only shown to operators."""
    contact_versions: Annotated[dict[ShortText, UnixMs], Meta(max_length=RECEIVERS_MAX)] = {}
    """For each notified contact, the time at which the URL that got the notification had been stored."""

    @property
    def unmuted_since_ms(self) -> int:
        """Time since which the alert has fired without a silence."""
        return self.unmuted_ms or self.owed_ms or self.began_ms

    @property
    def outlasts_windows(self) -> bool:
        """True if a maintenance window only postpones the notification, even if the alert resolves meanwhile.

        This applies to one-time events, and to a job's failed run that hasn't been reported yet.
        """
        return self.is_event or (self.is_failed_run and self.told_ms is None)

    @property
    def key(self) -> AlertKey:
        return self.name, self.row

    @property
    def label(self) -> str:
        """A short name for the alert in explanations. The subject is left out, because it may quote a command line."""
        return f"{self.name} ({self.id})"

    @property
    def is_firing(self) -> bool:
        return self.over_ms is None

    @property
    def is_closed(self) -> bool:
        """True once the alert is over and no notification is due."""
        return self.over_ms is not None and self.told_over_ms is not None

    def with_resolution_of(self, other: Alert) -> Alert:
        """Returns a copy of this alert with the resolution (time, text and kind) taken from the record `other`."""
        return msgspec.structs.replace(
            self, over_ms=other.over_ms, end=other.end, removed=other.removed, lapsed=other.lapsed
        )


def merge_records(alert: Alert, other: Alert) -> Alert:
    """Returns `alert` with the resolution, severity and deliveries from another record of the same alert.

    During a network partition two nodes write the same alert, and neither may undo what the other has sent.
    """
    if other is alert:
        return alert
    last_sent = other if (other.told_ms or 0) > (alert.told_ms or 0) else alert
    notified = _latest_times(alert.notified or {}, other.notified or {})
    fields: dict[str, Any] = {
        "told_ms": last_sent.told_ms,
        "by": last_sent.by,
        "notified": notified or alert.notified,
        "contact_versions": _latest_times(alert.contact_versions, other.contact_versions),
        "ended": sorted({*alert.ended, *other.ended}),
        "told_over_ms": _closed_ms((alert, other), len(notified), was_sent=last_sent.told_ms is not None),
        "reasons": dict(list((other.reasons | alert.reasons).items())[:LISTED_MAX]),
        "was_routed": alert.was_routed or other.was_routed,
        "scopes": alert.scopes or other.scopes,
        "unmuted_ms": max(alert.unmuted_ms or 0, other.unmuted_ms or 0) or None,
    }
    if other.deferred:
        fields["deferred"] = sorted({*alert.deferred, *other.deferred})[:RECEIVERS_MAX]
    if other.addressed is not None:
        fields["addressed"] = sorted({*(alert.addressed or ()), *other.addressed})[:RECEIVERS_MAX]
    if other.steps is not None:
        fields["steps"] = sorted({*(alert.steps or ()), *other.steps})[:LISTED_MAX]
        fields["worse_ms"] = max(alert.worse_ms or 0, other.worse_ms or 0) or None
    merged = msgspec.structs.replace(alert, **fields)
    return merged.with_resolution_of(other) if _has_first_resolution(other, alert) else merged


def _has_first_resolution(other: Alert, alert: Alert) -> bool:
    """Returns True if only the record `other` has resolved, or if `other` resolved earlier and a receiver was notified.

    A node that was cut off notices a recovery late. With that node's time, the alert would seem to cover a later outage.
    """
    if other.over_ms is None:
        return False
    return alert.over_ms is None or (bool(other.ended) and other.over_ms < alert.over_ms)


def _latest_times(ours: Mapping[str, int], theirs: Mapping[str, int]) -> dict[str, int]:
    return {name: max(ours.get(name, 0), theirs.get(name, 0)) for name in sorted({*ours, *theirs})}


def _closed_ms(records: Iterable[Alert], notified_count: int, *, was_sent: bool) -> int | None:
    """Returns an alert's closing time from several nodes' records of that alert, or None if it is still open.

    A record is ignored if its writer didn't know that the alert `was_sent`, or didn't know all `notified_count`
    receivers, because a resolved notification may then be outstanding.
    """
    # `told_ms` is the time of a record's last firing notification, and `told_over_ms` is its closing time.
    for record in records:
        knew_of_sending = record.told_ms is not None or not was_sent
        knew_all_receivers = len(record.notified or ()) == notified_count
        if record.told_over_ms is not None and knew_of_sending and knew_all_receivers:
            return record.told_over_ms
    return None


def record_batches(alerts: Iterable[Alert]) -> Iterator[list[Alert]]:
    """Splits alerts into groups that each fit into one record of the replicated log."""
    batch: list[Alert] = []
    size = 0
    for alert in alerts:
        alert_size = len(msgspec.msgpack.encode(alert))
        if batch and size + alert_size > BATCH_BYTES:
            yield batch
            batch = []
            size = 0
        batch.append(alert)
        size += alert_size
    if batch:
        yield batch


def flood_row(node_id: str | None, number: int) -> str:
    """Returns the row id of an alert about many services of one host that have failed together."""
    return f"{FLOOD_PREFIX}{node_id} {number}"


def is_flood(key: AlertKey) -> bool:
    return key[1].startswith(FLOOD_PREFIX)


def new_alert_id(mesh: str, key: AlertKey, began_ms: int, node: int) -> str:
    """Returns an id that is short enough to type, and differs for each firing and each half of a network partition."""
    identity = "\0".join((mesh, *key, str(began_ms), str(node)))
    number = int.from_bytes(hashlib.sha256(identity.encode()).digest()[:8], "big")
    digits = "23456789abcdefghjkmnpqrstuvwxyz"
    return "".join(digits[number // 31**place % 31] for place in range(ID_CHARS))


def _valid_alerts(records: Iterable[Mapping[str, Any]]) -> Iterator[Alert]:
    for record in records:
        try:
            yield msgspec.convert(record, Alert)
        except msgspec.ValidationError:
            logger.debug("skipping an invalid alert record")


class KnownAlerts:
    """Holds the latest state of each alert, by id."""

    def __init__(self) -> None:
        self.alerts: dict[str, Alert] = {}
        self._positions: dict[str, Position] = {}
        self._firing: dict[AlertKey, dict[str, Alert]] = {}
        self._latest: dict[AlertKey, Alert] = {}
        self.ends = 0
        """Increases whenever an alert stops firing."""

    def apply(self, position: Position, body: Mapping[str, Any]) -> bool:
        """Merges the alerts from one record of the replicated log, skipping invalid entries.

        Returns True if the record is the newest one seen for any of its alerts.
        """
        has_changed = False
        for alert in _valid_alerts(body.get("alerts") or ()):
            held = self._positions.get(alert.id)
            known = self.alerts.get(alert.id)
            if held is None or position > held:
                self._positions[alert.id] = position
                self.put(merge_records(alert, known or alert))
                has_changed = True
            elif known is not None:
                self.put(merge_records(known, alert))
        return has_changed

    def put(self, alert: Alert) -> None:
        """Stores the current state of an alert."""
        self.alerts[alert.id] = alert
        if alert.is_firing:
            self._firing.setdefault(alert.key, {})[alert.id] = alert
        elif alert.key in self._firing:
            held = self._firing[alert.key]
            if held.pop(alert.id, None) is not None:
                self.ends += 1
            if not held:
                del self._firing[alert.key]
        last = self._latest.get(alert.key)
        if last is None or last.began_ms <= alert.began_ms:
            self._latest[alert.key] = alert

    def adopt(self, records: Iterable[Mapping[str, Any]]) -> None:
        """Merges alerts from another node's memory, skipping invalid entries and alerts that were pruned here."""
        for alert in _valid_alerts(records):
            if alert.id in self.alerts:
                self.put(merge_records(self.alerts[alert.id], alert))
            elif alert.id not in self._positions:
                self.put(alert)

    def firing_for(self, key: AlertKey) -> list[Alert]:
        """Returns a row's firing alerts: normally at most one, but each side of a network partition can create its own."""
        held = self._firing.get(key)
        return sorted(held.values(), key=lambda alert: (alert.began_ms, alert.id)) if held else []

    def all_firing(self) -> list[Alert]:
        return [alert for held in self._firing.values() for alert in held.values()]

    def unclosed(self) -> list[Alert]:
        """Returns the alerts that may still need a notification."""
        return [alert for alert in self.alerts.values() if not alert.is_closed]

    def latest(self, key: AlertKey) -> Alert | None:
        """Returns the most recent alert about a row, even if that alert has resolved."""
        return self._latest.get(key)

    def prune(self, now_ms: int) -> None:
        """Drops closed alerts that are older than a day, exceed CLOSED_MAX, or resolved in the future."""
        closed = sorted((alert.over_ms or 0, alert.id) for alert in self.alerts.values() if alert.is_closed)
        excess = len(closed) - CLOSED_MAX
        for index, (resolved_ms, alert_id) in enumerate(closed):
            # A future time comes from a wrong clock. Such an alert would suppress new alerts as duplicates until then.
            is_recent = -FUTURE_MS <= now_ms - resolved_ms <= CLOSED_KEPT_MS
            if index < excess or not is_recent:
                alert = self.alerts.pop(alert_id)
                if self._latest.get(alert.key) is alert:
                    del self._latest[alert.key]
        for alert_id, position in list(self._positions.items()):
            if now_ms - position.wall_ms > POSITIONS_KEPT_MS and alert_id not in self.alerts:
                del self._positions[alert_id]

    def recorded_ms(self, alert: Alert) -> int:
        """Returns the Unix time of the alert's latest record in the replicated log; far in the future if it has none yet."""
        at = self._positions.get(alert.id)
        return 2**53 if at is None else at.wall_ms


def causes_of(about: Alert | Problem) -> frozenset[str]:
    """Returns the deduplication keys of an alert or a match. An empty set means that no duplicate can exist."""
    if about.cause == DEAD and about.node_id is not None:
        return frozenset({host_down_key(about.node_id)})
    if about.cause == CUT_OFF:
        return frozenset({f"{CUT_OFF} {about.node_id}"})
    if about.cause == DAEMON and not about.causes:
        return frozenset(failing_daemon_key(about.node_id, what) for what in about.daemons)
    return frozenset(about.causes)
