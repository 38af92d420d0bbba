"""Tests of the fleet at an earlier time, computed from the kept events, and of the Events view when it is moved back
in time."""

import asyncio
from typing import Any

import pytest

from agent.views.drawing.spans import line_text
from agent.views.events.event_rows import EventRow, RecentEvents
from discovery.errors import Refused
from discovery.lifecycle import THERE_BEFORE
from tests.tui.console.console_fixture import NORMAL, WIDE, console
from tests.tui.console.fake_nodes import WALL_MS, event, events, first_frame, fleet
from tui.model.fleet.fleet_at_time import LiveNode, fleet_at, past_lines, state_counts
from tui.model.fleet.past_loads import RECORD_MAX_AGE_MS, PastLoad, PastLoads


def state_change(
    at_s: float, name: str, old: str | None, new: str, kind: str = "node.changed"
) -> dict[str, Any]:
    return event(kind, name, at_s, id=name, **{"from": old, "to": new})


def log(*documents: dict[str, Any]) -> list[EventRow]:
    return [EventRow(document, key) for key, document in enumerate(documents)]


TOLD = log(
    state_change(0, "a.b.1", None, "alive", "node.joined"),
    state_change(10, "a.b.2", None, "alive", "node.joined"),
    state_change(20, "a.b.1", "alive", "degraded"),
    state_change(30, "a.b.3", "alive", "draining"),
    event("node.evicted", "a.b.2", 40, id="a.b.2", source="left"),
    state_change(50, "a.b.1", "degraded", "alive"),
)


def states_at(key: int, live: dict[str, LiveNode] | None = None) -> dict[str, str]:
    return {node.id: node.state for node in fleet_at(TOLD, key, live or {})[0]}


def test_past_fleet_uses_no_later_events() -> None:
    assert states_at(1) == {"a.b.1": "alive", "a.b.2": "alive", "a.b.3": "alive"}
    assert states_at(2) == {"a.b.1": "degraded", "a.b.2": "alive", "a.b.3": "alive"}
    assert states_at(4) == {"a.b.1": "degraded", "a.b.3": "draining"}
    assert states_at(5) == {"a.b.1": "alive", "a.b.3": "draining"}
    found, moment = fleet_at(TOLD, 4)
    assert moment == WALL_MS + 40_000
    assert {node.id: node.state_age_ms for node in found} == {"a.b.1": 20_000, "a.b.3": 10_000}


def test_node_that_was_not_in_view_yet_is_not_shown() -> None:
    assert "a.b.2" not in states_at(0)
    found = log(TOLD[0].data, {**TOLD[1].data, "reason": THERE_BEFORE})
    assert [node.id for node in fleet_at(found, 0)[0]] == ["a.b.1", "a.b.2"], "who tells had just come itself"


def test_state_before_any_event_is_what_the_next_one_came_from_and_its_age_is_unknown() -> None:
    [_, third] = sorted(fleet_at(TOLD, 0)[0], key=lambda node: node.id)
    assert (third.id, third.state, third.state_age_ms) == ("a.b.3", "alive", None)
    came = log(
        state_change(0, "a.b.1", None, "alive", "node.joined"), event("node.evicted", "a.b.9", 5, id="a.b.9")
    )
    assert {node.id: node.state for node in fleet_at(came, 0)[0]} == {"a.b.1": "alive", "a.b.9": ""}


def test_node_without_events_is_known_only_where_its_state_began_before() -> None:
    old = LiveNode("a.b.7", "a", "alive", WALL_MS - 60_000)
    young = LiveNode("a.b.8", "a", "alive", WALL_MS + 45_000)
    unknown = LiveNode("a.b.9", "a", "alive", None)
    live = {now.name: now for now in (old, young, unknown)}
    found = states_at(4, live)
    assert (found["a.b.7"], found["a.b.8"], found["a.b.9"]) == ("alive", "", "")


def test_present_state_that_began_after_the_last_event_counts() -> None:
    at_s = {"before": 5, "after": 25, "later": 35}
    for when, state in (("before", "degraded"), ("after", "draining"), ("later", "degraded")):
        live = {"a.b.1": LiveNode("a.b.1", "a", "draining", WALL_MS + at_s[when] * 1_000)}
        assert states_at(3, live)["a.b.1"] == state, when


