"""Tests the Images view, and the count of pending images on a host's page."""

import asyncio

import msgspec
import pytest

from agent.protocol.api.jobs import IMAGE_PLAN
from agent.protocol.lists.listing import Query
from agent.protocol.ops.job_args import ImageArgs
from discovery.errors import Refused
from discovery.versions import LEVEL
from tests.tui.console.console_fixture import NORMAL, WIDE
from tests.tui.console.sample_fleet import WALL_MS, SampleClient, node_id, on_host
from tests.tui.console.snapshot import sample_console
from tui.console.messages import OpenNode

CHECKED = {"checked_at_ms": WALL_MS - 3_600_000}
ROWS = [
    on_host("db-1", name="shop-db-1", project="shop", service="db", image="postgres:16", state="current", **CHECKED),
    on_host("web-1", name="shop-app-1", project="shop", service="app", image="registry.example/shop/app:stable",
            state="pending", **CHECKED),
    on_host("web-1", name="wiki", image="registry.example/wiki", state="unknown",
            reason="too many requests (429) to registry.example", **CHECKED),
    on_host("web-1", name="tools", image="localhost/tools", state="local"),
]  # fmt: skip


class ImagesClient(SampleClient):
    def __init__(self) -> None:
        super().__init__()
        self.lists["images"] = ROWS
        self.refreshes: list[Query] = []
        self.may_refresh = True
        for node in self.nodes.values():
            node["level"] = LEVEL

    async def call(self, method, request, *arguments):
        if method is not IMAGE_PLAN:
            raise Refused("unknown_method", method.name)
        return {"changes": {"shop/app": "1 → 2"}, "held": {}, "unmatched": [], "notes": []}

    async def fetch(self, spec, query=None):
        if query and query.refresh:
            if not self.may_refresh:
                raise Refused("role", "--refresh requires operate")
            self.refreshes.append(query)
        return await super().fetch(spec, query)


def play(scenario, size=NORMAL, **options):
    async def main() -> None:
        async with sample_console(size, ImagesClient(), **options) as here:
            here.app.navigator.open("images")
            await here.shows("1 pending", "shop-app-1")
            await scenario(here)

    asyncio.run(main())


def test_patches_are_refreshed_and_installed_on_the_marked_hosts():
    async def scenario(here):
        await here.press("8")
        await here.shows("Patches 8 hosts")
        await here.press("/", "=node=web-1,db-1", "enter", "*", "escape", "C")
        await here.shows("pending on 2 hosts")
        assert [set(query.nodes) for query in here.client.refreshes] == [{node_id("web-1"), node_id("db-1")}]
        await here.press("p")
        await here.shows("Type 2")

    play(scenario)


def test_refresh_key_checks_the_listed_hosts_or_says_why_not():
    async def scenario(here):
        assert here.client.refreshes == []
        await here.press("/", "=state:pending", "enter", "C")
        await here.shows("1 image pending, 1 unknown")
        assert [query.nodes for query in here.client.refreshes] == [(node_id("web-1"),)]
        here.client.may_refresh = False
        await here.press("C")
        await here.shows("requires operate")

    play(scenario)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("keys", "effect", "services"),
    [
        (["u"], "updates shop/app", ["shop/app"]),
        ([":images_rollback"], "rolls back shop/app", ["shop/app"]),
        (["space", "space", "u"], "updates shop/app", ["shop/app", "wiki"]),
    ],
)
def test_job_for_the_selected_services_is_sent_after_its_preview(keys, effect, services):
    async def scenario(here):
        await here.press(*keys)
        await here.shows(effect, "Enter to confirm")
        await here.press("enter")
        await here.until(lambda: here.client.ops)
        ((_, _, job),) = here.client.ops
        assert job["batches"] == [[node_id("web-1")]]
        assert msgspec.convert(job["images"], ImageArgs) == ImageArgs(
            services, {}, keys == [":images_rollback"]
        )

    play(scenario)


@pytest.mark.slow
def test_read_only_console_contacts_no_registry():
    async def scenario(here):
        await here.press("C")
        await here.shows("nothing is refreshed")
        assert here.client.refreshes == []

    play(scenario, read_only=True)


@pytest.mark.slow
def test_host_page_counts_pending_images():
    async def scenario(here):
        here.app.ctx.post(OpenNode(node_id("web-1")))
        await here.shows("1 image pending, 1 unknown")

    play(scenario, WIDE)
