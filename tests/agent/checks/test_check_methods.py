"""The list of checks on a node that is no aggregator."""

import asyncio
from types import SimpleNamespace

import pytest

from agent.checks import check_methods
from agent.checks.check_loop import now
from agent.checks.check_methods import CheckMethods
from agent.checks.check_node import CheckNode
from agent.checks.probers import Host
from agent.protocol.lists.listing import Listing, Query
from agent.spec.spec_file import CheckSpec

CONSOLE, AGGREGATOR = Host(id=1, name="desk", kind="console"), Host(id=2, name="web-1")


def test_console_that_has_its_spec_before_it_meets_a_host_waits_for_the_verdicts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def aggregators_answer(*_):
        return Listing([{"name": "shop", "state": "up"}])

    monkeypatch.setattr(check_methods, "fetch_pages", aggregators_answer)
    monkeypatch.setattr(check_methods, "AGGREGATOR_TIMEOUT_S", 3600.0)

    async def run() -> None:
        node = CheckNode(CONSOLE.key, 1)
        node.set_checks([CheckSpec(name="shop", url="tcp://127.0.0.1:1")], now())
        loop = SimpleNamespace(node=node, has_met_aggregator=asyncio.Event(), members=list)
        asking = asyncio.create_task(CheckMethods(loop, None).listing(Query()))
        await asyncio.sleep(0)
        assert not asking.done()
        node.set_hosts([CONSOLE, AGGREGATOR], now())
        loop.has_met_aggregator.set()
        assert [row["state"] for row in (await asking).rows] == ["up"]

    asyncio.run(run())
