"""Tests of the Map in the console: controls, large meshes, changes of the fleet, and snapshots."""

import asyncio
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from discovery.errors import Unreachable
from tests.tui.console.console_fixture import NORMAL, WIDE, Console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.fake_meshes import remote_row, wide_frame
from tests.tui.console.fake_nodes import delta, first_frame, row
from tests.tui.console.sample_fleet import SampleClient, node_id
from tests.tui.console.snapshot import assert_snapshot, sample_console
from tui.console.polls.map_poll import MapPoll

CONTROLS = "drain update resume X kill"


async def click(here: Console, text: str) -> None:
    await here.shows(text)
    line = here.line(text)
    await here.pilot.click(offset=(line.index(text), here.text.splitlines().index(line)))


@pytest.mark.slow
@pytest.mark.parametrize(("size", "hosts"), [(WIDE, 9), (NORMAL, 9), (NORMAL, 60)])
def test_click_on_a_control_asks_and_then_acts_on_that_node(size: tuple[int, int], hosts: int) -> None:
    async def main() -> None:
        async with sample_console(size, SampleClient(hosts)) as here:
            await here.press("2")
            await here.shows("lease: gateway", "t start")
            await click(here, "web-2")
            await here.shows(CONTROLS)
            await click(here, "resume X kill")
            await here.shows("Resume 1 host")
            assert here.client.ops == []
            await here.press("enter")
            await here.until(lambda: here.client.ops)
            assert [op[:2] for op in here.client.ops] == [("resume", node_id("web-2"))]

    asyncio.run(main())


@pytest.mark.slow
def test_controls_are_hidden_with_marks_and_in_read_only_mode() -> None:
    async def main() -> None:
        async with sample_console() as here:
            await here.press("2", "right")
            await here.shows(CONTROLS)
            await here.press("space")
            await here.shows("1 marked", "✓ web-1")
            await here.hides(CONTROLS)
            await here.press("escape")
            await here.shows(CONTROLS)
            await here.press("ctrl+r")
            await here.hides(CONTROLS)

    asyncio.run(main())


@pytest.mark.slow
def test_large_mesh_shows_problems_first_and_updates_cells_that_were_off_screen() -> None:
    rows = [row(f"node-{number:03}", number, cpu=0.1) for number in range(1, 401)]
    rows[200]["state"] = "dead"

    async def main() -> None:
        async with sample_console(NORMAL, FakeClient(first_frame(rows))) as here:
            await here.press("2")
            await here.shows("─ alpha 400 hosts", "✕ node-201", "● node-001")
            await here.press("G")
            await here.shows("● node-400")
            here.client.put(delta([rows[0] | {"cpu": 0.55}, rows[-1] | {"cpu": 0.66}]))
            await here.shows("66%")
            await here.press("g")
            await here.shows("55%")

    asyncio.run(main())


@pytest.mark.slow
def test_panels_follow_the_meshes_and_the_filter() -> None:
    async def main() -> None:
        async with sample_console() as here:
            await here.press("2")
            await here.shows("─ edge ")
            here.client.put(delta([remote_row("cloud.broker.00beef", 0xBEEF)]))
            await here.shows("─ cloud 1 host")
            await here.press("/", "=nosuch", "enter")
            await here.shows("No host matches the filter")
            await here.hides("─ edge ")
            await here.press("escape")
            await here.shows("─ edge ", "─ cloud ")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("name", "size", "make_client"),
    [
        ("map-160x45", WIDE, SampleClient),
        ("map-80x24", NORMAL, SampleClient),
        ("map-200-hosts", WIDE, lambda: SampleClient(200)),
        ("map-five-meshes", WIDE, lambda: FakeClient(wide_frame())),
    ],
)
def test_snapshot(name: str, size: tuple[int, int], make_client: Any) -> None:
    async def main() -> None:
        async with sample_console(size, make_client()) as here:
            await here.press("2", "right")
            await assert_snapshot(here, name)

    asyncio.run(main())


def test_impact_of_losing_a_silent_node_is_incomplete() -> None:
    async def main() -> None:
        client = SampleClient(1)
        client.silent = ["gateway"]
        async with sample_console(client=client, locator="map") as here:
            await here.shows("incomplete: gateway didn't respond")

    asyncio.run(main())


@in_event_loop
async def test_poll_starts_afresh_in_another_mesh():
    spec = b'[[daemon]]\nname = "db"\ncommand = ["db"]\nall = true\n'
    spec += b'[[daemon]]\nname = "web"\ncommand = ["web"]\nall = true\nafter = ["db"]\n'
    ctx = FakeContext()
    ctx.client.ask = AsyncMock(return_value={"content": spec})
    ctx.client.lists["chains"] = Unreachable("timed out")
    poll = MapPoll(ctx, Mock())
    await tick(partial(poll.beat, ctx.host("backup")))
    assert set(ctx.client.asked) == set(map(node_id, ("backup", "edge-1", "edge-2")))
    assert poll.error

    ctx.client.lists["chains"] = []
    poll.beat(ctx.host("nas"))
    assert (poll.loaded_mesh, poll.prerequisites) == (None, {})
    await poll.finished()
    assert (poll.loaded_mesh, poll.prerequisites, poll.error) == ("lab", {"web": ["db"]}, "")
    assert node_id("web-3") not in ctx.client.asked
