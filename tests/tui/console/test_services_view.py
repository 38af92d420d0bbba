"""Tests of Compose projects in the Services view, its loading state, and actions from a log."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from textual.events import MouseScrollUp

from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.listing import Listing, Query
from agent.views.events.logs import LogSource, item_text
from discovery.errors import Unreachable
from tests.tui.console.console_fixture import NORMAL, WIDE, Console
from tests.tui.console.fake_client import send_done
from tests.tui.console.sample_fleet import SampleClient, node_id, on_host
from tests.tui.console.snapshot import assert_snapshot, sample_console
from tui.client.shells.container_shell import exec_command

SHOP = f"{node_id('web-1')}/project:shop"


async def select(here: Console, row_id: str) -> None:
    await here.shows("3/3 running")
    here.app.navigator.current.reach(row_id)


@pytest.mark.parametrize("size", [WIDE, NORMAL])
def test_snapshot_of_a_project_and_its_merged_logs(size: tuple[int, int]) -> None:
    async def main() -> None:
        async with sample_console(size, locator="services") as here:
            await select(here, SHOP)
            await assert_snapshot(here, "services-{}x{}".format(*size))
            await here.press("enter")
            await assert_snapshot(here, "logs-{}x{}".format(*size))

    asyncio.run(main())


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.slow_variants
def test_view_has_no_count_or_age_until_units_and_containers_arrive(fails: bool) -> None:
    may_respond = asyncio.Event()

    class SlowClient(SampleClient):
        async def fetch(self, spec: ListSpec[Any], query: Query | None = None) -> Listing:
            if spec.name == "services":
                await may_respond.wait()
                if fails:
                    raise Unreachable("timed out")
            return await super().fetch(spec, query)

    async def main() -> None:
        async with sample_console(client=SlowClient(), locator="services") as here:
            await here.shows("mailer", "loading…")
            assert not any(map(str.isdigit, here.line("loading…")))
            may_respond.set()
            await here.shows(*(("incomplete", "timed out") if fails else ("nginx.service", "0s old")))

    asyncio.run(main())


def test_project_stops_each_container_before_its_dependency() -> None:
    client = SampleClient()
    for row in client.lists["services"]:
        row["start_order"] = {"shop-db-1": 0, "shop-app-1": 1, "shop-cache-1": 2}.get(row["name"])
    steps = []

    async def send(client: Any, verb: str, target: str, args: dict[str, Any], on_stage: Any) -> Any:
        steps.append(args["name"].removeprefix("container:"))
        await asyncio.sleep(0.01)
        steps.append("done")
        return await send_done(client, verb, target, args, on_stage)

    async def main() -> None:
        async with sample_console(client=client, locator="services", send=send) as here:
            await select(here, SHOP)
            await here.press("x")
            await here.shows("Stop 3 services")
            await here.press("3", "enter")
            await here.until(lambda: len(client.ops) == 3, "all operations")
        assert steps == ["shop-cache-1", "done", "shop-app-1", "done", "shop-db-1", "done"]

    asyncio.run(main())


@pytest.mark.parametrize(
    ("key", "failing", "results"),
    [
        ("r", "db", {"db": "failed", "cache": "done", "app": "refused"}),
        ("x", "app", {"app": "failed", "cache": "done", "db": "done"}),
    ],
)
@pytest.mark.slow_variants
def test_failure_skips_later_containers_except_in_a_stop(
    key: str, failing: str, results: dict[str, str]
) -> None:
    client = SampleClient()
    for row in client.lists["services"]:
        row["start_order"] = {"shop-db-1": 0, "shop-cache-1": 0, "shop-app-1": 1}.get(row["name"])

    async def send(client: Any, verb: str, target: str, args: dict[str, Any], on_stage: Any) -> Any:
        if args["name"] == f"container:shop-{failing}-1":
            return {"result": "refused", "code": "failed", "reason": "exit status 1"}
        return await send_done(client, verb, target, args, on_stage)

    async def main() -> None:
        async with sample_console(client=client, locator="services", send=send) as here:
            await select(here, SHOP)
            await here.press(key)
            await here.shows(" 3 services")
            await here.press("3", "enter")
            ops = here.app.ctx.sent_ops
            await here.until(lambda: ops.entries and not ops.open_count(), "all operations")
            assert {entry.name.split("-")[-2]: entry.result for entry in ops.entries} == results

    asyncio.run(main())


def test_filter_selects_the_matching_container_and_not_its_project() -> None:
    async def main() -> None:
        async with sample_console(locator="services") as here:
            await select(here, SHOP)
            await here.press("/", "=shop-db", "enter", "x")
            await here.shows("Stop 1 service", "container:shop-db-1", "`restart:")

    asyncio.run(main())


def test_cached_service_of_a_dead_host_has_only_a_last_state() -> None:
    client = SampleClient()
    client.lists["services"].append(on_host("web-3", kind="container", name="blog", state="running"))

    async def main() -> None:
        async with sample_console(client=client, locator="services blog") as here:
            await here.shows("was running")
            assert here.app.navigator.current.daemon_targets() == []

    asyncio.run(main())


def test_paused_container_does_not_count_as_running() -> None:
    client = SampleClient()
    database = next(row for row in client.lists["services"] if row["name"] == "shop-db-1")
    database |= {"health": "degraded", "reason": "paused on its host"}

    async def main() -> None:
        async with sample_console(client=client, locator="services") as here:
            await here.shows("2/3 running", "  paused  ")

    asyncio.run(main())


def test_wheel_stops_following_a_log() -> None:
    async def main() -> None:
        async with sample_console((80, 18), locator="services project:shop") as here:
            await select(here, SHOP)
            await here.press("enter")
            view = here.app.navigator.current
            await here.until(lambda: len(view.table.order) >= 18 and view.grid.scroll_y > 0, "all lines")
            view.grid.post_message(MouseScrollUp(view.grid, 5, 2, 0, 0, 0, False, False, False))
            await here.shows("f follows")

    asyncio.run(main())


def test_steps_of_a_progress_bar_are_separated_by_spaces() -> None:
    assert (
        item_text(LogSource("1", "web-1", daemon="pull"), {"at_ms": 0, "line": "10%\r100%\r"}) == "10% 100%"
    )


def test_marks_and_exports_of_a_filter_leave_out_the_rest_of_the_project() -> None:
    async def main() -> None:
        async with sample_console(locator="services image:redis") as here:
            await here.shows("3/3 running", "└ shop-cache-1")
            await here.press("*")
            await here.shows("1 marked")
            view = here.app.navigator.current
            assert [row.name for row in view.daemon_targets()] == ["shop-cache-1"]
            export = view.shown_rows()
            assert export is not None and len(export.rows) == 1

    asyncio.run(main())


@pytest.mark.parametrize(
    ("service", "argv"),
    [("container:shop-db-1", [exec_command("shop-db-1")]), ("project:shop", [])],
    ids=["container", "project"],
)
@pytest.mark.slow_variants
def test_shell_opens_in_a_container_and_otherwise_on_the_host(service: str, argv: list[str]) -> None:
    requests = []

    async def shell_command(client: Any, row: Any, argv: Sequence[str]) -> list[str]:
        requests.append((row.name, list(argv)))
        raise Unreachable("no ssh in this test")

    async def main() -> None:
        async with sample_console(locator="services", shell_command=shell_command) as here:
            await select(here, f"{node_id('web-1')}/{service}")
            await here.press("!")
            await here.until(lambda: requests, "the shell")
        assert requests == [("web-1", argv)]

    asyncio.run(main())


def test_log_has_a_menu_and_restarts_its_service() -> None:
    async def main() -> None:
        async with sample_console(locator="logs from:web-1/nginx") as here:
            await here.shows("✕ failed")
            await here.press(".")
            await here.shows("journal")
            await here.press("escape", "r")
            await here.shows("Restart 1 service", "it had failed")
            await here.press("enter")
            await here.until(lambda: here.client.ops, "the operation")
            assert here.client.ops == [("restart", node_id("web-1"), {"name": "unit:nginx.service"})]

    asyncio.run(main())


def test_log_of_a_project_name_merges_its_containers() -> None:
    async def main() -> None:
        async with sample_console(locator="logs from:web-1/shop") as here:
            await here.shows("web-1/shop-app-1", "web-1/shop-db-1", "Logs shop on web-1")

    asyncio.run(main())


def test_log_of_a_host_leads_to_its_journal() -> None:
    async def main() -> None:
        async with sample_console(locator="logs from:web-1") as here:
            await here.shows("l opens the journal")
            await here.press("l")
            await here.shows("Logs journal on web-1")

    asyncio.run(main())


def test_enter_describes_a_service_and_its_menu_disables_it() -> None:
    client = SampleClient()
    client.lists["descriptions"] = lambda query: [
        on_host("web-1", name=query.name, kind="unit", addresses=["0.0.0.0:80/tcp"], commands=None)
    ]

    async def main() -> None:
        async with sample_console(NORMAL, client, locator="services node=web-1 name:nginx") as here:
            await here.shows("nginx.service")
            await here.press("enter")
            await here.shows("web-1/unit:nginx.service", "0.0.0.0:80/tcp", "needs the role operate")
            await here.press("escape", ":disable")
            await here.shows("Disable 1 service", "no longer starts at boot")
            await here.press("enter")
            await here.until(lambda: client.ops, "the operation")
            assert client.ops == [("disable", node_id("web-1"), {"name": "unit:nginx.service"})]

    asyncio.run(main())


@pytest.mark.parametrize("keys", [[":processes"], [":web-1", "g", "right", "right", "right"]])
@pytest.mark.slow_variants
def test_x_stops_the_process_that_was_shown_and_not_its_service_or_a_successor(keys: list[str]) -> None:
    client = SampleClient()
    process = on_host("web-1", pid=1749, start_ticks=7, boot="0a", command="miner", service="cron.service")
    client.lists["processes"] = [process]

    async def main() -> None:
        async with sample_console(WIDE, client) as here:
            await here.press(keys[0])
            await here.shows("miner")
            await here.press(*keys[1:], "x")
            await here.shows("Stop 1 process with SIGTERM", "web-1/pid:1749")
            client.lists["processes"] = [process | {"start_ticks": 9}]
            await asyncio.sleep(10)
            await here.press("X")
            await here.shows("Stop 1 process with SIGKILL")
            await here.press("enter")
            await here.until(lambda: client.ops, "the operation")
            args = {"pid": 1749, "signal": "KILL", "start_ticks": 7, "boot": "0a"}
            assert client.ops == [("stop_process", node_id("web-1"), args)]

    asyncio.run(main())
