"""Tests of what depends on a node, and of which nodes can't reach each other."""

import asyncio
from typing import Any

import pytest

from agent.views.fleet.node_row import NodeRow
from agent.views.lists.chains import ChainRow
from agent.views.lists.daemons import Daemons
from tests.tui.console.console_fixture import NORMAL, WIDE, console
from tests.tui.console.fake_lists import chain, daemon
from tests.tui.console.fake_nodes import first_frame, fleet, row
from tui.model.map.dependencies import cut_off_nodes, dependent_texts, unreached_peers

WEB_1, WEB_2, DB = (row(name, at) for at, name in enumerate(("web-1", "web-2", "db"), 1))


def rows(*given: dict[str, Any]) -> dict[str, NodeRow]:
    return {data["id"]: NodeRow(data, 0.0) for data in given}


def page(name: str, *silent: str, **more: Any) -> dict[str, Any]:
    return {"told_by": name, "peers": [{"peer": peer, "health": "unreachable"} for peer in silent], **more}


def test_cut_off_nodes_include_both_ends_but_no_dead_node() -> None:
    gone = row("old", 9, state="dead")
    seen = rows(WEB_1, WEB_2, DB, gone)
    pages = {
        WEB_1["id"]: page("web-1", "db", "old"),
        WEB_2["id"]: page("web-2", "db"),
        DB["id"]: page("web-1", "web-2"),  # a page from another node says nothing about connections of db
    }
    missed = unreached_peers(seen, pages)
    assert missed == {WEB_1["id"]: ["db"], WEB_2["id"]: ["db"]}
    assert cut_off_nodes(seen, missed) == {
        DB["id"]: ["web-1", "web-2"], WEB_1["id"]: ["db"], WEB_2["id"]: ["db"],
    }  # fmt: skip
    assert unreached_peers(seen, {WEB_1["id"]: {"told_by": "web-1", "peers": [None, "x", {}]}}) == {}


def test_dependents_list_what_would_be_missing_without_the_node() -> None:
    gateway = row("gate", 4, kind="gateway")
    daemons = Daemons.read(
        [
            daemon("api", "gate", 4),
            daemon("ledger", "gate", 4),
            daemon("api", "web-1", 1),
            daemon("cron", "web-2", 2),
        ]
    )
    orders = ChainRow(chain("orders", 2, 2, holders=["gate", "web-1"]), 0.0)
    reported = dependent_texts(
        NodeRow(gateway, 0.0), rows(gateway, WEB_1, WEB_2).values(), me="", now=0.0, daemons=daemons, holdings=[orders],
        after={"api": ["ledger"]},
    )  # fmt: skip
    assert reported == [
        "the last gateway of alpha",
        "orders 2 → 1 of 2 held",
        "api: also on web-1",
        "ledger: runs on no other host; api here waits for it",
    ]


@pytest.mark.slow
def test_map_marks_cut_off_nodes() -> None:
    names = {data["id"]: data["name"] for data in fleet()}

    async def node(node_id: str) -> dict[str, Any]:
        return page(names[node_id], *(["alpha.gateway.4f1a77"] if "11c3a0" in node_id else []))

    async def main() -> None:
        for size in (WIDE, NORMAL):
            async with console(first_frame(), size=size, lookout=True) as here:
                here.client.node = node  # type: ignore[method-assign]
                await here.press("2")
                await here.press("/", "=gateway.4f1a77 !state:dead", "enter")
                await here.shows(
                    "CUT OFF",
                    "no connection to alpha.broker.11c3a0",
                    "the last gateway of alpha",
                    "web: also on",
                )

    asyncio.run(main())