def test_expired_mesh_leaves_its_nodes_unknown() -> None:
    reported = log(
        state_change(0, "a.b.1", None, "alive", "node.joined"),
        state_change(1, "c.b.1", None, "alive", "node.joined"),
        event("mesh.expired", "c.b.1", 2, id=None, node=None, mesh="c"),
    )
    found, _ = fleet_at(reported, 2)
    assert {node.id: node.state for node in found} == {"a.b.1": "alive", "c.b.1": ""}
    assert line_text(state_counts(found)) == "●1 –1"


def test_past_fleet_names_its_source_and_counts_the_rest() -> None:
    found, moment = fleet_at(TOLD, 2)
    lines = [
        line_text(line)
        for line in past_lines(found, moment, "a.gateway.1", 66, 4, load_status="loads: loading")
    ]
    assert "from events stored by a.gateway.1" in lines[0] and lines[1].endswith("loads: loading")
    assert lines[-1].strip() == "and 2 more" and len(lines) == 4
    assert "◐ a.b.1  degraded" in lines[2] and set(lines[2].split()[4:]) == {"–"}


# --- loads


def loads(*rows: dict[str, Any], silent: tuple[str, ...] = ()) -> PastLoads:
    return PastLoads.read({"rows": list(rows), "silent": list(silent)}, WALL_MS)


def load_row(node: str, *samples: tuple[float, int | None], **changes: Any) -> dict[str, Any]:
    listed = [[WALL_MS + int(at * 1000), cpu, 400, None, 1, 2] for at, cpu in samples]
    return {"node_id": node, "from_replica": None, "samples": listed} | changes


def test_load_at_a_time_is_the_last_one_recorded_before_it() -> None:
    model = loads(load_row("n", (-100, 100), (-40, 200), (-5, 300)))
    for at_s, cpu, age_ms in ((-100, 0.1, 0), (-41, 0.1, 59_000), (-40, 0.2, 0), (-6, 0.2, 34_000)):
        load = model.at(WALL_MS + at_s * 1000)["n"]
        assert (load.cpu, load.age_ms, load.running, load.total) == (cpu, age_ms, 1, 2)
    assert model.at(WALL_MS - 101_000) == {}


def test_load_recorded_long_before_the_moment_is_not_shown() -> None:
    model = loads(load_row("n", (-RECORD_MAX_AGE_MS / 1000 - 10, 100)))
    assert model.at(WALL_MS - 10_000)["n"].cpu == 0.1
    assert model.at(WALL_MS - 9_999) == {}
    assert "no loads recorded at that time" in model.status_text(WALL_MS - 9_999)


def test_invalid_loads_are_skipped() -> None:
    rubbish: list[Any] = [
        None,
        3,
        {"node_id": 5},
        {"node_id": "a"},
        {"node_id": "b", "samples": [7, [], ["x"] * 6]},
    ]
    bad = {"node_id": "c", "from_replica": 3, "samples": [[WALL_MS, "9", 2_000, -1, True, [1]]]}
    model = loads(*rubbish, bad, silent=(1, "", "\x1b[31mx"))  # type: ignore[arg-type]
    assert model.at(WALL_MS) == {"c": PastLoad(None, None, None, None, None, 0, "3")}


def test_loads_have_their_age_and_dead_nodes_have_none() -> None:
    events = log(
        state_change(0, "a.b.1", None, "alive", "node.joined"),
        state_change(1, "a.b.2", None, "alive", "node.joined"),
        state_change(2, "a.b.2", "alive", "dead"),
        state_change(3, "a.b.3", None, "alive", "node.joined"),
    )
    model = loads(load_row("a.b.1", (-30, 250)), load_row("a.b.2", (-1, 900), from_replica="a.b.9"))
    for key, second in ((1, "90%   40%     –      1/2    2s"), (3, "–     –     –        –     –")):
        found, moment = fleet_at(events, key)
        assert moment is not None
        at = model.at(moment)
        lines = [line_text(line) for line in past_lines(found, moment, "a.b.9", 76, 20, loads=at)]
        rows = {line.split()[1]: line for line in lines if "a.b." in line and line[1] in "●✕"}
        assert second in rows["a.b.2"], lines
        assert ("from a copy of its chain on a.b.9: a.b.2" in lines[-1]) is (key == 1)
        assert "25%   40%" in rows["a.b.1"]
    assert set(rows["a.b.3"].split()[4:]) == {"–"}


