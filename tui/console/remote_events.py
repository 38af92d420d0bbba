"""Events that only other nodes know, collected by the attached agent: their daemons, ops, refused logins."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agent.core.formatting import number
from discovery.errors import Refused

if TYPE_CHECKING:
    from agent.views.events import RecentEvents
    from tui.client.client import Client

Event = dict[str, Any]


async def others_events(client: Client, after: int | None) -> tuple[list[Event], int | None]:
    """Returns the events that the agent received from other nodes since number `after`, and the number to continue
    from. Refused `unknown_method` by an agent that doesn't collect them."""
    answer = await client.ask("others_events", {"after": after})
    given, following = answer.get("events"), number(answer.get("next"))
    events = [event for event in given if isinstance(event, dict)] if isinstance(given, list) else []
    return events, None if following is None else int(following)


async def known_others(client: Client, after: int | None) -> tuple[list[Event], int | None]:
    """Returns the same, or nothing from an agent that doesn't collect them."""
    try:
        return await others_events(client, after)
    except Refused as why:
        if why.code != "unknown_method":
            raise
        return [], None


class RemoteEvents:
    """Adds them to the console's event log: the model of a `FleetPoll`."""

    def __init__(self, log: RecentEvents) -> None:
        self._log = log
        self._client: Client | None = None
        self._after: int | None = None
        self.known = False
        """True if the attached agent collects them."""

    async def ask(self, client: Client) -> list[Event]:
        """Asks for new events. Starts over with another agent."""
        if client is not self._client:
            self._client, self._after, self.known = client, None, False
        events, self._after = await others_events(client, self._after)
        return events

    def fold(self, events: list[Event], now: float) -> None:
        self.known = True
        self._log.extend(events)

    def failed(self, why: str) -> None:
        """Keeps what is there."""
