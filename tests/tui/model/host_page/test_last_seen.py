"""Tests how the console shows what the neighbours of a dead node last heard."""

import asyncio
from typing import Any

import pytest

from agent.views.drawing.glyphs import UNICODE
from agent.views.drawing.spans import line_text
from tests.tui.console.console_fixture import console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_nodes import first_frame, row
from tests.tui.model.host_page.printed_page import printed_page
from tui.model.host_page.last_seen import NOT_ALLOWED, last_seen, short_text
from tui.model.host_page.node_details import NodeDetails

KILLED = "Out of memory: Killed process 812 (java)"
SEEN: dict[str, Any] = {
    "age_ms": 8_000,
    "mem": 0.99,
    "cpu": 0.3,
    "load": 12.04,
    "disk": 0.4,
    "disks": [{"path": "/data", "used": 1.0}, {"path": "/", "used": 0.4}],
    "processes": [
        {
            "pid": 812,
            "user": "app",
            "cpu": 0.2,
            "mem_bytes": 8 << 30,
            "command": "java -jar shop",
            "service": None,
        }
    ],
    "commands": [{"at_ms": 1_000, "by": "ops1", "text": "restart unit:shop.service"}],
    "lines": [
        {"at_ms": 2_000, "source": "shop.service", "text": "shop.service: Failed with result 'oom-kill'."},
        {"at_ms": 3_000, "source": "kernel", "text": KILLED + "\x1b[2J"},
    ],
}


def text_of(seen: object) -> str:
    report = NodeDetails.decode({"last_seen": seen}).last_seen
    return "\n".join(line_text(line) for line in last_seen(report, 100, UNICODE))


def test_last_report_shows_loads_lines_processes_and_commands() -> None:
    text = text_of(SEEN)
    for part in (
        "memory 99%",
        "load 12.0",
        "/data 100% full",
        f"kernel  {KILLED}[2J",
        "java -jar shop",
        "ops1  restart unit:shop",
    ):
        assert part in text
    assert "/ 40%" not in text and "shop.service: Failed" not in text
    dead = row("web", 1, state="dead")
    assert "Last report (as of 10s ago) ─" in printed_page(dead, {"last_seen": SEEN}, 2_000)


def test_last_report_names_the_role_that_sees_the_rest() -> None:
    text = text_of({**SEEN, "processes": None, "lines": None, "commands": None})
    assert "memory 99%" in text and NOT_ALLOWED in text


def test_malformed_report_shows_nothing() -> None:
    assert text_of(None) == text_of([]) == ""
    assert text_of({"processes": 1, "lines": [3], "commands": "x", "disks": [{}], "mem": "full"}) == ""
    assert short_text(None, 6) == []


@pytest.mark.slow
def test_pane_of_a_dead_node_shows_its_last_report_without_a_key() -> None:
    async def main() -> None:
        client = FakeClient(first_frame())
        client.doc = {"last_seen": SEEN}
        async with console(size=(160, 45), locator="fleet state:dead", clients=[client]) as here:
            await here.shows(
                "Last report",
                "largest process: 8",
                "kernel: Out of memory: Killed process",
                "812",
            )
            await here.press("enter")
            await here.shows("Last report", "as of ", "java -jar shop", "restart unit:shop.service")

    asyncio.run(main())
