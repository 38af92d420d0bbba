"""Events that only other nodes know, collected by the attached agent: their daemons, ops, refused logins."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.core.api.events import OTHERS_EVENTS, Event, OthersEventsRequest
from agent.core.formatting import finite_number
from discovery.errors import Refused
from tui.client.mesh_requests import request_from_meshes
from tui.model.fleet.merged_rows import is_own_event

if TYPE_CHECKING:
    from agent.views.events import RecentEvents
    from tui.client.client import Client


async def others_events(client: Client, after: int | None) -> tuple[list[Event], int | None]:
    """Returns the events that the agent received from other nodes since number `after`, and the number to continue
    from. Raises Refused `unknown_method` if the agent doesn't collect them."""
    response = await client.ask(OTHERS_EVENTS, OthersEventsRequest(after=after))
    given = response.get("events")
    next_cursor = finite_number(response.get("next"))
    events = [event for event in given if isinstance(event, dict)] if isinstance(given, list) else []
    return events, None if next_cursor is None else int(next_cursor)


class EventCursors:
    """Reads remote events from every connected mesh. A new connection starts from the beginning."""

    def __init__(self) -> None:
        self._after: dict[Client, int | None] = {}

    async def read(self, client: Client) -> list[Event]:
        """Returns the events since the last call."""
        agents = {agent.mesh: agent for agent in client.mesh_clients()}
        self._after = {agent: self._after.get(agent) for agent in agents.values()}

        async def read_mesh(mesh: str) -> list[Event]:
            agent = agents[mesh]
            events, self._after[agent] = await others_events(agent, self._after[agent])
            return [event for event in events if is_own_event(event, mesh, list(agents))]

        responses = await request_from_meshes(agents, read_mesh)
        return [event for events in responses.results.values() for event in events]

    async def read_known(self, client: Client) -> list[Event]:
        """Like `read`, but returns nothing if the agent is too old to collect events."""
        try:
            return await self.read(client)
        except Refused as error:
            if error.code != "unknown_method":
                raise
            return []


class RemoteEvents:
    """Adds the events of other nodes to the console's event log, as the model of a `FleetPoll`."""

    def __init__(self, log: RecentEvents) -> None:
        self._log = log
        self._client: Client | None = None
        self._cursors = EventCursors()
        self.has_response = False
        """False until the first response, and with an agent that doesn't collect them."""

    async def ask(self, client: Client) -> list[Event]:
        """Asks for new events. Starts over with another agent."""
        if client is not self._client:
            self._client = client
            self.has_response = False
        return await self._cursors.read(client)

    def fold(self, events: list[Event], now: float) -> None:
        self.has_response = True
        self._log.extend(events)

    def failed(self, reason: str) -> None:
        """Keeps the events that were already loaded."""
