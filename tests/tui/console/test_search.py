"""Tests of navigation: commands known from other consoles, named bookmarks, columns and clicks."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.tui.console.console_fixture import WIDE, Console, console
from tests.tui.console.fake_context import FakeContext
from tests.tui.console.sample_fleet import node_id
from tui.console.controllers.bookmarks import Bookmarks
from tui.console.controllers.command_line import CommandLine, LocatorError


@pytest.mark.parametrize(
    ("typed", "there"),
    [
        ("nodes", "Hosts 12 ─"),
        ("nodes state:dead", "Hosts 1 of 12  state:dead"),
        ("pods", "Services 11"),
        ("ns", " meshes"),
        ("ev", " of 12  v all"),
        ("help", "Help"),
        ("logs alpha.compute.9e02f1", "Logs events of alpha.compute.9e02f1"),
    ],
)
@pytest.mark.slow_variants
def test_command_names_of_other_consoles_open_the_matching_view(typed: str, there: str) -> None:
    async def main() -> None:
        async with console() as here:
            await here.press(":view_logs", ":", f"={typed}", "enter")
            await here.shows(there)

    asyncio.run(main())


def test_console_opens_on_a_view_by_any_of_its_names() -> None:
    async def main() -> None:
        async with console(locator="pods name:web") as here:
            await here.shows("Services 2 of 11  name:web")

    asyncio.run(main())


def test_q_typed_as_a_command_leaves() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press(":", "=q!", "enter")
            await here.until(lambda: here.app.return_code == 0, "the end")

    asyncio.run(main())


def test_error_is_marked_at_its_place_after_another_word() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press(":", "=nodes stat:dead", "enter")
            await here.shows('no column "stat"; did you mean state?')
            assert here.line("^ no column").index("^") == here.line(":nodes").index("stat:")

    asyncio.run(main())


@pytest.mark.slow
def test_bookmark_with_a_name_is_a_command_that_lasts(tmp_path: Path) -> None:
    async def main() -> None:
        file = tmp_path / "bookmarks"
        async with console(bookmarks=file) as here:
            await here.press("/", "=state:dead", "enter", "B", "=fleet", "enter")
            await here.shows("not a valid name")
            await here.press("ctrl+u", "=gone", "enter")
            await here.shows("bookmarked: gone = fleet state:dead")
        async with console(bookmarks=file) as here:
            await here.press("4", ":", "=gone", "enter")
            await here.shows("Hosts 1 of 12  state:dead")
        assert file.read_text() == "gone = fleet state:dead\n"

    asyncio.run(main())


def test_columns_are_chosen_ordered_and_remembered(tmp_path: Path) -> None:
    async def main() -> None:
        marks = tmp_path / "bookmarks"
        async with console(bookmarks=marks) as here:
            await here.press("V")
            await here.shows("Columns of fleet", "[x] name")
            await here.press("down", "left", "down", "down", "space", "enter")
            await here.shows("columns of fleet saved as the default")
            head = here.line("HOST")
            assert head.index("STATE") < head.index("HOST") and "MEM" in head and "CPU" not in head
        async with console(bookmarks=marks) as here:
            assert here.line("HOST").split()[1:4] == ["STATE", "HOST", "MEMORY"]
            await here.press("V", "0", "enter")
            await here.until(lambda: here.line("HOST").split()[1:3] == ["HOST", "STATE"], "the usual columns")
        assert (tmp_path / "columns").read_text() == ""

    asyncio.run(main())


def test_column_that_is_only_asked_for_can_be_shown(tmp_path: Path) -> None:
    async def main() -> None:
        (tmp_path / "columns").write_text("fleet name incarnation id since nonsense\n")
        async with console(bookmarks=tmp_path / "bookmarks") as here:
            assert here.line("HOST").split()[1:5] == ["HOST", "INCARNATION", "ID", "SINCE"]
            assert here.line("● alpha.gateway").split()[2:6] == [
                "alpha.gateway.4f1a77",
                "3",
                "00000000004f1a77",
                "2d",
            ]

    asyncio.run(main())


async def click(here: Console, text: str) -> None:
    """Clicks on the first place on the screen with this text."""
    await here.pilot.pause()
    y, line = next((y, line) for y, line in enumerate(here.text.splitlines()) if text in line)
    await here.pilot.click(offset=(line.index(text), y))


def test_column_head_that_is_clicked_orders_and_again_turns_the_order() -> None:
    async def main() -> None:
        async with console(size=WIDE) as here:
            await click(here, "MEM")
            await here.shows("by mem down")
            await click(here, "MEM")
            await here.shows("by mem ")
            await here.hides("by mem down")
            await click(here, "STATE")
            await here.shows("by state")
            await here.hides("by state down")

    asyncio.run(main())


def test_key_in_the_footer_that_is_clicked_is_pressed() -> None:
    async def main() -> None:
        async with console() as here:
            await click(here, "? help")
            await here.shows("Help")
            await here.press("escape", "down")
            await here.shows(". actions")
            await click(here, ". actions")
            await here.shows("Drain the host")

    asyncio.run(main())


def test_sort_goes_through_the_columns_on_the_screen() -> None:
    async def main() -> None:
        async with console() as here:
            seen = []
            for _ in range(4):
                await here.press("s")
                seen.append(here.app.navigator.current.locator.sort[0][0])
            assert seen == ["name", "state", "cpu", "mem"]

    asyncio.run(main())


def test_mesh_that_the_console_was_started_with_stays_until_it_is_cleared() -> None:
    async def main() -> None:
        async with console(locator="fleet state:alive @beta", size=WIDE) as here:
            await here.shows(" @beta  state:alive")
            await here.press("escape")
            await here.shows("Hosts 4 of 12  @beta")
            await here.press("4")
            await here.shows("Services 1  @beta")
            await here.press("1", ":", "=fleet @alpha", "enter")
            await here.shows(" @alpha")
            await here.press("escape")
            await here.shows(" @beta")
            await here.press("escape")
            await here.shows("Hosts 12 ─")
            await here.press("4")
            await here.shows("Services 11")

    asyncio.run(main())


def test_console_with_mesh_option_shows_that_mesh_first_and_all_on_demand() -> None:
    async def main() -> None:
        async with console(mesh="beta", size=WIDE) as here:
            await here.shows("Hosts 4 of 12  @beta")
            await here.press(":", "=widen", "enter")
            await here.shows("Hosts 12 ─")

    asyncio.run(main())


def test_bookmarks_that_are_added_replaced_or_removed_are_saved(tmp_path):
    path = tmp_path / "bookmarks"
    Bookmarks(path).toggle("fleet web")
    Bookmarks(path).toggle_named("mine", "disks")
    Bookmarks(path).toggle_named("mine", "alerts")
    assert path.read_text() == "fleet web\nmine = alerts\n"
    Bookmarks(path).toggle_named("mine", "alerts")
    Bookmarks(path).toggle("fleet web")
    assert path.read_text() == ""
    assert "for this session only" in Bookmarks(path / "unwritable").toggle("disks")


def test_command_line_expands_bookmarks_but_prefers_a_host_of_that_name():
    ctx = FakeContext()
    navigator = Mock(view_name="fleet")
    line = CommandLine(ctx, navigator)
    submit = line.command_prompt().done
    for name in ("mine", "nas"):
        line.bookmarks.toggle_named(name, "disks @edge")
        submit(name)
    [(view, locator)] = [call.args for call in navigator.open.call_args_list]
    assert (view, locator.mesh) == ("disks", "edge")
    navigator.open_node.assert_called_once_with(node_id("nas"))
    with pytest.raises(LocatorError, match="type it without a name"):
        submit("kill nas")
    assert ctx.messages == []
    submit("maintenance exit")
    assert ctx.messages[-1].action_id == "op_maintenance_exit"
