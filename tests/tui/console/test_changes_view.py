"""The view Changes in the console."""

import asyncio
from typing import Any

import pytest

from agent.protocol.lists.changes import CHANGES
from agent.views.lists.changes import ChangeRow
from tests.tui.console.console_fixture import NORMAL, WIDE, console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_nodes import first_frame

ROWS = [
    {"at_ms": 1_767_089_000_000, "node": "web-1", "kind": "package", "subject": "libssl3",
     "text": "libssl3 3.0.15 → 3.0.17"},
    {"at_ms": 1_767_089_060_000, "node": "web-2", "kind": "command", "subject": "restart web", "text": "restart web",
     "by": "ops1"},
    {"at_ms": None, "node": "web-3", "kind": 7, "text": "\x1b[2J"},
]  # fmt: skip


class ChangedClient(FakeClient):
    """A fake agent whose hosts changed."""

    def __init__(self, *frames: dict[str, Any]) -> None:
        super().__init__(*frames)
        self.lists["changes"] = [{"mesh": "alpha", **row} for row in ROWS]


@pytest.mark.parametrize("size", [NORMAL, WIDE])
@pytest.mark.slow_variants
def test_changes_are_listed_newest_first(size: tuple[int, int]) -> None:
    async def main() -> None:
        async with console(size=size, clients=[ChangedClient(first_frame())]) as here:
            await here.press(":view_changes")
            await here.shows("Changes 3", "libssl3 3.0.15 → 3.0.17", "restart web")
            text = here.text
            assert text.index("restart web") < text.index("libssl3")
            await here.press("/", *"package", "enter")
            await here.shows("Changes 1 of 3")

    asyncio.run(main())


def test_paragraph_names_the_operator() -> None:
    printed = ChangeRow(CHANGES, ROWS[1], 0.0).paragraph(0.0)
    assert printed.startswith("restart web; on web-2; by ops1; ")


def test_run_of_a_package_manager_is_one_row_that_opens_to_its_packages() -> None:
    client = ChangedClient(first_frame())
    late = 1_767_089_900_000
    client.lists["changes"] += [
        {
            "mesh": "alpha",
            "at_ms": late + at,
            "node": "web-1",
            "kind": "package",
            "subject": name,
            "text": f"{name} 1 → 2",
        }
        for at, name in enumerate(("curl", "libcurl4", "nginx"))
    ]

    async def main() -> None:
        async with console(clients=[client]) as here:
            await here.press(":view_changes")
            await here.shows("Changes 4", "3 packages: curl, libcurl4, nginx", "libssl3 3.0.15")
            await here.press("enter")
            await here.shows("kind:package", "libcurl4 1 → 2", "nginx 1 → 2")
            await here.press("escape")
            await here.shows("Changes 4", "3 packages")

    asyncio.run(main())
