"""The output of routing: a notice is one notification that is due for one alert and one receiver. Pure."""

from typing import NamedTuple
from zlib import crc32

from msgspec.structs import replace

from agent.alerts.records.alert_record import Alert
from agent.alerts.records.notice_kinds import FIRING, RESOLVED, WORSE
from agent.alerts.route.receivers import Receiver

NAME_CHARS = 256


class Notice(NamedTuple):
    """A notification that is due for one alert and one receiver. `kind` is FIRING or RESOLVED."""

    alert: Alert
    kind: str
    receiver: Receiver
    is_worse: bool = False
    is_summary: bool = False
    """True if the alert resolved outside the receiver's hours. One message reports both its start and its end."""
    escalated_after_ms: int = 0
    """If only a route's `after` makes the notice due: the time for which the alert has gone unacknowledged."""

    @property
    def digest_item(self) -> tuple[Alert, str]:
        """The alert and the kind of notification, in the form that `make_digest` takes."""
        return self.alert, WORSE if self.is_worse else self.kind


def name_of(receiver: Receiver) -> str:
    """Returns the name under which alert records store a receiver. A long name is truncated, with a checksum."""
    name = receiver.name
    return name if len(name) <= NAME_CHARS else f"{name[: NAME_CHARS - 8]}{crc32(name.encode()):08x}"


def batch_key(notice: Notice) -> object:
    """Returns a key that is equal for notices that may share a message, or None if the notice is sent alone."""
    alert, kind, receiver, is_worse, *_ = notice
    if not alert.batch_key or not receiver.takes_digests or is_worse:
        return None
    is_first = kind == FIRING and alert.is_firing and name_of(receiver) not in (alert.notified or ())
    if is_first or kind == RESOLVED:
        return receiver.target, alert.name, alert.batch_key, kind, alert.removed
    return None


def after_delivery(alert: Alert, notice: Notice, by: str, now_ms: int) -> Alert:
    """Returns the alert's record, updated for a notice that the node named `by` has delivered."""
    receiver_name = name_of(notice.receiver)
    if notice.kind == RESOLVED:
        return replace(alert, ended=sorted({*alert.ended, receiver_name}), by=by)
    worsened_in_flight = notice.alert.worse_ms != alert.worse_ms
    is_first_delivery = not alert.notified
    delivery_times = dict(alert.notified or {})
    if is_first_delivery and not worsened_in_flight:
        # Store the text and causes that were actually sent, which may have changed since the alert fired.
        sent = replace(
            notice.alert, deferred=alert.deferred, addressed=alert.addressed, reasons=alert.reasons
        )
        alert = sent.with_resolution_of(alert)  # it may have resolved during the send
    delivery_times[receiver_name] = _delivery_time_ms(alert, now_ms, worsened_in_flight)
    # `covered` lists the receivers that learn of the same cause from another alert.
    covered = [each for each in alert.covered if each != receiver_name]
    return replace(
        alert,
        notified=delivery_times,
        covered=covered,
        told_ms=now_ms,  # time of the latest delivery
        told_over_ms=None,  # reopens a closed alert, because a resolved notification has to follow
        by=by,
    )


def _delivery_time_ms(alert: Alert, now_ms: int, worsened_in_flight: bool) -> int:
    """Returns the time to record for the delivery of a firing notification, normally `now_ms`.

    A receiver is notified again if this time is earlier than the alert's last rise in severity. If the severity rose
    during sending (`worsened_in_flight`), the time is set before the rise, which triggers that notification. Otherwise
    the time is never before the rise, which avoids a duplicate.
    """
    worsened_ms = alert.worse_ms or 0
    if worsened_in_flight:
        return min(now_ms, worsened_ms - 1)
    return max(now_ms, worsened_ms)
