"""Methods that read events."""

from typing import TypedDict

from agent.protocol.unanswered import UnansweredFields
from agent.system.runtime.event import Event as Event
from discovery.rpc import Method, StreamMethod

type EventCursor = tuple[int, int]
"""How far the events of a node have been read: the agent's start time, and its number of events."""


class EventsRequest(TypedDict, total=False):
    limit: int
    node: str | None
    """Id of the node whose events are read. The default is the connected agent."""


class EventsResponse(TypedDict):
    events: list[Event]


EVENTS = StreamMethod("events", EventsRequest, EventsResponse)
"""Returns the last events in batches, oldest first."""

FOLLOW = StreamMethod("follow", EventsRequest, Event)
"""Streams the last events, and then each new one."""


class OwnEventsRequest(TypedDict, total=False):
    place: EventCursor | None
    """The cursor of the previous response."""


class OwnEventsResponse(EventsResponse):
    place: EventCursor


OWN_EVENTS = Method("own_events", OwnEventsRequest, OwnEventsResponse)
"""Returns the new events that are recorded only on the called node."""


class OthersEventsRequest(TypedDict, total=False):
    after: int | None
    """`next` of the previous response."""


class OthersEventsResponse(EventsResponse, UnansweredFields):
    next: int
    answered_by: str


OTHERS_EVENTS = Method("others_events", OthersEventsRequest, OthersEventsResponse)
"""Collects the new events that are recorded only on other nodes."""
