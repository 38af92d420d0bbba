"""Tests of the trouble with disks, hardware, checks and jobs on the first screen."""

import asyncio
from typing import Any

from agent.protocol.lists.checks import CHECKS
from agent.views.fleet.node_row import NodeRow
from agent.views.registry import LIST_VIEWS
from agent.views.status.overview import all_healthy_text, overview, without_lasting_notes
from tests.tui.console.console_fixture import NORMAL, console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_nodes import first_frame, row
from tui.cli.commands.monitor.status import problem_sentence

ON_NAS = {"node": "nas", "node_id": f"{1:016x}", "mesh": "alpha"}


def disk(mount: str, state: str, reason: str | None = None) -> dict[str, Any]:
    return {**ON_NAS, "mount": mount, "state": state, "reason": reason, "since_ms": 120_000}


REQUIRED = {
    "checks": {"kind": "http", "target": "https://example.org"},
    "jobs": {"op": "run", "by": "op", "done": 0, "total": 1, "failed": 0, "started_at_ms": 0, "hosts": []},
}


def lines_of(name: str, *rows: dict[str, Any], nodes: Any = ()) -> list[Any]:
    items = LIST_VIEWS[name].items([REQUIRED.get(name, {}) | each for each in rows], 0.0)
    return [line for line in overview(nodes, 0.0, lists={name: items}) if line.view == name]


def sentences(name: str, *rows: dict[str, Any]) -> list[str]:
    return [problem_sentence(each) for each in lines_of(name, *rows)]


def test_each_trouble_is_named_with_its_place_and_reason() -> None:
    assert sentences("disks", disk("/", "ok"), disk("/data", "full", "2 GiB free")) == [
        "/data on nas full 2m: 2 GiB free"
    ]
    drives = [
        {**ON_NAS, "kind": "drive", "name": state, "state": state} for state in ("ok", "unknown", "failing")
    ]
    assert sentences("hardware", *drives) == ["failing on nas failing"]
    checks = [
        {"name": "shop", "mesh": "alpha", "state": "down", "reason": "down from 3 of 3: 502"},
        {"name": "new", "mesh": "alpha", "state": "pending"},
    ]
    assert sentences("checks", *checks) == ["shop down: from 3 of 3: 502"]
    jobs = [
        {"id": state, "state": state, "command": "patch", "reason": "nas: exit 100"}
        for state in ("done", "failed")
    ]
    assert sentences("jobs", *jobs) == ["job patch failed: nas: exit 100"]


def test_check_that_nobody_probes_is_noted() -> None:
    unknown = {
        "subject": "api",
        "mesh": "alpha",
        "kind": "check",
        "reason": "secret tok is missing",
        "lost": True,
    }
    [found] = lines_of("unwatched", unknown)
    assert found.is_note and problem_sentence(found) == "check api not watched: secret tok is missing"
    assert all_healthy_text([found]) == "all healthy, but not watched: check api"
    never = lines_of("unwatched", {**ON_NAS, "subject": "/dev/sda", "reason": "no smartctl"})
    assert all_healthy_text(never) == "all healthy" and without_lasting_notes([found, *never], ()) == [found]


def test_gap_of_an_agent_without_root_names_the_data() -> None:
    gap = {**ON_NAS, "subject": "root", "reason": "denied"}
    assert sentences("unwatched", gap) == ["root-only data on nas not watched: denied"]


def test_check_that_is_down_with_all_its_hosts_is_a_note() -> None:
    rows = [
        {
            "name": name,
            "state": "down",
            "hosts": [{"node": each, "node_id": each, "absent": each == "a"} for each in hosts],
        }
        for name, hosts in (("files", "a"), ("shop", "ab"), ("far", ""))
    ]
    found = lines_of("checks", *rows, nodes=[NodeRow({"id": "a", "state": "dead"}, 0.0)])
    assert [(problem_sentence(each), each.is_note) for each in found] == [
        ("shop down", False),
        ("far down", False),
        ("files down with a dead host", True),
    ]


def test_line_that_is_down_is_one_trouble() -> None:
    line = {"hosts": [ON_NAS], "checks": ["api", "shop"], "detail": "502", "mesh": "alpha"}
    [said] = sentences("checks", *CHECKS.more_rows({"line_down": line}))
    assert said.startswith("line of nas down: all checks of public addresses fail on nas (502)")


def test_certificate_is_named_once_and_without_the_age_of_the_state() -> None:
    ending = {"name": "shop", "expiring": True, "since_ms": 120_000, "cert_expires_at_ms": 10**12}
    [said] = sentences("checks", {**ending, "state": "up", "cert_left_ms": 3 * 86_400_000})
    assert said.startswith("shop expiring: the certificate expires in 3 days")
    assert "expires in 13 h" in sentences("checks", {**ending, "state": "up", "cert_left_ms": 50_000_000})[0]
    expired = {**ending, "state": "down", "cert_left_ms": -1, "reason": "certificate: has expired"}
    assert LIST_VIEWS["checks"].items([expired], 0.0)[0].detail(0.0) == "certificate: has expired"


def test_many_rows_with_one_trouble_share_a_line() -> None:
    assert sentences("disks", *(disk(f"/{name}", "hanging") for name in "abc")) == [
        "3 disks hanging: /a on nas, /b on nas, /c on nas"
    ]


def test_full_disk_is_on_the_first_screen_and_its_key_leads_to_it() -> None:
    async def main() -> None:
        client = FakeClient(first_frame([row("nas", 1)]))
        client.daemon_rows = client.chain_rows = []
        client.lists["disks"] = [disk("/", "ok"), disk("/data", "full", "2 GiB free")]
        async with console(clients=[client], size=NORMAL, lookout=True) as here:
            await here.shows("nas  /data full  2m  2 GiB free")
            await here.press("7")
            await here.until(
                lambda: "/data" in (here.app.navigator.current.cursor_id() or ""), "the disk's row"
            )

    asyncio.run(main())


def test_service_counts_as_its_alert_judges_it() -> None:
    unit = {**ON_NAS, "kind": "unit", "name": "shop.service"}
    [ignored] = lines_of("daemons", {**unit, "state": "failed", "failing": False})
    assert ignored.is_note and problem_sentence(ignored) == "shop.service on nas failed; nothing is sent"
    [between_crashes] = lines_of("daemons", {**unit, "state": "running", "failing": True, "age_ms": 2000})
    assert (
        not between_crashes.is_note
        and problem_sentence(between_crashes) == "shop.service on nas crash looping"
    )


def test_row_that_is_not_understood_is_never_taken_for_well() -> None:
    [said] = sentences("disks", {**disk("/data", "full"), "used": "all of it"})
    assert said.startswith("/data on nas not understood")
