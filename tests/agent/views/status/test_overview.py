"""Tests of the list of problems in the whole fleet, at the top of the first screen."""

import asyncio
import os
import time
from pathlib import Path
from typing import Any

import pytest

from agent.alerts.records.holds import FLAPPING
from agent.views.drawing.spans import line_text
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.alerts import AlertRow, Alerts
from agent.views.lists.chains import Chains
from agent.views.lists.daemons import Daemons
from agent.views.status import overview as model
from agent.views.status.overview import NOTED, ProblemLine, notice, recovered_hosts_line
from agent.views.status.problem_text import problem_sentence, problem_summary
from tests.tui.console.console_fixture import NORMAL, WIDE, console
from tests.tui.console.fake_lists import chain, daemon
from tests.tui.console.fake_nodes import WALL_MS, delta, event, first_frame, row
from tui.console.last_used import AWAY_MS, LastUsed
from tui.model.fleet.problem_items import problem_items, problem_lines

DEAD: dict[str, Any] = {"state": "dead", "evidence": {"kind": "exited", "by": [], "text": "process gone"}}


def rows(*given: dict[str, Any]) -> list[NodeRow]:
    return [NodeRow(data, 0.0) for data in given]


def overview(nodes: Any, now: float, daemons: Any = (), chains: Any = (), **more: Any) -> list[ProblemLine]:
    return model.overview(nodes, now, lists={"daemons": daemons, "chains": chains}, **more)


def overview_lines(*given: dict[str, Any], cells: int = 100, **more: Any) -> list[str]:
    return [line_text(problem_sentence(each, cells)) for each in overview(rows(*given), 0.0, **more)]


def panel_lines(troubles: list[ProblemLine], cells: int, height: int) -> list[str]:
    return [line_text(line) for line, _ in problem_lines(problem_items(troubles), cells, height)]


def test_consoles_and_workstations_are_no_trouble() -> None:
    busy = row("laptop", 1, workstation=True, state="degraded", reason="disk 99 %")
    assert overview_lines(busy, row("alpha.console.2", 2, kind="console", **DEAD)) == []


def test_healthy_fleet_has_no_trouble_lines() -> None:
    well = [
        daemon("web", "alpha.broker.1", 1),
        daemon("old", "alpha.broker.1", 1, state="stopped", intent="stop"),
    ]
    draining = row("alpha.broker.2", 2, state="draining")
    assert overview_lines(row("alpha.broker.1", 1), draining, daemons=Daemons.read(well)) == []


def test_cause_is_on_a_narrow_screen_without_a_key() -> None:
    services = [
        daemon("noisy", "web-1", 1, errors_per_min=118, last_error="ERROR db-1 refused"),
        daemon("loud", "web-1", 1, errors_per_min=50, last_error=None),
        daemon(
            "late", "", 0, state=None, wanted=1, placed=0,
            reason="no node can run it: web-1 is cordoned, web-2 is cordoned",
            obstacle="web-1 is cordoned, web-2 is cordoned",
        ),
    ]  # fmt: skip
    files = [
        chain("backup.tar", 1, 3, pulls=[], held_back="no other node has room"),
        chain("lost.tar", 0, 2, pulls=[]),
        chain("coming.tar", 1, 2, pulls=[{"node": "web-2", "done": 1, "total": 9}]),
        chain("node/web-9", 0, 2, kind="chain", pulls=[]),
        chain("short.tar", 2, 3, pulls=[]),
    ]
    overdue = row("web-3", 3, state="draining", maintenance="maintenance", overdue=True)
    reported = overview_lines(overdue, daemons=Daemons.read(services), chains=Chains.read(files), cells=80)
    assert reported == [
        "late runs on 0 of 1 hosts 2h: web-1 is cordoned, web-2 is cordoned",
        "lost.tar without any copy: no copy is being made",
        "web-3 still out of service: maintenance",
        "noisy on web-1 logs errors: 118 a minute: ERROR db-1 refused",
        "backup.tar down to one copy: no other node has room",
    ]


