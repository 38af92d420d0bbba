"""Tests of the forms that change checks and ignore lists. tests/fleet/test_spec_editing.py also sends the changes."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, patch

import pytest

from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec, HostSpec
from tests.tui.console.console_fixture import Console
from tests.tui.console.sample_fleet import on_host
from tests.tui.console.snapshot import sample_console
from tests.tui.console.test_spec_editor import serve_spec

SPEC = '[[check]]\nname = "shop"\nurl = "https://shop.example/"\n'


async def confirm(here: Console) -> FleetSpec:
    """Accepts the open preview, and returns the spec that the console sends."""
    send = AsyncMock(
        return_value={
            "result": "done",
            "reason": None,
            "code": None,
            "nodes": {"reached": ["a"], "missed": []},
        }
    )
    entries = here.app.ctx.sent_ops.entries
    with patch("tui.ops.spec_coordinator.send_in_order", send):
        await here.press("enter")
        await here.until(lambda: send.called and entries[-1].succeeded, "the spec is applied")
    target, _, text, *_ = send.call_args.args
    assert target.mesh == "lab"
    serve_spec(here, text)
    return read_spec(text)


def test_invalid_check_stays_in_the_form_with_its_error() -> None:
    async def main() -> None:
        async with sample_console(locator="checks @lab") as here:
            serve_spec(here, SPEC)
            await here.press("a", "=shop", "enter")
            await here.shows("required")
            await here.press("=https://new.example/", "tab", "tab", "=often", "enter")
            assert "not a duration" in here.app.overlays.current.fields["every"].error
            await here.press("ctrl+u", "enter")
            await here.shows("check shop already exists", "https://new.example/")

    asyncio.run(main())


@pytest.mark.slow
def test_selected_check_is_paused_or_removed_unless_read_only() -> None:
    async def main() -> None:
        async with sample_console(locator="checks name=shop") as here:
            serve_spec(here, SPEC)
            await here.shows("https://shop.example/")
            await here.press("x")
            await here.shows("Pause check shop in mesh lab?", "+ enabled = false")
            await here.press("escape", "X")
            await here.shows("Remove check shop from mesh lab?", '- name = "shop"')
            await here.press("escape", "ctrl+r", "X")
            assert here.app.overlays.current is None

    asyncio.run(main())


@pytest.mark.slow
def test_only_the_selected_suggestions_are_added() -> None:
    async def main() -> None:
        async with sample_console(locator="checks @lab", find_signer=AsyncMock()) as here:
            serve_spec(here, SPEC)
            here.client.lists["suggestions"] = [
                on_host("db-1", service="redis", port=6379, url="tcp://127.0.0.1:6379"),
                on_host("web-1", service="nginx", port=80, url="http://127.0.0.1/"),
                on_host("web-2", service="nginx", port=80, url="http://127.0.0.1/", off="answers 502"),
            ]
            await here.press("A", "enter")
            await here.shows("Suggested checks for mesh lab", "1 port left out")
            await here.press("space", "enter")
            await here.shows("Add 1 check to mesh lab?", '+ name = "db-1-redis"')
            spec = await confirm(here)
            assert [check.name for check in spec.check] == ["shop", "db-1-redis"]

    asyncio.run(main())


@pytest.mark.slow
def test_disk_is_ignored_on_its_host_and_unit_on_all_hosts() -> None:
    async def main() -> None:
        async with sample_console(locator="disks state:full", find_signer=AsyncMock()) as here:
            serve_spec(here, SPEC)
            await here.shows("/srv")
            await here.press("I", "enter")
            await here.shows('+ on = "node=nas"', '+ ignore_disks = ["/srv"]')
            await confirm(here)
            await here.press(":", "=daemons state:failed", "enter")
            await here.shows("nginx.service")
            await here.press("I", "down", "enter")
            await here.shows('+ ignore_services = ["nginx.service"]')
            spec = await confirm(here)
            assert spec.host == [
                HostSpec(on="node=nas", ignore_disks=["/srv"]),
                HostSpec(ignore_services=["nginx.service"]),
            ]

    asyncio.run(main())
