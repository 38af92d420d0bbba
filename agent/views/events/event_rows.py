"""The rows of the events view, and a buffer of the fleet's latest events."""

import logging
from collections import deque
from collections.abc import Iterable, Mapping, Sequence

from agent.protocol.ops.message import VERBS
from agent.text.formatting import finite_number
from agent.views.events.event_dedup import SeenEvents
from agent.views.events.event_fields import EventFields
from agent.views.events.event_text import event_sentence, remaining_problem
from agent.views.events.node_causes import causes_in_reason, only_busy, plain_reason
from discovery.lifecycle import THERE_BEFORE
from discovery.text import clean
lazy from agent.protocol.api.events import Event

logger = logging.getLogger(__name__)


EVENTS_MAX = 4096
_COMMON_KEYS = (
    *("at_ms", "kind", "node", "id", "mesh", "from", "to", "source", "reason", "op_id", "by", "daemon"),
    *("op", "target", "result", "affects"),
)


ROUTINE_SOURCES = frozenset({"gossip", "directory", "supervisor", "self", "heard", "claimed"})
"""Values of an event's `source` that are too ordinary to display."""


class EventRow:
    """A row of the events view. `fields` is the decoded event, and `data` the event as received.

    `key` is the row's number in order of arrival, and `order` is its sort key by time.
    """

    __slots__ = ("_search", "at_ms", "data", "fields", "id", "key", "order")

    def __init__(self, data: Event, key: int) -> None:
        self.data = data
        self.fields = EventFields.decode(data)
        self.key = key
        self.id = str(key)
        # The console reads `at_ms` from the rows of any view, to jump to a time.
        self.at_ms = self.fields.at_ms
        self.order = (self.at_ms or 0.0, key)
        self._search: str | None = None

    @property
    def host_ids(self) -> tuple[str, ...]:
        return (self.fields.node_id,)

    @property
    def place(self) -> str:
        """The name for the NODE column. Alerts, checks and ops on the mesh show `@mesh`, because the reporting node
        isn't the affected one.
        """
        event = self.fields
        verb = VERBS.get(event.op) if event.kind == "control.received" else None
        is_about_mesh = (
            event.kind.startswith(("alert.", "check.")) or not event.node or (verb and verb.mesh_wide)
        )
        return f"@{event.mesh}" if is_about_mesh and event.mesh else event.node

    @property
    def spec_id(self) -> str:
        """Id of the spec that the event is about; empty if it is about none, or about one that was refused."""
        event = self.fields
        applied = event.op == "apply" and event.result in ("done", "accepted")
        return event.op_id if applied or event.kind.startswith("spec.") else ""

    @property
    def is_spec_change(self) -> bool:
        """True if the event says that a spec was applied, or that a node began to use one, which every node reports."""
        return self.fields.kind == "spec.applied" or (self.fields.op == "apply" and bool(self.spec_id))

    @property
    def state_change(self) -> tuple[str, str]:
        """The node's (old state, new state). Both are empty for other kinds of events."""
        event = self.fields
        return (event.from_, event.to_state) if event.to_state else ("", "")

    @property
    def details(self) -> str:
        """The event's details, such as its source, reason and operator, joined by commas. Omits its kind and node."""
        event = self.fields
        holder = event.to.removeprefix(f"{event.mesh}.") if event.kind == "lease.changed" else event.to
        op = " ".join(filter(None, (event.op.replace("_", " "), event.target, event.result)))
        parts = [
            op,
            event.daemon,
            f"to {holder}" if event.to and not event.to_state else "",
            "" if event.source in ROUTINE_SOURCES else event.source,
            event.reason,
            f"by {event.by}" if event.by else "",
            *self.extras,
        ]
        return ", ".join(filter(None, parts))

    @property
    def extras(self) -> list[str]:
        """Fields that only this kind of event has, as `key=value`."""
        return [
            f"{clean(key)}={clean(value)}"
            for key, value in self.data.items()
            if key not in _COMMON_KEYS
            and value not in (None, "", [], {})
            and not isinstance(value, (Mapping, list))
        ]

    @property
    def sentence(self) -> str:
        """The event as a phrase that follows the node's name, with the reason as the node reported it."""
        return event_sentence(self.fields)

    @property
    def story(self) -> str:
        """The event's `sentence` with technical reasons simplified, for display on a terminal."""
        return plain_reason(self.sentence)

    @property
    def is_busy(self) -> bool:
        return self.fields.to_state == "degraded" and only_busy(causes_in_reason(self.fields.reason))

    @property
    def role(self) -> str:
        """The name of the theme colour in which the event is shown.

        A state change uses the colour of the node's new state. Other events use `dead` if they are critical, `hot` for
        a warning, and otherwise `text`.
        """
        event = self.fields
        if event.to_state:
            return "hot" if remaining_problem(event) else event.to_state
        if event.kind == "node.evicted":
            return "leaving" if event.source == "left" else "dead"
        suffix = event.kind.rpartition(".")[2]
        if event.kind in _CRITICAL_KINDS or suffix in _CRITICAL_SUFFIXES:
            return "dead"
        return (
            "hot"
            if event.kind in _WARNING_KINDS or suffix in _WARNING_SUFFIXES or self.is_failed_op
            else "text"
        )

    @property
    def is_routine(self) -> bool:
        """True for events that are hidden by default: mesh housekeeping, and consoles joining or leaving."""
        event = self.fields
        if event.kind.startswith("node.") and ".console." in event.node:
            return True
        if event.kind == "spec.applied":
            return not event.reason  # without changes, an agent has only loaded the spec at its start
        if event.reason == THERE_BEFORE:
            return event.to_state != "dead"
        if event.kind in ("node.changed", "node.state_changed"):
            # `node.joined` and `node.ready` already report a start.
            return self.state_change in (("", "joining"), ("joining", "alive"))
        return self.role == "text" and event.kind.startswith(_ROUTINE_KINDS)

    @property
    def is_failed_op(self) -> bool:
        """True if the event is an op that had no effect, or a command that failed."""
        return self.fields.result not in ("", "done", "accepted") or bool(self.fields.failure_text)

    @property
    def search(self) -> str:
        if self._search is None:
            event = self.fields
            parts = [
                event.kind,
                event.node,
                event.node_id,
                event.mesh,
                *self.state_change,
                self.sentence,
                self.story,
                self.details,
                event.op_id,
            ]
            self._search = " ".join(part for part in parts if part).lower()
        return self._search