def test_firing_alert_is_listed_unless_its_cause_is() -> None:
    fire = {"state": "firing", "since_ms": 60_000, "mesh": "alpha"}
    alerts = [
        {"id": "1", "name": "host down", "subject": "web-3", "text": "web-3 is dead", **fire},
        {"id": "2", "name": "room", "subject": "web-4", "text": "web-4: disk 94 %", **fire},
        {
            "id": "3",
            "name": "old",
            "subject": "web-5",
            "text": "web-5: reboot needed",
            **fire,
            "state": "acked",
        },
    ]
    reported = overview_lines(row("web-3", 3, since_ms=12_000, **DEAD), alerts=Alerts.read(alerts))
    assert reported[1:] == ["room 1m: web-4: disk 94 %"]
    assert "web-3 dead" in reported[0]


def test_one_cause_under_two_alerts_is_one_line_and_a_longer_name_hides_none() -> None:
    cut = {"state": "firing", "mesh": "alpha", "subject": "web-1", "text": "web-1 sees only 1 of 3 nodes"}
    alerts = Alerts.read([{"id": name, "name": name, **cut} for name in ("check failed", "host down")])
    _, line = overview_lines(row("web-10", 3, since_ms=12_000, **DEAD), alerts=alerts)
    assert "host down: web-1 sees only" in line
    failed = Daemons.read([daemon("proxy", "web-1", 1, state="crash_looping")])
    assert len(overview([], 0.0, daemons=failed, alerts=alerts)) == 2


def test_mesh_that_only_other_meshes_miss_is_a_note_and_a_problem_once_the_alert_fires() -> None:
    def problems(state: str, cut_from: list[str]) -> list[ProblemLine]:
        alert = {"name": "mesh down", "builtin": True, "subject": "shop", "state": state}
        alerts = Alerts.read([{**alert, "id": mesh, "mesh": mesh} for mesh in ("lab", "home")])
        shop = MeshRow({"mesh": "shop", "expired": False, "cut_from": cut_from}, 0.0)
        return overview([], 0.0, alerts=alerts, meshes={"shop": shop})

    [note] = problems("pending", ["home", "lab"])
    assert note.is_note and note.brief == "mesh shop is unreachable from home, lab"
    assert not problems("firing", ["home", "lab"])[0].is_note
    assert problems("over", []) == []


def test_cause_of_a_crash_comes_before_the_time_of_its_restart() -> None:
    reason = "exit status 1: OSError: [Errno 98] Address already in use"
    proxy = daemon("proxy", "web-2", 1, state="crash_looping", reason=reason, until_ms=60_000)
    for cells, printed in ((120, f"{reason}  retry in 1:00"), (80, "[Errno 98] Address already in use")):
        [line] = panel_lines(overview([], 0.0, daemons=Daemons.read([proxy])), cells, 1)
        assert printed in line and ("retry" in line) is ("retry" in printed)


def test_reason_that_does_not_fit_is_wrapped_unless_another_problem_needs_the_line() -> None:
    reason = "exit status 1: OSError: [Errno 98] Address already in use"
    proxy = daemon("proxy", "web-2", 1, state="crash_looping", reason=reason)
    first, second = panel_lines(overview([], 0.0, daemons=Daemons.read([proxy])), 70, 5)
    assert (
        "web-2  proxy crash looping" in first and "OSError: [Errno 98]" in first and second.endswith("in use")
    )
    notes = [notice(NOTED, "", f"note {number}") for number in range(4)]
    reported = panel_lines(overview([], 0.0, daemons=Daemons.read([proxy]), notes=notes), 80, 5)
    assert len(reported) == 5 and "Address already in use" in reported[0] and "note 3" in reported[4]


