"""Checks in the console: the table, the page of a check, and the section on a node's page."""

import asyncio
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import pytest

from agent.checks.history import HALF_HOUR_MS, History
from agent.protocol.lists.checks import NO_AGGREGATOR
from agent.protocol.lists.listing import Listing, Query
from agent.views.drawing.spans import line_text
from agent.views.lists.checks import CheckRow
from tests.tui.console.console_fixture import console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.fake_nodes import WALL_MS, first_frame
from tests.tui.console.snapshot import assert_snapshot, sample_console
from tui.console.screens.checks import CheckPoll
from tui.model.alerting.check_page import check_page
from tui.model.charts.uptime_bar import uptime_bar


class MeshWithChecks(FakeClient):
    def __init__(self) -> None:
        super().__init__(frame := first_frame())
        self.host = next(row for row in frame["rows"] if row["state"] == "alive" and row["kind"] != "console")
        self.lists["checks"] = self._checks

    def _checks(self, query: Query) -> list[dict[str, Any]]:
        history, now_ms = History(0, 0), int(WALL_MS)
        for at_ms, state in ((now_ms - HALF_HOUR_MS, "up"), (now_ms, "down")):
            history.record(state, "it began with a 503" * (state == "down"), at_ms, 0)
            history.spend(state, 60_000, 25.0, 3, at_ms)
        where = {"node": self.host["name"], "node_id": self.host["id"]}
        row = {"mesh": self.host["mesh"], "kind": "http", "since_ms": 60_000, "uptime": 0.5}
        shop = {
            **row,
            "name": "shop",
            "target": "https://shop.example/",
            "state": "down",
            "reason": "down from 1 of 1: 502\x1b[2J",
            "recent": history.recent(now_ms),
            "results": [{**where, "ok": False, "took_ms": 31.0, "age_ms": 0, "detail": "502 Bad Gateway"}],
            "hosts": [where],
            "history": msgspec.to_builtins(history.listed(now_ms)) if query.name else None,
        }
        blog = {**row, "name": "blog", "target": "https://blog.example/", "state": "up", "took_ms": 12.0}
        return [
            {**blog, "expiring": True, "cert_expires_at_ms": now_ms, "cert_left_ms": 3 * 86_400_000},
            shop,
        ]


@pytest.mark.slow
def test_table_has_reason_and_bar_and_enter_opens_the_past_of_a_check() -> None:
    async def main() -> None:
        async with console(size=(160, 60), clients=[agent := MeshWithChecks()]) as here:
            await here.press(":", *"checks", "enter")
            await here.shows(
                "Checks 2", "1 down", "down from 1 of 1: 502", "──▮▮■■", "12ms", "expires in 3 days"
            )
            await here.press("enter")
            await here.shows("what each host sees", "502 Bad Gateway", "the last 30 days", "down for 60 s")
            await here.press("pagedown")
            await here.shows("it began with a 503")
            await here.press("escape", ":", *f"fleet {agent.host['name']}", "enter", "enter")
            await here.shows("shop down", "last 12h")

    asyncio.run(main())


def test_snapshot_has_the_history_of_the_selected_check() -> None:
    async def main() -> None:
        async with sample_console() as here:
            await here.press("6")
            await assert_snapshot(here, "checks-160x45")

    asyncio.run(main())


def test_narrow_uptime_bar_keeps_every_outage_and_unknown_is_not_up() -> None:
    assert uptime_bar("--uuduup", 4) == [("─", "track"), ("▮", "ok"), ("■", "error"), ("◆", "warn")]


@pytest.mark.slow
def test_failure_rings_say_why_they_lack_the_outages_of_checks() -> None:
    async def main() -> None:
        agent = MeshWithChecks()
        agent.lists["checks"] = lambda query: [
            {**row, "reason": NO_AGGREGATOR} for row in agent._checks(query)
        ]
        async with console(size=(160, 45), clients=[agent], lookout=True) as here:
            await here.press(":", *f"fleet {agent.host['name']}", "enter")
            await here.shows("failed checks are omitted: no host")
            await here.press("enter")
            await here.shows("last 12h", "failed checks are omitted: no host")

    asyncio.run(main())


@in_event_loop
async def test_selected_check_recovers_from_an_error_and_its_page_has_the_history():
    ctx = FakeContext(MeshWithChecks())
    check = CheckPoll(ctx, Mock())
    with patch.object(ctx.client, "fetch", return_value=Listing()):
        check.select(CheckRow({"name": "shop", "mesh": "alpha"}, 0))
        await tick(check.beat)
    assert (check.loaded.is_loading, check.loaded.error) == (False, "the check is no longer listed")
    await asyncio.sleep(check.retry_s)
    await tick(check.beat)
    assert check.loaded.error == ""
    page = "\n".join(map(line_text, check_page(check.row.data, 0, 120, ctx.glyphs)))
    for text in ("502 Bad Gateway", "the last 30 days", "down for 60 s", "it began with a 503"):
        assert text in page
