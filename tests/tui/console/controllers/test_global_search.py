"""Tests of the search over everything: hits appear as they come, and each leads to its place."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from discovery.errors import Unreachable
from tests.tui.console.console_fixture import Console, console
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.fake_lists import audit, failures
from tests.tui.console.fake_nodes import WALL_MS, events
from tui.console.controllers import global_search
from tui.console.screens.tables import is_hit

BROKER = "alpha.broker.77b1e9"


def hit(
    where: str, subject: str, at_ms: int | None = WALL_MS, node: str | None = BROKER, **more: Any
) -> dict[str, Any]:
    return {
        "at_ms": at_ms,
        "node": node,
        "mesh": "alpha",
        "where": where,
        "subject": subject,
        "text": "boom",
    } | more


def part(*rows: dict[str, Any], waiting: int = 0, **more: Any) -> dict[str, Any]:
    return {
        "rows": [*rows],
        "silent": [],
        "old_builds": [],
        "notes": [],
        "more": False,
        "waiting": waiting,
    } | more


def serve(here: Console, *parts: dict[str, Any]) -> asyncio.Event:
    """Makes the fake agent answer with these parts, the last one only when the returned event is set."""
    last = asyncio.Event()

    async def search(text: str, since_ms: int | None, mesh: str | None) -> AsyncIterator[dict[str, Any]]:
        for number, each in enumerate(parts, 1):
            if number == len(parts):
                await last.wait()
            yield each

    here.client.search = search  # type: ignore[attr-defined]
    return last


@pytest.mark.slow
def test_hits_stand_there_as_they_come_with_those_not_searched() -> None:
    async def main() -> None:
        async with console(size=(130, 45)) as here:
            newer = hit("alert", "disk-full", WALL_MS + 5, text="Boom, newest")
            last = serve(
                here, part(hit("log", "web"), waiting=1), part(newer, old_builds=["web-9"], silent=["web-8"])
            )
            await here.press("0", "L")
            await here.shows("Search everything", "Finds text in events")
            await here.press("=boom", "enter")
            await here.shows("1 found, waiting for 1 response", "log      web")
            last.set()
            await here.shows("2 found", "no response from 1 host: web-8 (and 1 more")
            lines = here.text.splitlines()[:-1]
            assert [line.count("oom") for line in lines if "alert " in line or "log  " in line] == [1, 1]
            assert here.text.index("disk-full") < here.text.index("log      web")
            await here.press("escape", "1", "L")
            await here.shows("disk-full", "Enter open")

    asyncio.run(main())


PLACES = [
    (hit("failure", "orders", failures()[2]["at_ms"]), "failures", lambda row: row.target == "orders"),
    (
        hit("audit", "maintenance enter", audit()[1]["at_ms"]),
        "audit",
        lambda row: row.fields.operator == "ops1",
    ),
    (hit("daemon", "ingest"), "daemons", lambda row: row.name == "ingest"),
    (hit("service", "cache", node="alpha.broker.11c3a0"), "daemons", lambda row: row.name == "cache"),
    (hit("event", "x", events()[1]["at_ms"]), "events", lambda row: row.at_ms == events()[1]["at_ms"]),
]


@pytest.mark.slow
@pytest.mark.parametrize(("found", "view", "is_there"), PLACES, ids=[view for _, view, _ in PLACES])
def test_enter_on_a_hit_selects_its_row(found: dict[str, Any], view: str, is_there: Any) -> None:
    async def main() -> None:
        async with console(size=(130, 45)) as here:
            serve(here, part(found)).set()
            await here.press("L", "=boom", "enter")
            await here.shows("1 found")
            await here.press("enter")
            app: Any = here.app
            await here.until(lambda: app.navigator.view_name == view, view)
            table = app.navigator.views[view].table
            await here.until(lambda: table.current is not None and is_there(table.current), "the row")

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("where", ["event", "failure"])
def test_hit_that_its_view_no_longer_has_is_told(where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(global_search, "SEEK_TIMEOUT_S", 0.5)

    async def main() -> None:
        async with console(size=(130, 45)) as here:
            serve(here, part(hit(where, "web", WALL_MS - 10**9))).set()
            await here.press("L", "=boom", "enter")
            await here.shows("1 found")
            await here.press("enter")
            await here.shows("no longer listed here: 20")

    asyncio.run(main())


@pytest.mark.slow
def test_hit_in_a_log_opens_it_at_that_time_however_old() -> None:
    old_ms = WALL_MS - 90_000_000

    async def main() -> None:
        async with console(size=(130, 45)) as here:
            here.client.long_logs["web"] = [
                (old_ms - 5, "before it"), (old_ms, "boom at last"), (old_ms + 5, "after it"), (WALL_MS, "new")
            ]  # fmt: skip
            serve(here, part(hit("log", "web", old_ms))).set()
            await here.press("L", "=boom", "enter")
            await here.shows("1 found")
            await here.press("enter")
            await here.shows("before it", "after it", "new", "find boom")
            table = here.app.navigator.views["logs"].table  # type: ignore[attr-defined]
            await here.until(lambda: table.current.text == "boom at last", "the line")
            await here.press("down")
            assert table.current.text == "after it"

    asyncio.run(main())


@pytest.mark.slow
def test_help_can_be_searched() -> None:
    async def main() -> None:
        async with console(size=(130, 45)) as here:
            await here.press("?")
            await here.shows("Drain the host", "/ search")
            await here.press("/", "=memory use")
            await here.shows("Sort by memory use")
            assert "Drain the host" not in here.text
            await here.press("escape")
            await here.shows("Drain the host")
            await here.press("escape")
            await here.hides("Drain the host")

    asyncio.run(main())


def test_one_key_sorts_by_cpu_and_one_by_memory() -> None:
    async def main() -> None:
        async with console(size=(130, 45)) as here:
            table = here.app.navigator.views["fleet"].table  # type: ignore[attr-defined]
            for key, column in (("P", "cpu"), ("U", "mem")):
                await here.press(key)
                loads = [table.items[row].number(column) for row in table.order]
                known = [load for load in loads if load is not None]
                assert known == sorted(known, reverse=True) and len(set(known)) > 3
                await here.press(key)
                assert table.locator.sort == ((column, False),)

    asyncio.run(main())


def test_new_keys_yield_to_those_of_the_users_own_settings() -> None:
    ping = {"key": "P", "title": "ping", "views": ["fleet"], "program": ["ping", "{host}"]}

    async def main() -> None:
        async with console(keys={"read_only": "L"}, commands=[ping]) as here:
            keymap = here.app.ctx.keymap
            assert [getattr(keymap.find(key, "fleet"), "label", "") for key in "LPU"] == [
                "read-only",
                "ping",
                "by memory",
            ]
            await here.press(":", "=search_all", "enter")
            await here.shows("Search everything")

    asyncio.run(main())


@in_event_loop
async def test_new_search_replaces_the_previous_one_and_stays_in_the_shown_mesh():
    requests = []

    async def respond(text, since_ms, mesh):
        requests.append((text, mesh))
        yield part(hit("log", text), waiting=1)
        raise Unreachable("no route")

    ctx = FakeContext(mesh="lab")
    ctx.client.search = respond
    search = global_search.GlobalSearch(ctx, Mock())
    search.start("first")
    await tick(partial(search.start, "second"))
    assert requests == [("second", "lab")]
    assert (len(search.results.rows), search.results.waiting, search.error) == (1, 0, "no route")
    search.start("third")
    assert (search.results.rows, search.error) == ([], "")


@pytest.mark.parametrize(
    ("fields", "matches"),
    [
        ({"name": "clear avoid", "node": BROKER}, True),
        ({"name": "clear avoid", "node": "other"}, False),
        ({"name": "other", "node": BROKER}, False),
        ({"op": "clear_avoid", "at_ms": WALL_MS}, True),
        ({"op": "clear_avoid", "at_ms": 1, "node": BROKER}, False),
    ],
)
def test_hit_matches_a_row_by_name_and_by_time_or_host(fields, matches):
    assert is_hit(SimpleNamespace(**fields), hit("audit", "clear avoid")) == matches


@in_event_loop
async def test_hit_opens_its_view_at_its_row_once_that_has_loaded():
    async with console() as here:
        for found, view, is_there in (PLACES[1], PLACES[4]):
            serve(here, part(found)).set()
            await here.press("L", f"={view}", "enter")
            await here.until(lambda: here.app.actions.search.results.rows)
            await here.shows("1 found")
            await here.press("enter")
            await here.until(lambda: not here.app.navigator.current.is_seeking())
            assert here.app.navigator.view_name == view
            assert is_there(here.app.navigator.current.table.current)