def test_worst_trouble_comes_first_and_names_lost_daemons() -> None:
    services = [
        daemon("billing", "web-1", 1, state="crash_looping", reason="exit status 3", until_ms=60_000),
        daemon("redis", "", 0, state=None, wanted=1, placed=0, reason="no node has 4G memory"),
        daemon("ledger", "web-3", 3, state=None, last_state="running"),
    ]
    reported = overview_lines(
        row("web-2", 2, state="degraded", reason="disk 97 % full"),
        row("web-4", 4, state="degraded", reason="cpu over 95 % for 15 s"),
        row("web-3", 3, since_ms=12_000, **DEAD),
        daemons=Daemons.read(services),
        notes=[
            notice(
                NOTED, "", "1 node runs stale code: u takes the code on its disk", "1 node runs stale code"
            )
        ],
    )
    assert reported[0] == "web-3 dead 12s: ran ledger; process gone"
    assert reported[2].startswith("redis runs on 0 of 1 hosts") and "no node has 4G memory" in reported[2]
    assert "billing on web-1 crash looping" in reported[1] and "exit status 3; retry in 1:00" in reported[1]
    assert "web-2 degraded" in reported[3] and "disk 97 % full" in reported[3]
    assert "web-4 busy" in reported[4] and "1 node runs stale code" in reported[5]


def test_many_in_the_same_trouble_are_one_line_with_as_many_names_as_fit() -> None:
    given = [row(f"web-{at}", at, **DEAD) for at in range(1, 41)]
    looping = [daemon(name, "web-50", 50, state="crash_looping") for name in ("a", "b", "c")]
    for cells in (60, 100, 200):
        reported = overview_lines(*given, cells=cells, daemons=Daemons.read(looping))
        assert len(reported) == 2 and all(len(line) <= cells for line in reported)
        assert reported[0].startswith("40 hosts dead: web-1, web-10") and "more" in reported[0]
        assert "3 services crash looping: a on web-50, " in reported[1]


def test_several_services_that_run_nowhere_are_told_in_the_plural() -> None:
    absent = [daemon(name, "", 0, state=None, wanted=1, placed=0) for name in ("a", "b", "c", "d")]
    [reported] = overview_lines(row("web-1", 1), daemons=Daemons.read(absent))
    assert reported.startswith("4 services do not run: a, b, c, d")


def test_crash_loop_is_listed_once_and_not_as_its_nodes_trouble() -> None:
    node = row("web-1", 1, state="degraded", reason="daemon billing crash-looping")
    looping = Daemons.read([daemon("billing", "web-1", 1, state="crash_looping")])
    assert (
        len(overview_lines(node, daemons=looping)) == 1
        and "billing" in overview_lines(node, daemons=looping)[0]
    )
    assert "web-1 degraded" in overview_lines(node)[0], "as long as nobody tells of the daemons the node does"


def test_only_what_began_since_the_last_look_is_new() -> None:
    old, new = row("web-1", 1, since_ms=9_000_000, **DEAD), row("web-2", 2, since_ms=60_000, **DEAD)
    seen = row("web-9", 9)

    def badges(*given: dict[str, Any], looked_ms: float | None = 3_600_000) -> list[str]:
        return [item.badge for item in problem_items(overview(rows(*given), 0.0), looked_ms)]

    assert badges(old, new, seen) == ["new", ""]
    assert badges(*({**old, "id": name, "name": name} for name in "abc"), new, seen) == ["1 new"]
    assert badges(old, new, seen, looked_ms=None) == ["", ""], "the first look ever"
    assert badges({**new, "since_ms": 2000}, row("web-9", 9, since_ms=2500)) == [""]


def test_node_that_has_just_joined_learns_since_when_others_are_as_they_are() -> None:
    fleet = Fleet()
    fleet.fold(
        first_frame([row("web-1", 1, state="degraded", since_ms=2_000), row("web-2", 2)], events=[]), 10.0
    )
    moved = event("node.changed", "web-1", -7200, id=f"{1:016x}", to="degraded")
    assert fleet.backfill_state_times([], WALL_MS, 10.0) == set()
    fleet.events.extend([moved])
    assert fleet.backfill_state_times(fleet.events.items, WALL_MS, 10.0) == {f"{1:016x}"}
    assert fleet.rows[f"{1:016x}"].since_ms(11.0) == 7_201_000
    fleet.fold(delta([row("web-1", 1, since_ms=0)]), 12.0)
    assert fleet.rows[f"{1:016x}"].since_ms(13.0) == 1_000, "another state began"


