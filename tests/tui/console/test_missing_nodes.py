"""Tests of missing nodes in the console: since when and why they are away, until they return or are forgotten."""

import asyncio

from tests.tui.console.console_fixture import console
from tests.tui.console.fake_nodes import WALL_MS, delta, first_frame, fleet, row

LEFT = row(
    "alpha.compute.0ff0ff",
    0x0FF0FF,
    state="leaving",
    away=True,
    since_ms=3 * 86_400_000,
    cpu=None,
    host="shelf-3",
    evidence={"kind": "left", "by": [], "text": "left"},
)


def test_node_that_is_away_is_shown_and_counted_and_takes_no_op() -> None:
    async def main() -> None:
        async with console(first_frame(rows=[*fleet(), LEFT]), size=(160, 45)) as here:
            await here.shows("← 1")
            assert "Hosts 13 " in here.text, "header and title count its row"
            await here.press("/", "=shelf-3", "enter")
            await here.until(lambda: "left" in here.row("0ff0ff") and "3d" in here.row("0ff0ff"))
            await here.press("X")
            await here.shows("0ff0ff is away; `qd forget")
            assert here.client.ops == []
            here.client.put(delta(gone=[LEFT["id"]]))
            await here.hides("← 1")
            await here.until(lambda: not here.line("0ff0ff") or "qd forget" in here.line("0ff0ff"))

    asyncio.run(main())


def test_missing_node_that_returns_is_listed_as_present() -> None:
    async def main() -> None:
        async with console(first_frame(rows=[*fleet(), LEFT]), size=(160, 45)) as here:
            await here.shows("← 1")
            here.client.put(delta(rows=[{**LEFT, "state": "alive", "away": False}]))
            await here.hides("← 1")
            assert LEFT["id"] in here.app.ctx.fleet.rows

    asyncio.run(main())


def test_missing_node_is_no_longer_listed_as_present() -> None:
    async def main() -> None:
        here_before = {**LEFT, "state": "alive", "away": False, "evidence": None}
        async with console(first_frame(rows=[*fleet(), here_before]), size=(160, 45)) as here:
            await here.until(lambda: LEFT["id"] in here.app.ctx.fleet.rows)
            here.client.put(delta(rows=[LEFT]))
            await here.shows("← 1")
            assert LEFT["id"] not in here.app.ctx.fleet.rows

    asyncio.run(main())


def test_marked_node_that_a_filter_hides_may_go() -> None:
    async def main() -> None:
        one = row("alpha.compute.0ff0ff", 0x0FF0FF)
        async with console(first_frame(rows=[*fleet(), one])) as here:
            await here.shows("gateway.4f1a77")
            await here.press("*", "/", "=gateway", "enter")
            await here.shows("marked")
            here.client.put(delta(gone=[one["id"]]))
            await here.until(lambda: one["id"] not in here.app.navigator.current.table.marks)
            await here.press("X")
            await here.shows("Kill")
            assert "0ff0ff" not in here.text

    asyncio.run(main())


def test_log_of_a_node_that_is_away_names_the_node_that_kept_it() -> None:
    async def main() -> None:
        async with console(first_frame(rows=[*fleet(), LEFT]), size=(160, 45)) as here:
            await here.shows("← 1")
            copied = here.client.logs.setdefault(f"{LEFT['id']}/web", asyncio.Queue())
            await copied.put({"at_ms": WALL_MS, "line": "disk sda1 is failing", "kept_by": "beta-7"})
            await here.press(":", f"=logs from:{LEFT['name']}/web", "enter")
            await here.shows("disk sda1 is failing", "0ff0ff is away; beta-7 kept these lines until")

    asyncio.run(main())
