"""Hardware in the console, and the services at a point of a node's plots."""

import asyncio
from typing import Any

import pytest

from agent.protocol.lists.listing import Query
from tests.tui.console.console_fixture import console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_nodes import first_frame


class HostWithPast(FakeClient):
    def __init__(self) -> None:
        super().__init__(frame := first_frame())
        node = next(row for row in frame["rows"] if row["state"] == "alive")
        self.where = {"node": node["name"], "node_id": node["id"], "mesh": node["mesh"]}
        self.times: list[int] = []
        self.lists["usage"] = self._usage
        self.lists["hardware"] = [
            {**self.where, "kind": "sensor", "name": "cpu", "state": "ok", "temperature": 51.0},
            {**self.where, "kind": "raid", "name": "md0", "state": "failing", "reason": "degraded: 1 of 2"},
        ]

    def _usage(self, query: Query) -> list[dict[str, Any]]:
        self.times.append(query.at_ms or 0)
        return [
            {
                **self.where,
                "pid": None,
                "service": f"backup-{len(self.times)}",
                "cpu": 0.8,
                "at_ms": query.at_ms,
            }
        ]


@pytest.mark.slow
def test_enter_opens_the_page_with_the_hardware_and_left_goes_back_minute_by_minute() -> None:
    async def main() -> None:
        async with console(size=(160, 70), clients=[agent := HostWithPast()]) as here:
            await here.press(":", *"hardware", "enter")
            await here.shows("2 devices", "1 failing", "degraded: 1 of 2", "51 °C")
            await here.press("enter")
            await here.shows("degraded: 1 of 2", "Disks ─")
            for count in (1, 2):
                await here.press("left")
                await here.shows("Top services at", f"backup-{count}")
            assert agent.times[0] - agent.times[1] == 60_000

    asyncio.run(main())
