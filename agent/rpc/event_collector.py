"""Collects the events that only their own node knows: those of its daemons, its ops, and refused logins.

Gossip tells every node how others join, change and leave. Each node keeps its other events to itself. They are
requested while a user looks at the events of the fleet, each time only the new ones.
"""

from __future__ import annotations

import asyncio

import msgspec

from agent.context.node_context import NodeContext
from agent.core.api.events import (
    OTHERS_EVENTS,
    OWN_EVENTS,
    EventCursor,
    OthersEventsRequest,
    OthersEventsResponse,
    OwnEventsRequest,
    OwnEventsResponse,
)
from agent.core.unanswered import Unanswered
from agent.mesh.federation.fanout import Fanout
from agent.process.event import blank_event
from agent.process.event_log import Event, wall_ms
from agent.process.event_ring import EventRing
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.member import Member

OWN_KINDS = (
    *("daemon.", "daemons.", "placement.", "journal.", "artifact.", "host.", "address.", "check."),
    *("control.received", "login.refused", "node.maintenance", "node.defect"),
)
"""Prefixes of the kinds of events that only their own node emits."""
EVENTS_MAX = 4_096
EVENTS_PER_NODE = 500
"""The newest events of one node that are taken at a time."""
EVENTS_PER_FRAME = 700
SKEW_MAX_MS = 2_000
"""Lead of another clock up to which its times are not corrected."""
EVENT_BYTES_MAX = 1_000
"""Larger events are left out, because a frame of a link holds 1 MiB."""


class EventCollector:
    """The events of other nodes, numbered in the order in which they arrived here."""

    def __init__(self, context: NodeContext, fanout: Fanout) -> None:
        self._context = context
        self._fanout = fanout
        self._events = EventRing(EVENTS_MAX)
        self._total = 0
        self._positions: dict[int, EventCursor] = {}
        """Place up to which the events of each node have been read."""
        self._collect_task: asyncio.Task[Unanswered] | None = None

    def methods(self) -> dict[str, Handler]:
        return {**OWN_EVENTS.serve(self.own_events), **OTHERS_EVENTS.serve(self.others_events)}

    async def own_events(self, link: Link, request: OwnEventsRequest) -> OwnEventsResponse:
        """Returns the events that only this node knows, since the cursor of its last response."""
        log = self._context.events
        start_ms, number_read = request.get("place") or (None, 0)
        fresh = (
            log.recent(max(0, log.total - number_read))
            if start_ms == self._context.start_ms
            else log.recent()
        )
        me = id_text(self._context.id)
        events = [event for event in fresh if event["id"] == me and event["kind"].startswith(OWN_KINDS)]
        return {"events": events[-EVENTS_PER_NODE:], "place": (self._context.start_ms, log.total)}

    async def others_events(self, link: Link, request: OthersEventsRequest) -> OthersEventsResponse:
        """Returns events of other nodes after the number `after`, or all that are kept without it. The other
        nodes are queried first."""
        if self._collect_task is None or self._collect_task.done():
            self._collect_task = asyncio.create_task(self._collect())
        missing = (await asyncio.shield(self._collect_task)).fields()
        after = request.get("after")
        new = self._total - after if after is not None and 0 <= after <= self._total else EVENTS_MAX
        events = list(self._events.last(min(new, EVENTS_PER_FRAME)))
        return {"events": events, "next": self._total, **missing, "answered_by": self._context.name}

    async def _collect(self) -> Unanswered:
        """Asks every live node in view in parallel. Returns those without a response."""
        members = await self._fanout.live_nodes()
        self._positions = {m.id: self._positions[m.id] for m in members if m.id in self._positions}
        responses = await self._fanout.ask(
            members,
            OWN_EVENTS,
            lambda member: OwnEventsRequest(place=self._positions.get(member.id)),
            needs="events",
        )
        fresh = [
            event for member, response in responses.given for event in self._new_events(member, response)
        ]
        fresh.sort(key=lambda event: event["at_ms"])
        self._events.add(fresh)
        self._total += len(fresh)
        return responses.missing

    def _new_events(self, member: Member, response: OwnEventsResponse) -> list[Event]:
        """Returns the events in one response that are not kept here yet: a restarted node sends some again. Each event is
        put down to the node that sent it, whatever the event says."""
        position = _parse_position(response.get("place"))
        given = response.get("events")
        if position is None or not isinstance(given, list):
            return []
        before = self._positions.get(member.id)
        self._positions[member.id] = position
        sender_id = id_text(member.id)
        events: list[Event] = [
            {
                **blank_event(event["at_ms"], event["kind"]),
                **event,
                "id": sender_id,
                "node": member.record.name,
                "mesh": member.record.mesh,
            }
            for event in given[-EVENTS_PER_NODE:]
            if _is_event(event)
        ]
        if before is None or before[0] != position[0]:
            held = set(map(_identity, self._events.about(sender_id)))
            events = [event for event in events if _identity(event) not in held]
        return _clamp_times(events, wall_ms())


def _parse_position(given: object) -> EventCursor | None:
    """Returns the position that a node sent, or None if it is malformed."""
    if isinstance(given, list | tuple) and len(given) == 2 and all(isinstance(part, int) for part in given):
        return given[0], given[1]
    return None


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
    """Corrects events of one node, oldest first, so that none is later than now or than the next one. A clock that was
    ahead would hide everything that has happened since. The original time stays in `said_ms`."""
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
