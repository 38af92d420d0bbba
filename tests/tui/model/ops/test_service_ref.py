"""Tests of starting, stopping and restarting one daemon: its name, the forecast, and the keys of the Daemons view."""

import asyncio
from typing import Any

import pytest

from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.services import SERVICES, ListedService, with_services
from agent.views.lists.services import distinct_services
from discovery.errors import Refused
from tests.tui.console.console_fixture import console
from tui.cli.text_table import list_table
from tui.model.ops.service_ref import (
    find_service,
    forecast_services,
    is_named,
    parse_service_ref,
    service_effect,
)


@pytest.mark.parametrize("text", ["n1/web", "n1/unit:nginx.service", "n1/container:pihole", "n1/daemon:web"])
def test_service_reference_is_split_at_the_first_slash(text: str) -> None:
    assert str(parse_service_ref(text)) == text and parse_service_ref(text).node == "n1"


@pytest.mark.parametrize("text", ["n1", "n1/", "/web", "n1/disk:sda", "n1/unit:"])
def test_other_forms_are_refused_with_the_right_one(text: str) -> None:
    with pytest.raises(Refused, match="use NODE/NAME"):
        parse_service_ref(text)


@pytest.mark.parametrize(
    ("verb", "state", "printed"),
    [
        ("stop", "running", "stops; stays stopped until you start it"),
        ("stop", "crash_looping", "is not running; stays stopped until you start it"),
        ("start", "running", "is already running"),
        ("start", "stopped", "starts"),
        ("start", "crash_looping", "starts at once; its crash count is reset"),
        ("restart", "running", "restarts"),
        ("restart", "backing_off", "starts at once; its crash count is reset"),
    ],
)
def test_effect_depends_on_the_daemons_state(verb: str, state: str, printed: str) -> None:
    rows = SERVICES.decode([{"name": "db", "state": "?"}, {"name": "web", "state": state}])
    assert service_effect(verb, find_service("daemon:web", rows)) == printed
    assert service_effect(verb, find_service("nosuch", rows)) == "not found on its host"
    assert forecast_services(verb, [("n1/web", printed)]).title.endswith(" 1 daemon")
    assert forecast_services(verb, [("n1/web", printed)] * 2).must_type_count


@pytest.mark.slow
def test_keys_of_the_daemons_view_act_on_the_daemon_under_the_cursor() -> None:
    async def main() -> None:
        async with console(size=(100, 40)) as here:
            await here.press("4")
            await here.shows("ingest")
            for key, verb, title in (
                ("x", "stop", "Stop"),
                ("t", "start", "Start"),
                ("r", "restart", "Restart"),
            ):
                sent = len(here.client.ops)
                await here.press(key)
                await here.shows(f"{title} 1 daemon", "Enter to confirm")
                assert len(here.client.ops) == sent
                await here.press("enter")
                await here.until(lambda sent=sent: len(here.client.ops) > sent, verb)
                sent_op: tuple[str, str, dict[str, Any]] = here.client.ops[-1]
                assert (sent_op[0], set(sent_op[2])) == (verb, {"name"})
                assert {op[1:] == sent_op[1:] for op in here.client.ops} == {True}

    asyncio.run(main())


def unit(name: str, state: str, number: int = 1, **more: Any) -> dict[str, Any]:
    """Returns a row of `qd services`."""
    who = {
        "node": f"web-{number}",
        "node_id": f"{number:016x}",
        "mesh": "alpha",
        "host": f"web-{number}",
        "boot": "b",
    }
    return {
        **who, "name": name, "kind": "unit", "state": state, "reason": None, "since_ms": 4000, "pid": None,
        "cpu": None, "mem_bytes": None, "restarts": 0, "enabled": True, **more,
    }  # fmt: skip


def test_units_are_listed_once_per_host_and_give_their_usage_to_adopting_daemons() -> None:
    web = {"name": "web", "node": "web-1", "node_id": f"{1:016x}", "state": "running"}
    services = [
        unit("nginx.service", "running", wanted_as="web", cpu=0.25, mem_bytes=5),
        unit(
            "pg.service", "failed", 1, node="web-1", node_id="f" * 16, root=False
        ),  # another agent of that host
        unit("pg.service", "failed", root=True),
        unit("pg.service", "failed", 2),
        unit("web", "running", kind="daemon", cpu=0.5),
    ]
    rows = with_services(Listing([web]), services).rows
    assert [(row["name"], row["node"]) for row in rows] == [
        ("web", "web-1"),
        ("pg.service", "web-1"),
        ("pg.service", "web-2"),
    ]
    assert with_services(Listing([web]), []).rows == [web]


@pytest.mark.slow
def test_failed_unit_is_found_and_restarted_in_the_daemons_view_and_all_are_shown_on_demand() -> None:
    asked: list[bool] = []

    def services(query: Query) -> list[dict[str, Any]]:
        asked.append(query.all)
        rows = [unit("nginx.service", "failed", reason="exit status 1: unknown directive")]
        others = [unit("cron.service", "running"), unit("postgresql.service", "running")]
        return [*rows, *(others if query.all else [])]

    async def main() -> None:
        async with console(size=(120, 40)) as here:
            here.client.lists["services"] = services
            await here.press("4")
            await here.shows(
                "nginx.service", "exit status 1: unknown directive", "postgresql.service", "v all"
            )
            assert "cron.service" not in here.text
            await here.press("v")
            await here.shows("cron.service")
            await here.press("/", "=nginx", "enter")
            await here.hides("cron.service")
            await here.press("r")
            await here.shows("Restart 1 service", "web-1/unit:nginx.service", "starts; it had failed")
            await here.press("enter")
            await here.until(lambda: here.client.ops, "the op")
            assert here.client.ops[-1][2] == {"name": "unit:nginx.service"}
            assert asked[-1] is True

    asyncio.run(main())


def test_invalid_rows_of_one_host_leave_the_others() -> None:
    odd = {"kind": "unit", "name": ["x"], "node_id": {}, "wanted_as": [1], "boot": {}, "host": []}
    unit = {"kind": "unit", "name": "nginx", "node_id": "1", "node": "web", "state": "failed"}
    joined = with_services(Listing([{"name": "d", "node_id": []}]), [odd, unit])
    assert [row["name"] for row in joined.rows][-1] == "nginx"
    assert "nginx" in list_table("services", distinct_services(SERVICES.decode([odd, unit])))


def test_service_that_runs_and_is_unhealthy_is_not_shown_as_running() -> None:
    table = list_table(
        "services", [{"name": "api", "kind": "daemon", "state": "running", "health": "unhealthy"}]
    )
    assert "unhealthy" in table and "running" not in table


def test_guest_is_found_by_its_id_and_shuts_down() -> None:
    rows = [ListedService(name="web", kind="guest", guest_id=id_, state="running") for id_ in ("100", "101")]
    assert find_service(parse_service_ref("hv/guest:101").name, rows) == rows[1]
    assert [is_named(row, "guest:101") for row in rows] == [False, True]
    assert service_effect("stop", rows[1]) == "shuts down"
