"""File systems in the console, and the way down through their folders."""

import asyncio
from typing import Any

from agent.protocol.lists.listing import Query
from discovery.errors import Unreachable
from tests.tui.console.console_fixture import NORMAL, console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_context import in_event_loop
from tests.tui.console.fake_nodes import first_frame
from tui.client.shells.container_shell import folder_command

FOLDERS = {
    "/srv": [("/srv/My Logs", "folder"), ("/srv/small", "file")],
    "/srv/My Logs": [("/srv/My Logs/a.log", "deleted")],
}


class HostWithDisks(FakeClient):
    def __init__(self) -> None:
        super().__init__(frame := first_frame())
        node = next(row for row in frame["rows"] if row["state"] == "alive")
        self.where = {"node": node["name"], "node_id": node["id"], "mesh": node["mesh"]}
        self.walked: list[str | None] = []
        self.lists["du"] = self._entries
        self.lists["disks"] = [
            {**self.where, "mount": "/", "state": "ok", "used": 0.2},
            {
                **self.where,
                "mount": "/srv",
                "state": "full",
                "used": 0.97,
                "reason": "97% used, 3.0G of 100.0G free",
            },
        ]

    def _entries(self, query: Query) -> list[dict[str, Any]]:
        self.walked.append(query.path)
        return [
            {
                **self.where,
                "path": path,
                "kind": kind,
                "size_bytes": 9000 - at,
                "folder": query.path,
                "held_by": "app",
            }
            for at, (path, kind) in enumerate(FOLDERS[str(query.path)])
        ]


def test_enter_goes_down_folder_by_folder_and_going_back_walks_nothing_again() -> None:
    async def main() -> None:
        async with console(size=NORMAL, clients=[agent := HostWithDisks()]) as here:
            await here.press(":", *"disks", "enter")
            await here.shows("2 file systems", "1 full", "3.0G of 100.0G free")
            await here.press("enter")
            await here.shows("/srv/My Logs/", "/srv/small")
            await here.press("enter")
            await here.shows("deleted, but still open in app")
            await here.press("escape")
            await here.shows("/srv/small")
            assert agent.walked == ["/srv", "/srv/My Logs"]

    asyncio.run(main())


@in_event_loop
async def test_shell_opens_in_the_selected_file_system_or_folder() -> None:
    commands = []

    async def shell(_client: Any, _host: Any, argv: list[str]) -> list[str]:
        commands.extend(argv)
        raise Unreachable(f"attempt {len(commands)}")

    async with console(clients=[HostWithDisks()], locator="disks", shell_command=shell) as here:
        await here.shows("2 file systems")
        await here.press("!", "enter")
        await here.shows("attempt 1", "/srv/small")
        await here.press("!")
        await here.shows("attempt 2")
        await here.press("down", "!")
        await here.shows("attempt 3")
    assert commands == [folder_command(folder) for folder in ("/srv", "/srv/My Logs", "/srv")]
