"""Tests that the console shows an incident file as it shows a fleet, at the time of the file."""

import asyncio

import msgspec

from tests.tui.client.incidents.test_incident_file import INCIDENT
from tests.tui.console.console_fixture import console
from tui.client.incidents.recorded_agent import connect


def test_console_goes_through_the_time_of_a_file() -> None:
    async def main() -> None:
        dead = INCIDENT.events[0]
        earlier = {**dead, "at_ms": dead["at_ms"] - 45, "to": "alive"}
        client = await connect(msgspec.structs.replace(INCIDENT, events=[earlier, dead]), "a.incident")
        async with console(
            clients=[client],
            size=(160, 45),
            locator="events",
            read_only=True,
            recorded="a.incident",
            lookout=True,
        ) as here:
            await here.shows(
                "FILE a.incident",
                "as of",
                "nginx 1.22 → 1.24",
                "db: ERROR",
                "ops1 restarted a service on web-1",
            )
            await here.press("[")
            await here.shows("from events stored by a.incident", "● web-1  alive")
            await here.press("1")
            await here.shows("✕ web-1")

    asyncio.run(main())