def test_recovered_nodes_are_listed_last() -> None:
    fleet = Fleet()
    fleet.fold(first_frame([row("web-1", 1), row("web-2", 2), row("web-3", 3, **DEAD)], events=[]), 0.0)
    reported = [(1, "dead", -600), (2, "degraded", -900), (3, "dead", -30), (2, "dead", -90_000)]
    fleet.events.extend(
        event("node.changed", f"web-{n}", at, id=f"{n:016x}", to=to) for n, to, at in reported
    )
    over = recovered_hosts_line(fleet.events.items, fleet.rows, WALL_MS, 3_600_000)
    assert over is not None and over.names == ("web-1 (was dead)", "web-2 (was degraded)")
    assert "2 hosts healthy again: web-1 (was dead), web-2 (was degraded)" in line_text(
        problem_sentence(over, 100)
    )
    assert recovered_hosts_line(fleet.events.items, fleet.rows, WALL_MS, 1_000) is None


def test_last_look_ends_with_the_console_or_with_a_pause(tmp_path: Path) -> None:
    now = [time.time() * 1000]
    file = tmp_path / "state" / "looked.at"
    first = LastUsed(file, lambda: now[0])
    assert first.ago_ms is None
    first.pressed()
    now[0] += 60_000
    first.pressed()
    first.save()
    os.utime(file, (now[0] / 1000, now[0] / 1000))
    now[0] += 7_200_000
    later = LastUsed(file, lambda: now[0])
    assert round(later.ago_ms or 0, -3) == 7_200_000
    now[0] += 1_000
    later.pressed()
    assert round(later.ago_ms or 0, -3) == 7_201_000, "one look goes on"
    now[0] += AWAY_MS + 1
    later.pressed()
    assert later.ago_ms == AWAY_MS + 1


@pytest.mark.slow
def test_key_of_a_trouble_opens_its_view() -> None:
    async def main() -> None:
        async with console(size=WIDE, lookout=True) as here:
            await here.shows("No response", "crasher crash looping")
            assert "[4] Services" in here.line("crasher crash looping")
            await here.press("4")
            await here.until(lambda: here.app.navigator.current.cursor_id() == f"{0x77B1E9:016x}/crasher")
            await here.press("r")
            await here.shows("alpha.broker.77b1e9/crasher", "starts at once; its crash count is reset")
            await here.press("enter")
            await here.until(lambda: here.client.ops)
            await here.press("-", "/", "=gamma", "enter", "1")
            await here.until(
                lambda: here.app.navigator.current.cursor_id() == f"{0x9E02F1:016x}", "the dead node"
            )

    asyncio.run(main())


def test_overview_leaves_room_for_nodes_at_80_columns() -> None:
    async def main() -> None:
        async with console(size=NORMAL, lookout=True) as here:
            await here.shows("crasher crash looping", "HOST", "alpha.gateway.4f1a77")

    asyncio.run(main())


def test_short_words_of_a_note_keep_its_countdown() -> None:
    sentence = "run echo a: b on web-1 is undone in 0:42 unless confirmed"
    assert [problem_summary(each) for each in overview([], 0.0, notes=[notice(0, "", sentence)])] == [
        sentence
    ]


def test_nodes_that_have_left_are_not_worded_as_remaining() -> None:
    trouble = ProblemLine(0, "leaving", ("web-1", "web-2"), "left", "nodes")
    assert problem_summary(trouble) == "2 nodes have left"


def test_few_services_with_different_errors_each_show_theirs() -> None:
    failed = [daemon(name, "web-1", 1, state="crash_looping", reason=f"no {name}") for name in "abc"]
    reported = overview_lines(row("web-1", 1), daemons=Daemons.read(failed))
    assert all(f"no {name}" in line for name, line in zip("abc", reported, strict=True))


def test_alert_whose_end_waits_says_that_its_thing_is_well() -> None:
    alert = {"id": "a1", "name": "host down", "subject": "web-1", "state": "firing", "text": "web-1 is dead"}
    rows = [AlertRow({**alert, "reason": reason}, 0.0) for reason in (None, FLAPPING.why)]
    assert [overview([], 0.0, alerts=[row])[0].reason for row in rows] == [
        "web-1 is dead",
        "web-1 is healthy again; it flaps, so its end waits",
    ]