def test_load_columns_are_dropped_before_names_are_cut() -> None:
    found, moment = fleet_at(log(state_change(0, "alpha.compute.9e02f1", None, "alive", "node.joined")), 0)
    for cells, there, away in (
        (78, {"DISK", "DAEMONS"}, set()),
        (70, {"DISK"}, {"DAEMONS"}),
        (60, set(), {"DISK", "DAEMONS"}),
    ):
        lines = [line_text(line) for line in past_lines(found, moment, "g", cells, 20)]
        words = set(lines[2].split())
        assert there | {"CPU", "MEM", "AGE"} <= words and not away & words
        assert "alpha.compute.9e02f1" in lines[3] and max(map(len, lines)) <= cells


def test_backfill_takes_only_what_meets_the_events_held_and_has_room() -> None:
    kept = [state_change(at, f"a.b.{at}", None, "alive") for at in range(8)]
    held = RecentEvents(6)
    held.extend(kept[5:])
    assert held.backfill(kept[:3]) == 0
    assert held.backfill(kept) == 3
    assert [item.fields.node for item in held.items] == [f"a.b.{at}" for at in range(2, 8)]
    held.extend([state_change(9, "a.b.9", None, "alive")])
    assert held.items[-1].fields.node == "a.b.9" and len({item.id for item in held.items}) == 6


# --- on the screen


@pytest.mark.slow
def test_events_are_scrubbed_back_with_the_fleet_as_it_was_and_to_now_again() -> None:
    async def main() -> None:
        for size in (WIDE, NORMAL):
            async with console(size=size) as here:
                await here.press("0")
                await here.shows(" of 12  v all", "left: shut down")
                await here.press("]")
                await here.shows("already at the present")
                await here.press("[", "[")
                await here.shows(
                    "all  as of ",
                    "from events stored by alpha.console.31aa90",
                    "loads as recorded at that time",
                )
                await here.until(
                    lambda: "updating" not in here.line("5d20bb  "), "what came later to be away"
                )
                await here.press("]", "]", "]")
                await here.shows("following")
                await here.hides("as of ")

    asyncio.run(main())


@pytest.mark.slow
def test_scrubbing_asks_once_for_what_the_agent_keeps_from_before() -> None:
    async def main() -> None:
        late = first_frame(fleet(), events=events()[6:])
        async with console(late, size=WIDE) as here:
            await here.press("0")
            await here.shows("Events 6 ", "left: shut down")
            await here.press("[")
            await here.shows(" of 12  v all")
            await here.press("[", "[", "[", "[", "[")
            await here.shows("as of ")
            await here.shows("loads as recorded at that time")
            assert [asked for asked in here.client.polled if asked.startswith("events")] == ["events 4096"]

    asyncio.run(main())


@pytest.mark.slow
def test_loads_of_a_moment_are_shown_as_recorded_and_asked_for_once_however_long_a_key_is_held() -> None:
    async def main() -> None:
        async with console(size=WIDE) as here:
            await here.press("0")
            await here.shows(" of 12  v all")
            await here.press(*"[[[[]]][[[")
            await here.shows("97%   70%   51%    1s")
            assert "–     –     –     –" in here.line("4f1a77  alive")
            await here.press("]")
            await here.shows("98%   71%   51%   20s")
            await here.press("]")
            await here.shows("98%   71%   51%   48s")
            assert len([asked for asked in here.client.polled if asked.startswith("past")]) == 1

    asyncio.run(main())


@pytest.mark.slow
def test_unavailable_loads_are_reported() -> None:
    async def main() -> None:
        async with console(size=WIDE) as here:
            here.client.past_rows = Refused("unknown_method", "a: its build does not know past")
            await here.press("0")
            await here.shows(" of 12  v all")
            await here.press("[", "[")
            await here.shows("loads: a: its build does not know past")
            assert "–     –     –     –" in here.line("77b1e9  degraded")

    asyncio.run(main())
