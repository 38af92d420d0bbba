"""Messages, and the per-receiver state of their delivery. Pure."""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from agent.alerts.records.moment import NEVER
from agent.alerts.records.notice_kinds import FIRING
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.notices import Notice
from agent.alerts.route.receivers import Receiver
from agent.protocol.lists.problem import MESH_LOST


class Message(NamedTuple):
    """The notifications that are sent to one receiver in a single request."""

    queue: object
    notices: tuple[Notice, ...]
    superseded: tuple[Notice, ...] = ()
    """Resolved notices that are omitted, because this message reports that the same problem fires again."""
    is_retry: bool = False
    missed_nodes: frozenset[str] = frozenset()
    """Ids of the nodes that the message reports as unreachable. A response from any of them cancels the message."""

    @property
    def receiver(self) -> Receiver:
        return self.notices[0].receiver

    @property
    def is_summary(self) -> bool:
        """True if the message lists only alerts that resolved outside the receiver's hours."""
        return all(notice.is_summary for notice in self.notices)

    @property
    def escalations(self) -> dict[str, int]:
        """The time for which each escalated alert has gone unacknowledged, by alert id."""
        return {each.alert.id: each.escalated_after_ms for each in self.notices if each.escalated_after_ms}

    @property
    def missed_meshes(self) -> set[str]:
        """Names of the meshes that the message reports as unreachable.

        A response from any of them cancels the message.
        """
        if isinstance(self.queue, PartialRetry):
            return set()  # It counts as delivered, and can't be withdrawn.
        firing = (notice.alert for notice in self.notices if notice.kind == FIRING and notice.alert.is_firing)
        return {alert.row for alert in firing if alert.cause == MESH_LOST and alert.doubtful}


@dataclass(slots=True)
class Queue:
    """The notifications that are waiting for one receiver, and the state of its retries."""

    sending: Message | None = None
    waiting: list[Notice] = field(default_factory=list)
    """Notices that the last routing pass found due."""
    busy_since_s: float = NEVER
    tried_s: float = 0.0
    """Start time of the last attempt. Backoff counts from the start, because an attempt can hang for a minute."""
    failure: SendFailure | None = None
    """Outcome of the last attempt, unless it succeeded."""
    failing_since_s: float = NEVER
    tries: int = 0
    again_s: float = 0.0
    has_waited: bool = False
    reported_s: float = -NEVER
    rejections: Counter[str] = field(default_factory=Counter)
    """How often the receiver has rejected the message about an alert, by alert id."""


@dataclass(slots=True, eq=False)
class PartialRetry:
    """A retry for the recipients of a URL that failed while other recipients accepted the message.

    The message counts as delivered, so the retry blocks no other message, and is kept only in this node's memory.
    """

    notices: tuple[Notice, ...]
    since_s: float
    again_s: float
