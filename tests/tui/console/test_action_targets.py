"""Tests that an action applies to the target that the screen shows as selected."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.errors import Unreachable
from tests.tui.console.console_fixture import console
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.fake_nodes import delta, first_frame, row
from tests.tui.console.sample_fleet import SampleClient, node_id, on_host
from tests.tui.console.snapshot import sample_console
from tui.client.shells.container_shell import exec_command
from tui.console.controllers.custom_commands import CustomCommands

ECHO = {"key": "ctrl+g", "title": "echo", "views": ["map", "daemons"], "program": ["echo", "{name}"]}


@pytest.fixture
def echoed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Records the argument of each run of ECHO, instead of running it."""
    names: list[str] = []

    async def record(self: CustomCommands, command: object, argvs: list[list[str]]) -> None:
        names.extend(argv[1] for argv in argvs)

    monkeypatch.setattr(CustomCommands, "_run_all", record)
    return names


def test_custom_command_gets_the_selected_card_of_the_map(echoed: list[str]) -> None:
    async def main() -> None:
        async with console(first_frame([row("a", 1), row("b", 2)]), commands=[ECHO]) as here:
            await here.press("2", "end", "ctrl+g")
            await here.until(lambda: echoed)
            assert echoed == ["b"]

    asyncio.run(main())


def test_custom_command_gets_each_container_of_a_project(echoed: list[str]) -> None:
    async def main() -> None:
        async with sample_console(locator="services project:shop", commands=[ECHO]) as here:
            await here.shows("3/3 running")
            await here.press("g", "ctrl+g")
            await here.until(lambda: echoed)
            assert sorted(echoed) == ["shop-app-1", "shop-cache-1", "shop-db-1"]

    asyncio.run(main())


def test_menu_keeps_its_host_when_another_one_moves_to_the_top() -> None:
    async def main() -> None:
        first = row("a", 1)
        async with console(first_frame([first, row("b", 2)])) as here:
            await here.press(".")
            here.client.put(delta([row("b", 2, state="degraded")]))
            await here.until(lambda: here.app.navigator.current.table.order[0] != first["id"])
            await here.press("d", "enter")
            await here.until(lambda: here.client.ops)
            assert [op[:2] for op in here.client.ops] == [("drain", first["id"])]

    asyncio.run(main())


def test_menu_does_nothing_once_its_host_has_gone() -> None:
    async def main() -> None:
        first = row("a", 1)
        async with console(first_frame([first, row("b", 2)])) as here:
            await here.press(".")
            here.client.put(delta(gone=[first["id"]]))
            await here.until(lambda: here.app.navigator.current.name_text() == "b")
            await here.press("d")
            assert here.app.overlays.current is None

    asyncio.run(main())


def test_shell_in_merged_logs_enters_a_container_only_on_its_own_host() -> None:
    requests = []

    async def shell_command(client: Any, row: Any, argv: Sequence[str]) -> list[str]:
        requests.append((row.name, list(argv)))
        raise Unreachable("no ssh in this test")

    async def main() -> None:
        locator = "logs from:web-2 from:web-1/container:shop-db-1"
        async with sample_console(locator=locator, shell_command=shell_command) as here:
            view = here.app.navigator.current
            await here.until(lambda: [service.state for service in view.daemon_targets()] == ["running"])
            await here.until(lambda: len({line.source.node for line in view.table.items.values()}) == 2)
            for host, argv in (("web-2", []), ("web-1", [exec_command("shop-db-1")])):
                view.reach(next(line.id for line in view.table.items.values() if line.source.node == host))
                await here.press("!")
                await here.until(lambda: requests, "the shell")
                assert requests.pop() == (host, argv)

    asyncio.run(main())


@pytest.mark.slow
def test_failure_of_a_daemon_does_not_select_a_container_of_the_same_name() -> None:
    async def main() -> None:
        client = SampleClient()
        client.lists["services"].append(on_host("web-1", name="mailer", kind="container", state="running"))
        async with sample_console(client=client) as here:
            here.app.navigator.open_node(node_id("web-1"))
            await here.shows("shop-db-1", "queue")
            view = here.app.navigator.current
            view.grid.focus_panel("failures")
            assert [service.op_name for service in view.daemon_targets()] == ["mailer"]

    asyncio.run(main())


@pytest.mark.parametrize(
    ("options", "arguments"), [({}, ["10.0.0.44:7946"]), ({"read_only": True}, []), ({"visiting": True}, [])]
)
@in_event_loop
async def test_custom_command_runs_only_in_a_local_console_that_is_not_read_only(echoed, options, arguments):
    ctx = FakeContext(commands=[ECHO | {"program": ["echo", "{ip}:{port}"]}], **options)
    view = SimpleNamespace(row=lambda: ctx.host("nas"))
    [run] = CustomCommands(ctx, SimpleNamespace(current=view), None).handlers.values()
    await tick(run)
    assert echoed == arguments


@in_event_loop
async def test_failure_targets_only_a_daemon_of_a_live_host():
    async with console(locator="failures") as here:
        view = here.app.navigator.current
        await here.until(lambda: view.table.order)
        for names in ([], [], ["crasher"], ["crasher"], []):
            assert [service.name for service in view.daemon_targets()] == names
            await here.press("down")
        await here.press(":", "=op_kill", "enter")
        assert "does nothing in this view" in here.app.status.message[0]


@in_event_loop
async def test_map_targets_its_marks_without_missing_hosts_and_ignores_outdated_clicks():
    hosts = [row("a", 1), row("b", 2), row("gone", 3, state="dead", away=True)]
    async with console(first_frame(hosts), locator="map") as here:
        view = here.app.navigator.current
        await here.press("*", "/", "=name=a", "enter")
        assert [host.name for host in view.targets()] == ["a", "b"]
        assert view.hidden_marks() == 2
        view.on_control_clicked(SimpleNamespace(node_id=hosts[0]["id"], action_id="op_kill"))
        assert here.app.overlays.current is None
        await here.press("escape", "escape")
        assert [host.name for host in view.targets()] == ["a"]
        view.on_control_clicked(SimpleNamespace(node_id=hosts[1]["id"], action_id="op_kill"))
        assert here.app.overlays.current is None
        view.on_control_clicked(SimpleNamespace(node_id=hosts[0]["id"], action_id="op_kill"))
        assert here.app.overlays.current.title == "Kill 1 host"


@in_event_loop
async def test_page_of_another_host_starts_without_the_previous_selection():
    async with console(clients=[SampleClient()]) as here:
        navigator = here.app.navigator
        navigator.open_node(node_id("web-1"))
        await here.shows("Problems 3")
        page = navigator.current
        await here.press("down", "down")
        assert (page.scope(), page.log_names()) == ("service", ["web-1/unit:nginx.service"])
        await here.press("down")
        assert [check.name for check in page.check_targets()] == ["shop"]
        await here.press("i", "escape")
        assert (navigator.current, page.grid.display) == (page, True)
        await here.press("i")
        navigator.open_node(node_id("nas"))
        assert (page.selection_ids(), page.grid.display) == ({node_id("nas")}, True)
        await here.press("escape")
        assert page.row().name == "web-1"
