"""Tests of the Fleet dashboard, and snapshots of the Events and Failures views."""

import asyncio
from typing import Any

import pytest

from agent.protocol.lists import LISTS
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.listing import Listing, Query
from discovery.errors import Refused, Unreachable
from discovery.versions import LEVEL
from tests.tui.console.console_fixture import NORMAL, WIDE, Console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_lists import failures
from tests.tui.console.fake_nodes import delta, first_frame, row
from tests.tui.console.sample_fleet import SampleClient, node_id
from tests.tui.console.snapshot import assert_snapshot, sample_console
from tui.console import clock
from tui.console.polls import debounce


def healthy_client() -> FakeClient:
    client = FakeClient(first_frame([row("web-1", 1), row("web-2", 2)], counters={}, events=[]))
    client.lists = {name: [] for name in LISTS}
    return client


async def click_on(here: Console, text: str, times: int = 1) -> None:
    await here.shows(text)
    line = here.line(text)
    await here.pilot.click(offset=(line.index(text), here.text.splitlines().index(line)), times=times)


@pytest.mark.parametrize(
    ("name", "size", "hosts", "key", "options"),
    [
        ("fleet-160x45", WIDE, 9, "down", {}),
        ("fleet-80x24", NORMAL, 9, "down", {}),
        ("fleet-80x24-one-host-ascii", NORMAL, 1, "down", {"glyphs": "ascii", "theme": "light"}),
        ("fleet-250x70-200-hosts", (250, 70), 200, "down", {}),
        ("events-160x45", WIDE, 9, "0", {}),
        ("failures-160x45", WIDE, 9, ":view_failures", {}),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_snapshot(name: str, size: tuple[int, int], hosts: int, key: str, options: dict[str, Any]) -> None:
    async def main() -> None:
        async with sample_console(size, SampleClient(hosts), **options) as here:
            await here.until(lambda: here.app.navigator.current.problem_poll.is_complete, "all lists")
            await here.press(key)
            await assert_snapshot(here, name)

    asyncio.run(main())


def test_holding_an_arrow_key_requests_only_the_host_where_it_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(debounce, "DELAY_S", 3600)

    async def main() -> None:
        async with sample_console() as here:
            await here.shows("nginx failed", "■", "Network")
            here.client.polled.clear()
            for host in ("web-1", "nas", "web-2", "backup"):
                await here.press("down")
                await here.shows(f"Failures {host} ")
            monkeypatch.setattr(debounce, "DELAY_S", 0)
            await here.press("down")
            await here.shows("Failures db-1 ", "peak")
            requests = [each for each in here.client.polled if each.startswith(("history", "failures"))]
            assert requests == [f"history {node_id('db-1')}"]
            assert here.client.asked == []

    asyncio.run(main())


@pytest.mark.parametrize(
    ("text", "view", "selected"),
    [
        ("No response", "fleet", node_id("web-3")),
        ("nginx failed", "daemons", "nginx"),
        ("/srv full", "disks", "/srv"),
    ],
)
@pytest.mark.slow_variants
def test_click_on_a_problem_selects_its_row(text: str, view: str, selected: str) -> None:
    async def main() -> None:
        async with sample_console() as here:
            navigator = here.app.navigator
            await here.shows("nginx failed", "/srv full", "Check down")
            await here.press("down")
            await click_on(here, text)
            await here.until(
                lambda: navigator.view_name == view and selected in (navigator.current.cursor_id() or "")
            )

    asyncio.run(main())


def test_click_on_a_host_shows_its_failures() -> None:
    async def main() -> None:
        async with sample_console() as here:
            await here.shows("nginx failed", "/srv full", "Check down")
            await click_on(here, "◐ web-1")
            await here.shows("Failures web-1", "×3", "killed: out of memory")

    asyncio.run(main())


def test_first_problem_replaces_all_is_well_and_is_explained_once() -> None:
    async def main() -> None:
        async with sample_console(client=healthy_client()) as here:
            await here.shows("All healthy")
            here.client.put(delta([row("web-1", 1, state="degraded", reason="memory over 95 %")]))
            await here.hides("All healthy")
            await here.until(lambda: here.text.count("memory over 95 %") == 1, "one explanation")

    asyncio.run(main())


def test_failed_requests_are_unknown_and_never_healthy() -> None:
    async def main() -> None:
        client = healthy_client()
        client.lists["disks"] = client.lists["failures"] = Unreachable("timed out")
        async with sample_console(client=client) as here:
            await here.shows("Unknown: couldn't load disks", "timed out")
            assert "All healthy" not in here.text
            assert "·" not in here.row("web-1"), "the timeline doesn't claim a quiet hour"

    asyncio.run(main())


@pytest.mark.parametrize("error", [Unreachable("timed out"), Refused("denied", "no role")])
def test_services_that_cant_be_listed_are_never_healthy(error: Exception) -> None:
    async def main() -> None:
        client = healthy_client()
        client.lists["services"] = error
        async with sample_console(client=client) as here:
            await here.shows("Unknown: couldn't load services")
            assert "All healthy" not in here.text

    asyncio.run(main())


class SlowClient(FakeClient):
    """Answers each request for daemons or services only when the test releases it."""

    def __init__(self, *hosts: dict[str, Any]) -> None:
        super().__init__(first_frame(list(hosts), counters={}, events=[]))
        self.lists = {name: [] for name in LISTS}
        self.gates = {"daemons": asyncio.Semaphore(1), "services": asyncio.Semaphore(0)}

    async def fetch(self, spec: ListSpec[Any], query: Query | None = None) -> Listing:
        if spec.name in self.gates:
            await self.gates[spec.name].acquire()
        return await super().fetch(spec, query)


def test_problems_are_incomplete_until_the_services_are_among_them() -> None:
    async def main() -> None:
        client = SlowClient(row("web-1", 1), row("web-2", 2, state="dead"))
        unit = {"kind": "unit", "name": "nginx.service", "state": "failed", "is_failing": True}
        client.lists["services"] = [{**unit, "node": "web-1", "node_id": f"{1:016x}", "mesh": "alpha"}]
        async with sample_console(NORMAL, client) as here:
            await here.shows("No response", "still loading services")
            poll = here.app.navigator.current.problem_poll
            await here.until(lambda: poll.daemons.last_response_at is not None, "the daemons")
            client.gates["services"].release()
            await here.until(lambda: "services" in client.polled, "the services")
            assert not poll.is_complete, "they are merged with the next response about daemons"
            client.gates["daemons"].release()
            await here.shows("nginx failed")
            await here.hides("still loading")

    asyncio.run(main())


def test_silent_host_is_named_and_never_healthy() -> None:
    async def main() -> None:
        client = healthy_client()
        client.silent = ["web-1"]
        async with sample_console(client=client) as here:
            await here.shows("Unknown: missing data from web-1", "web-1 didn't respond")

    asyncio.run(main())


@pytest.mark.slow
def test_gossiped_failure_is_fetched_before_the_next_regular_poll() -> None:
    async def main() -> None:
        async with sample_console(client=healthy_client()) as here:
            await here.shows("No recent failures")
            here.client.lists["failures"] = [
                {**failures()[0], "node_id": f"{1:016x}", "age_ms": 0, "reason": "[b]no such file"}
            ]
            here.client.put(delta([row("web-1", 1, failures=1)]))
            later = here.app.ctx.now() + 2
            clock.time.monotonic = lambda: later  # the stopped clock of `sample_console`
            await here.shows("[b]no such file", "·■   1")

    asyncio.run(main())


@pytest.mark.slow
def test_narrow_table_shows_a_stale_build_and_the_age_of_old_data() -> None:
    async def main() -> None:
        async with sample_console(NORMAL, healthy_client()) as here:
            await here.shows("All healthy")
            here.client.put(delta([row("web-2", 2, fresh=False, last_seen_ms=40_000)]))
            await here.until(lambda: "STALE" in here.row("web-2") and "40s ago" in here.row("web-2"))

    asyncio.run(main())


def client_of(*hosts: dict[str, Any]) -> FakeClient:
    client = FakeClient(first_frame(list(hosts), counters={}, events=[]))
    client.lists = {name: [] for name in LISTS}
    return client


def host_names(here: Console) -> list[str]:
    table = here.app.navigator.current.table
    return [table.items[node].name for node in table.order]


def test_healthy_fleet_names_its_busy_hosts_and_its_expected_gaps_in_one_line_each() -> None:
    guarded = row("c", 3, read_only=True)
    client = client_of(
        *(row(name, at, state="degraded", reason="cpu over 95 %") for at, name in enumerate("ab", 1)), guarded
    )
    place = {"node": "c", "node_id": guarded["id"], "mesh": guarded["mesh"]}
    client.lists["unwatched"] = [
        {**place, "subject": subject, "reason": f"no access to {subject}"}
        for subject in ("root", "podman", "private folders")
    ]

    async def main() -> None:
        async with sample_console(NORMAL, client) as here:
            await here.shows(
                "All healthy; 2 hosts busy: a, b", "Not watched on c (read-only): podman, private folders"
            )
            assert "busy" in here.row(" a ") and "degraded" not in here.text and "no access" not in here.text

    asyncio.run(main())


@pytest.mark.parametrize("view_key", ["1", "2"])
@pytest.mark.slow_variants
def test_host_with_a_problem_is_marked_and_first_whatever_its_load(view_key: str) -> None:
    client = client_of(
        row("a", 1),
        row("b", 2, state="degraded", reason="cpu over 95 %"),
        row("c", 3, reason="nginx.service failed"),
        row("d", 4, state="degraded", reason="nginx.service failed; cpu over 95 %"),
    )

    async def main() -> None:
        async with sample_console(WIDE, client) as here:
            await here.press(view_key)
            await here.shows("● 1  ◐ 1  ! 2", "! c " if view_key == "1" else "! problem")
            await here.until(lambda: host_names(here) == ["c", "d", "b", "a"], "problems first")
            await here.press("/", *"busy", "enter")
            await here.until(lambda: host_names(here) == ["d", "b"], "the hosts under load")

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("view_key", ["1", "2"])
def test_problem_that_only_a_list_reports_marks_its_host(view_key: str) -> None:
    host = row("web-2", 2)
    client = client_of(row("web-1", 1), host)
    place = {"node": "web-2", "node_id": host["id"], "mesh": host["mesh"]}
    client.lists["services"] = [{**place, "kind": "container", "name": "db", "state": "failed"}]

    async def main() -> None:
        async with sample_console(WIDE, client) as here:
            await here.shows("! web-2", "1 failing")
            await here.press(view_key)
            await here.shows("● 1  ! 1", "! web-2" if view_key == "1" else "! problem")
            await here.until(lambda: host_names(here) == ["web-2", "web-1"], "problems first")

    asyncio.run(main())


@pytest.mark.parametrize(("services", "failing"), [([], 0), (Unreachable("timeout"), None)])
def test_services_are_only_ok_if_they_were_read(services: object, failing: int | None) -> None:
    client = healthy_client()
    client.lists["services"] = services

    async def main() -> None:
        async with sample_console(WIDE, client) as here:
            view = here.app.navigator.current
            await here.until(lambda: view.problem_poll.services.is_loaded, "the services")
            assert view.problem_poll.failing_services(view.row()) == failing

    asyncio.run(main())


def test_host_with_another_version_is_not_called_up_to_date() -> None:
    async def main() -> None:
        async with sample_console(WIDE, client_of(row("web-1", 1, level=LEVEL - 1), row("web-2", 2))) as here:
            await here.shows("BUILD", "another version than this console")
            assert "up to date" not in here.text
            await here.press("2")
            await here.shows("1 host with another version", "another version: `qd deploy` upgrades it")

    asyncio.run(main())


def test_meshes_counts_a_host_that_has_long_been_dead() -> None:
    hosts = [row("web-1", 1), row("web-2", 2, state="dead", away=True)]
    meshes = [{"mesh": hosts[0]["mesh"], "hosts": {"alive": 1, "total": 1}}]

    async def main() -> None:
        async with sample_console(WIDE, FakeClient(first_frame(hosts, meshes=meshes))) as here:
            await here.press(":view_meshes")
            await here.shows(f"! {hosts[0]['mesh']} ", "2  ●1 ✕1")

    asyncio.run(main())
