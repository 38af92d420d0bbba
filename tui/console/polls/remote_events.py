"""Fetches events that occurred on other nodes, such as daemon changes, operations and refused logins.

The agent that the console is connected to collects these events from its peers.
"""

from agent.protocol.api.events import OTHERS_EVENTS, Event, OthersEventsRequest
from agent.text.formatting import finite_number
from tui.client.meshes.mesh_requests import request_from_meshes
from tui.model.fleet.merged_rows import is_own_event
lazy from agent.views.events.event_rows import RecentEvents
lazy from tui.client.client import Client


class EventCursors:
    """Reads other nodes' events incrementally, keeping a read position for the connection to each mesh.

    A new connection reads from the beginning.
    """

    def __init__(self) -> None:
        self._after: dict[Client, int | None] = {}

    async def read(self, client: Client) -> list[Event]:
        """Returns the events since the last call."""
        agents = {agent.mesh: agent for agent in client.mesh_clients()}
        self._after = {agent: self._after.get(agent) for agent in agents.values()}

        async def read_mesh(mesh: str) -> list[Event]:
            agent = agents[mesh]
            response = await agent.ask(OTHERS_EVENTS, OthersEventsRequest(after=self._after[agent]))
            next_cursor = finite_number(response.get("next"))
            self._after[agent] = None if next_cursor is None else int(next_cursor)
            given = response.get("events")
            events = [event for event in given if isinstance(event, dict)] if isinstance(given, list) else []
            return [event for event in events if is_own_event(event, mesh, list(agents))]

        responses = await request_from_meshes(agents, read_mesh)
        return [event for events in responses.results.values() for event in events]


class RemoteEvents:
    """Adds the events of other nodes to the console's event log.

    A `FleetPoll` calls `ask` periodically, and passes the result to `fold` or the error to `failed`.
    """

    def __init__(self, log: RecentEvents) -> None:
        self._log = log
        self._client: Client | None = None
        self._cursors = EventCursors()
        self.has_response = False
        """False until the first response."""

    async def ask(self, client: Client) -> list[Event]:
        """Fetches the events since the last call, or from the beginning if the connection has changed."""
        if client is not self._client:
            self._client = client
            self.has_response = False
        return await self._cursors.read(client)

    def fold(self, events: list[Event], now: float) -> None:
        self.has_response = True
        self._log.extend(events)

    def failed(self, reason: str) -> None:
        """Ignores a failed poll, so that the events that were already loaded stay visible."""