_ROUTINE_KINDS = (
    "admission.", "backbone.", "control.sent", "daemons.adopted", "keys.rotated", "lease.", "metrics.ready",
    "placement.", "reach.", "ssh.opened", "visitor.",
)  # fmt: skip
"""Prefixes of the event kinds that are hidden by default, unless the event reports a problem."""
_CRITICAL_SUFFIXES = frozenset({"crashed", "damaged", "defect"})
_CRITICAL_KINDS = frozenset({"alert.firing", "check.down", "host.fault", "journal.refused"})
"""Event kinds that get the colour of a dead node."""
_WARNING_SUFFIXES = frozenset(
    {
        "bad_chunk",
        "close_failed",
        "expired",
        "failed",
        "impostor",
        "incompatible",
        "killed",
        "lost",
        "problem",
        "refused",
        "stale",
        "twins",
        "unreadable",
    }
)
_WARNING_KINDS = frozenset(
    {"operators.disabled", "roster.differs", "spec.kept", "spec.superseded", "spec.void"}
)
"""Event kinds that get the warning colour."""


class RecentEvents:
    """A bounded buffer of the latest events, sorted by time and without duplicates."""

    def __init__(self, capacity: int = EVENTS_MAX) -> None:
        self.items: deque[EventRow] = deque(maxlen=capacity)
        self.next_key = 0
        self._seen = SeenEvents()

    def extend(self, events: Iterable[Event]) -> int:
        """Adds events of a stream. Returns the number of new ones."""
        before = self.next_key
        for data in events:
            if self._seen.add(data):
                self._insert(EventRow(data, self.next_key))
                self.next_key += 1
        return self.next_key - before

    def replace(self, events: Iterable[Event]) -> int:
        """Adds the first events after a reconnection, skipping those already received. Returns the number added."""
        self._seen.next_stream()
        return self.extend(events)

    def _insert(self, event: EventRow) -> None:
        """Inserts an event in time order, which nearly always means appending it."""
        items = self.items
        if not items or items[-1].order <= event.order:
            items.append(event)
            return
        if len(items) == items.maxlen:
            if event.order < items[0].order:
                return
            items.popleft()
        index = len(items)
        while index and items[index - 1].order > event.order:
            index -= 1
        items.insert(index, event)

    def backfill(self, events: Sequence[Event]) -> int:
        """Adds older events, up to the buffer's capacity, and returns the number added.

        The batch is ignored unless it overlaps the buffered events in time, because events in between could be missing.
        """
        if self.items:
            if not events:
                return 0
            newest_ms = finite_number(events[-1].get("at_ms")) or 0.0
            if newest_ms < (self.items[0].at_ms or 0.0):
                logger.debug("ignoring %s older events that don't overlap the buffer", len(events))
                return 0
        before = len(self.items)
        self.replace(events)
        return len(self.items) - before

    def of_node(self, node_id: str, limit: int = 20) -> list[EventRow]:
        """Latest events of one node, oldest first."""
        newest_first: list[EventRow] = []
        for event in reversed(self.items):
            if event.fields.node_id == node_id:
                newest_first.append(event)
                if len(newest_first) == limit:
                    break
        return newest_first[::-1]
