"""Collects other nodes' local events, such as those about daemons, operations and refused logins.

Gossip delivers only membership events to every node. The other events are fetched incrementally, and only while a user
is viewing the fleet's events.
"""

import asyncio
import logging
from collections import deque

import msgspec

from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout
from agent.protocol.api.events import (
    OWN_EVENTS,
    EventCursor,
    OthersEventsRequest,
    OthersEventsResponse,
    OwnEventsRequest,
    OwnEventsResponse,
)
from agent.protocol.unanswered import Unanswered
from agent.system.runtime.event import blank_event
from agent.system.runtime.event_log import Event, wall_ms
from discovery.identity import id_text
from discovery.links import Link
from discovery.member import Member

logger = logging.getLogger(__name__)

OWN_KINDS = (
    *("daemon.", "daemons.", "placement.", "journal.", "artifact.", "host.", "address.", "check."),
    *("control.received", "login.refused", "node.maintenance", "node.defect"),
)
"""Prefixes of the event kinds that are emitted only on the node where they occur."""
EVENTS_MAX = 4_096
EVENTS_PER_NODE = 500
"""Maximum number of events fetched from one node per request. The newest are preferred."""
EVENTS_PER_FRAME = 700
SKEW_MAX_MS = 2_000
"""How far an event's timestamp may lie in the future before it is corrected."""
EVENT_BYTES_MAX = 1_000
"""Larger events are left out, because a frame of a link holds 1 MiB."""


class EventCollector:
    """Fetches and buffers the local events of other nodes, numbered in order of arrival."""

    def __init__(self, context: NodeContext, fanout: Fanout) -> None:
        self._context = context
        self._fanout = fanout
        self._events = deque[Event](maxlen=EVENTS_MAX)
        self._total = 0
        self._cursors: dict[int, EventCursor] = {}
        """The cursor up to which each node's events have been fetched, by node id."""
        self._collect_task: asyncio.Task[Unanswered] | None = None

    async def own_events(self, link: Link, request: OwnEventsRequest) -> OwnEventsResponse:
        """Returns this node's local events after the request's cursor (`place`), and the next cursor."""
        log = self._context.events
        start_ms, number_read = request.get("place") or (None, 0)
        if start_ms == self._context.start_ms:
            new_events = log.recent(max(0, log.total - number_read))
        else:  # this is the first request, or the agent has restarted
            new_events = log.recent()
        own_id = id_text(self._context.id)
        events = [
            event for event in new_events if event["id"] == own_id and event["kind"].startswith(OWN_KINDS)
        ]
        return {"events": events[-EVENTS_PER_NODE:], "place": (self._context.start_ms, log.total)}

    async def others_events(self, link: Link, request: OthersEventsRequest) -> OthersEventsResponse:
        """Polls the other nodes, and returns their events after the sequence number `after`, or else all buffered events."""
        if self._collect_task is None or self._collect_task.done():
            self._collect_task = asyncio.create_task(self._collect())
        missing = (await asyncio.shield(self._collect_task)).fields()
        after = request.get("after")
        count = self._total - after if after is not None and 0 <= after <= self._total else EVENTS_MAX
        events = list(self._events)[-min(count, EVENTS_PER_FRAME) :] if count else []
        return {"events": events, "next": self._total, **missing, "answered_by": self._context.name}

    async def _collect(self) -> Unanswered:
        """Fetches new events from all live nodes in parallel. Returns the nodes that didn't respond."""
        members = await self._fanout.live_nodes()
        self._cursors = {
            member.id: self._cursors[member.id] for member in members if member.id in self._cursors
        }
        responses = await self._fanout.call_all(
            members,
            OWN_EVENTS,
            lambda member: OwnEventsRequest(place=self._cursors.get(member.id)),
            needs="events",
        )
        new_events = [
            event for member, response in responses.received for event in self._new_events(member, response)
        ]
        new_events.sort(key=lambda event: event["at_ms"])
        self._events.extend(new_events)
        self._total += len(new_events)
        return responses.missing

    def _new_events(self, member: Member, response: OwnEventsResponse) -> list[Event]:
        """Returns the valid events of a response that aren't buffered yet, and advances the member's cursor.

        Each event is attributed to its sender, regardless of the node that the event names.
        """
        match response.get("place"), response.get("events"):
            case (int(start_ms), int(number_read)), list(received):
                cursor = start_ms, number_read
            case _:
                logger.debug("ignoring a malformed event response from %s", member.record.name)
                return []
        previous = self._cursors.get(member.id)
        self._cursors[member.id] = cursor
        sender_id = id_text(member.id)
        events: list[Event] = [
            {
                **blank_event(event["at_ms"], event["kind"]),
                **event,
                "id": sender_id,
                "node": member.record.name,
                "mesh": member.record.mesh,
            }
            for event in received[-EVENTS_PER_NODE:]
            if _is_event(event)
        ]
        # A restarted agent sends some events again.
        if previous is None or previous[0] != start_ms:
            buffered = {_identity(event) for event in self._events if event["id"] == sender_id}
            events = [event for event in events if _identity(event) not in buffered]
        return _clamp_times(events, wall_ms())


def _is_event(event: Event) -> bool:
    return (
        isinstance(event, dict)
        and isinstance(event.get("at_ms"), int)
        and isinstance(event.get("kind"), str)
        and event["kind"].startswith(OWN_KINDS)
        and all(isinstance(key, str) for key in event)
        and len(msgspec.msgpack.encode(event)) <= EVENT_BYTES_MAX
    )


def _clamp_times(events: list[Event], now_ms: int) -> list[Event]:
    """Clamps timestamps, so that none of a node's events (oldest first) is later than now or than its successor.

    Events from a clock that ran ahead would otherwise hide all later events. `said_ms` keeps the original time.
    """
    for event in reversed(events):
        if event["at_ms"] > now_ms + SKEW_MAX_MS:
            event["said_ms"] = event["at_ms"]
            event["at_ms"] = now_ms
        now_ms = event["at_ms"]
    return events


def _identity(event: Event) -> tuple[object, ...]:
    return (
        event.get("said_ms") or event["at_ms"],
        event["kind"],
        str(event.get("daemon")),
        str(event["op_id"]),
        str(event["reason"]),
    )
