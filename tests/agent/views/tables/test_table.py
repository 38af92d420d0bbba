"""The pure model: locators, ages, tables, forecasts, the fold of frames."""

import itertools
import string
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.text import formatting, safe_text
from agent.views.drawing import glyphs
from agent.views.drawing.spans import fit, fit_pieces, justify, line_text, line_width
from agent.views.events.event_rows import RecentEvents
from agent.views.filters.locator import parse
from agent.views.fleet.fleet_columns import FLEET, fleet_facts, node_key
from agent.views.fleet.fleet_state import Fleet, FleetChange
from agent.views.fleet.node_row import NodeRow, node_rows
from agent.views.registry import VIEWS
from agent.views.status.status_lines import notices
from agent.views.tables.column_layout import layout
from agent.views.tables.table import CellContext
from discovery.text import clean
from tests.tui.console.fake_nodes import delta, event, events, first_frame, fleet, row
from tests.tui.model.host_page.printed_page import printed_page
from tests.tui.model.map_text import map_text
from tui.cli.text_table import nodes_table
from tui.model.header_bar.header import alarms
from tui.model.ops.blast_radius import forecast
from tui.model.ops.op_list import OpEntry, SentOps

# A shared machine may stop for longer than any example takes.
settings.register_profile("unhurried", deadline=None)
settings.load_profile("unhurried")


# -- the table


def table(rows: list[dict[str, Any]]) -> Any:
    made = VIEWS["fleet"].new_table()
    made.items = {item.id: item for item in node_rows(rows)}
    made.rebuild(0.0)
    return made


STATE = st.sampled_from(["alive", "dead", "degraded", "draining", "joining"])
STEP = st.tuples(st.integers(0, 9), STATE, st.floats(0, 1))


@given(st.lists(STEP, max_size=30), st.sampled_from(["", "state:alive", "sort:-cpu", "cpu>50 sort:name"]))
def test_updated_table_equals_a_new_one(steps: list[tuple[int, str, float]], line: str) -> None:
    view = Fleet()
    kept = VIEWS["fleet"].new_table()
    kept.items = view.rows
    kept.set_locator(parse(line), 0.0)
    for number, state, cpu in steps:
        name = f"alpha.broker.{number}"
        if state == "joining":
            change = view.fold({"rows": [], "gone": [f"{number + 1:016x}"]}, 0.0)
        else:
            change = view.fold({"rows": [row(name, number + 1, state=state, cpu=cpu, reason="r")]}, 0.0)
        kept.apply_changes(change.rows, change.gone, 0.0)
        fresh = VIEWS["fleet"].new_table()
        fresh.items = view.rows
        fresh.set_locator(parse(line), 0.0)
        assert kept.order == fresh.order
        assert kept.starts == fresh.starts
        assert [kept.at_line(y) for y in range(kept.lines)] == [
            (n, i) for n in fresh.order for i in range(fresh.height(view.rows[n]))
        ]
        assert kept.cursor in kept.order or not kept.order


def test_cursor_on_a_removed_row_keeps_its_position() -> None:
    made = table(fleet())
    made.move_to(3)
    after = made.order[4]
    del made.items[made.cursor]
    made.rebuild(0.0)
    assert made.cursor == after


def test_marks_outside_the_filter_are_kept_and_counted_as_targets() -> None:
    made = table(fleet())
    made.set_locator(parse("kind:gateway"), 0.0)
    made.mark_all()
    made.set_locator(parse("kind:broker"), 0.0)
    made.toggle(made.order[0])
    assert {item.kind for item in made.targets()} == {"gateway", "broker"}
    assert len(made.targets()) == 3


def test_rows_to_leave_out_are_marked_only_one_by_one() -> None:
    made = table(fleet())
    made.mark_all(lambda row: row.kind == "gateway")
    assert {item.kind for item in made.targets()} == {row.kind for row in made.items.values()} - {"gateway"}
    made.mark_all(lambda row: row.kind == "gateway")
    assert not made.marks


@given(st.integers(10, 400))
def test_layout_never_exceeds_the_screen_and_keeps_name_and_state(cells: int) -> None:
    items = node_rows(fleet())
    scenario = CellContext(facts=frozenset({"meshes", "daemons", "failures", "notes", "maintenance"}))
    placed = layout(FLEET, cells, scenario, items)
    assert all(a.x + a.width <= b.x for a, b in itertools.pairwise(placed))
    if placed:
        assert placed[-1].x + placed[-1].width <= cells
    if cells >= 40:
        assert {"name", "state"} <= {place.column.key for place in placed}
    for place in placed:
        for item in items:
            assert line_width(place.column.cell(item, scenario, place.width)) <= max(place.width, 4), (
                place.column.key
            )


def test_columns_without_room_are_dropped_by_priority() -> None:
    items = node_rows(fleet())
    scenario = CellContext(facts=frozenset({"notes"}))
    at = {cells: {p.column.key for p in layout(FLEET, cells, scenario, items)} for cells in range(30, 220)}
    assert {"cpu", "age", "notes", "mem"} <= at[80]
    assert {"disk", "failures"} <= at[80] and "addr" in at[200] and "addr" not in at[60]


def test_columns_about_agents_are_shown_only_where_hosts_differ() -> None:
    def keys(*rows: dict) -> set[str]:
        items = node_rows(list(rows))
        return {
            placed.column.key for placed in layout(FLEET, 200, CellContext(facts=fleet_facts(items)), items)
        }

    near = row("web-1", 1, kind="compute", rtt_ms=1.0)
    console = row("lab.console.2", 2, kind="console", rtt_ms=90.0, build="ffffffffffff")
    assert keys(near, console).isdisjoint({"kind", "rtt", "build"})
    assert keys(near, {**console, "kind": "gateway"}) >= {"kind", "rtt", "build"}


# -- ages and text


@pytest.mark.parametrize(
    ("ms", "shown"),
    [
        (None, "–"),
        (-5, "0s"),
        (0, "0s"),
        (59_999, "59s"),
        (60_000, "1m"),
        (3_600_000, "60m"),
        (7_200_000, "2h"),
        (172_800_000, "2d"),
        (10**15, "31709y"),
    ],
)
def test_age_is_short(ms: float | None, shown: str) -> None:
    if ms == 3_600_000:
        shown = "1h"
    assert formatting.age(ms) == shown


@pytest.mark.parametrize(
    ("ms", "shown"), [(260_000, "4:20"), (0, "0:00"), (-1, "0:00"), (3_723_000, "1:02:03")]
)
def test_countdown(ms: float, shown: str) -> None:
    assert formatting.countdown(ms) == shown


@given(st.text(), st.integers(1, 40))
def test_clean_text_fits_and_has_no_control_characters(raw: str, cells: int) -> None:
    text = clean(raw)
    assert clean(text) == text
    assert not any(ord(c) < 32 or 0x7F <= ord(c) < 0xA0 or c in "\u202e\u2066\u200f\ufeff" for c in text)
    assert safe_text.width(safe_text.elide(text, cells)) <= cells
    assert safe_text.width(safe_text.shorten(text, cells)) <= cells
    assert safe_text.width(safe_text.pad(text, cells)) <= cells
    if cells > 1:
        assert all(safe_text.width(line) <= cells for line in safe_text.wrap(text, cells))


def test_names_are_elided_in_the_middle_only_when_too_long() -> None:
    assert safe_text.elide("alpha.broker.11c3a0", 19) == "alpha.broker.11c3a0"
    short = safe_text.elide("alpha.broker.11c3a0", 14)
    assert short.startswith("alpha") and short.endswith("11c3a0") and len(short) == 14


def test_sentences_end_at_a_word() -> None:
    assert safe_text.shorten("cpu over 95 % for 15 s", 14) == "cpu over 95 …"
    assert safe_text.shorten("to gateway.860942, heard", 14) == "to gate…60942,"
    assert safe_text.shorten("to gateway.860942 heard", 18) == "to gateway.860942…"
    assert safe_text.shorten("to gateway.860942", 16) == "to gate…y.860942"


@given(st.lists(st.integers(0, 1000) | st.none(), max_size=80), st.integers(0, 60))
def test_sparkline_is_as_wide_as_asked_and_shows_the_highest(history: list[int | None], cells: int) -> None:
    line = glyphs.spark(history, cells)
    assert len(line) == cells
    known = [v for v in history if v is not None]
    if cells and known:
        assert (
            max(line, key=lambda c: glyphs.UNICODE.spark.find(c))
            == glyphs.UNICODE.spark[max(known) * 8 // 1001]
        )


@given(st.floats(0, 1), st.integers(1, 30))
def test_bar_is_as_wide_as_asked(value: float, cells: int) -> None:
    filled, rest = glyphs.bar(value, cells)
    assert len(filled) + len(rest) == cells


@given(st.lists(st.text(string.ascii_letters + "日é", max_size=9), max_size=6), st.integers(0, 40))
def test_lines_are_fitted_exactly(parts: list[str], cells: int) -> None:
    line = [(part, "text") for part in parts]
    exact = line_width(fit(line, cells))
    assert exact == cells or (exact == cells - 1 and "日" in "".join(parts))
    kept = fit_pieces([[piece] for piece in line], cells, (" ", "text"))
    assert line_width(kept) <= cells


def test_justified_line_without_room_drops_the_right_end() -> None:
    assert line_text(justify([("left", "text")], [("right", "text")], 12)) == "left   right"
    assert line_text(justify([("left", "text")], [("right", "text")], 8)) == "left    "


# -- rows and frames


def test_ages_grow_after_receipt_and_old_data_is_marked() -> None:
    item = NodeRow(row("alpha.broker.1", 1, last_seen_ms=400, since_ms=1000, period_ms=5000), 100.0)
    assert item.age_ms(100.0) == 400
    assert item.age_ms(112.0) == 12_400
    assert not item.is_stale(112.0)
    assert item.is_stale(115.0)
    assert item.since_ms(101.0) == 2000


def test_history_goes_on_with_live_frames_a_sample_a_period() -> None:
    item = NodeRow(row("alpha.broker.1", 1, history=[100, None, 300], cpu=0.3), 0.0)
    bare = {k: v for k, v in row("alpha.broker.1", 1).items() if k != "history"}
    item.update(bare | {"cpu": 0.5}, 5.0)
    assert item.history == [100, None, 300, 500]
    item.update(bare | {"cpu": 0.6}, 6.0)
    assert item.history == [100, None, 300, 600]
    for at in range(200):
        item.update(bare | {"cpu": 0.1}, 10.0 + 5 * at)
    assert len(item.history) == 60


def test_full_frame_replaces_rows_and_delta_changes_them() -> None:
    view = Fleet()
    view.fold(first_frame(), 0.0)
    assert view.by_state()["alive"] == 8
    view.fold(delta([row("alpha.gateway.4f1a77", 0x4F1A77, state="dead")], gone=[f"{0x9E02F1:016x}"]), 1.0)
    assert view.by_state("alpha") == {"alive": 3, "degraded": 1, "draining": 1, "updating": 1, "dead": 1}
    change = view.fold(first_frame([row("beta.x.1", 5)]), 2.0)
    assert list(view.rows) == ["0000000000000005"]
    assert view.meshes() == {"beta": 1}
    assert len(change.gone) == 13


_KEYS = [
    "id",
    "name",
    "cpu",
    "state",
    "tags",
    "evidence",
    "daemons",
    "history",
    "by",
    "mesh",
    "publisher",
    "nodes",
]
_KEYS += ["impostors", "expired", "backbone", "expires_in_ms", "rtt_ms"]


@given(
    st.dictionaries(
        st.sampled_from(["full", "me", "rows", "gone", "events", "counters", "at_ms", "meshes"]),
        st.recursive(
            st.none() | st.booleans() | st.floats() | st.text(max_size=4),
            lambda c: (
                st.lists(c, max_size=3)
                | st.dictionaries(
                    st.text(max_size=4) | st.sampled_from(_KEYS),
                    c,
                    max_size=4,
                )
            ),
            max_leaves=12,
        ),
    )
)
@pytest.mark.slow
def test_any_frame_is_folded_without_an_error(frame: dict[str, Any]) -> None:
    view = Fleet()
    view.fold(first_frame(), 0.0)
    view.fold(frame, 1.0)
    made = VIEWS["fleet"].new_table()
    made.items = view.rows
    made.rebuild(1.0)
    VIEWS["fleet"].row_texts([view.rows[node] for node in made.order], 1.0)
    meshes = view.directory.rows
    map_text(view)
    VIEWS["meshes"].row_texts(list(meshes.values()), 1.0)
    notices(view, 0.0)
    alarms(view)


def test_changes_of_one_paint_are_taken_together() -> None:
    first = FleetChange({"a"}, {"b"}, 1)
    first.merge(FleetChange({"b"}, {"a"}, 2, True, True, True))
    assert first.rows == {"a", "b"} and first.gone == {"a"} and first.events == 3 and first.full
    assert first.meshes and first.has_state_changes


def test_event_log_is_bounded_and_numbers_go_on() -> None:
    log = RecentEvents(capacity=3)
    log.extend(events()[:2])
    log.extend(events()[:4])
    assert [e.key for e in log.items] == [1, 2, 3] and log.next_key == 4


def test_evidence_of_a_death_reads_as_what_is_known() -> None:
    exited, silent = (
        NodeRow(
            row(
                "a.b.c",
                1,
                state="dead",
                mesh="a",
                evidence={"kind": kind, "by": ["a.x.1", "a.y.2"], "text": "t"},
            ),
            0.0,
        )
        for kind in ("exited", "silent")
    )
    assert exited.reason == "process has exited, or a firewall closed its port; seen by x.1, y.2"
    assert silent.reason.startswith("no answer to x.1, y.2")


# -- forecasts


@pytest.mark.parametrize(
    ("targets", "verb", "printed", "danger", "needs_count"),
    [
        (["alpha.broker.11c3a0"], "kill", [], False, False),
        (["alpha.gateway.4f1a77"], "kill", ["the last gateway of alpha"], True, True),
        (["alpha.gateway.4f1a77"], "drain", ["the last gateway of alpha"], False, False),
        (["gamma.console.6b2f00"], "kill", ["every host of gamma: the mesh shuts down"], True, True),
        (
            ["alpha.console.31aa90"],
            "kill",
            ["the last console of alpha", "this console is connected to"],
            True,
            True,
        ),
        (["alpha.console.31aa90"], "update", ["it reconnects after the restart"], False, False),
        (["alpha.broker.11c3a0", "alpha.broker.77b1e9"], "update", [], False, True),
        (["beta.broker.d2c9f0"], "kill", ["no recent data about beta.broker.d2c9f0"], False, False),
    ],
)
def test_forecast_warns_of_losses(
    targets: list[str], verb: str, printed: list[str], danger: bool, needs_count: bool
) -> None:
    ids = [r["id"] for r in fleet() if r["name"] in targets]
    reported = forecast(fleet(), ids, verb, attached=f"{0x31AA90:016x}")
    assert len(reported.warnings) == len(printed), reported.warnings
    assert all(part in warning for part, warning in zip(printed, reported.warnings, strict=True))
    assert (reported.danger, reported.must_type_count) == (danger, needs_count)


@pytest.mark.parametrize(
    ("name", "verb", "effect"),
    [
        ("alpha.compute.9e02f1", "kill", "is dead"),
        ("alpha.compute.c80d15", "update", "restarts with the newer version installed"),
        ("alpha.broker.11c3a0", "update", "already runs the installed version"),
        ("alpha.broker.0ad412", "resume", "takes work again"),
        ("alpha.broker.0ad412", "drain", "is already draining"),
        ("alpha.broker.11c3a0", "kill", "its agent exits"),
    ],
)
def test_forecast_lists_the_effect_on_each_target(name: str, verb: str, effect: str) -> None:
    ids = [r["id"] for r in fleet() if r["name"] == name]
    assert effect in forecast(fleet(), ids, verb).lines[0][1]


def test_forecast_is_as_old_as_its_oldest_row_and_unknown_without_an_age() -> None:
    rows = node_rows(fleet(), 50.0)
    ids = [r.id for r in rows if r.name in ("alpha.broker.11c3a0", "alpha.compute.5d20bb")]
    assert forecast(rows, ids, "kill", now=51.0).data_age_ms == 3000
    assert forecast([row("a.b.c", 7, last_seen_ms=None)], [f"{7:016x}"], "kill").data_age_ms is None


def test_forecast_of_a_target_outside_the_view_says_that_nothing_is_known() -> None:
    reported = forecast(fleet(), ["00000000000000ff"], "kill")
    assert reported.count == 1 and "not in this view" in reported.lines[0][1]


# -- ops


def test_unexpected_op_result_is_unknown() -> None:
    entry = OpEntry("kill", "1", "n", 0.0)
    entry.finish({"result": "fine"}, 1.0)
    assert entry.result == "unknown" and not entry.succeeded


def test_tray_keeps_failed_ops_until_seen() -> None:
    holder = SentOps([OpEntry("kill", "1", "n", 0.0), OpEntry("kill", "2", "m", 0.0)])
    holder.entries[0].finish({"result": "done"}, 1.0)
    holder.entries[1].finish({"result": "refused", "reason": "no"}, 1.0)
    assert len(holder.tray_entries(2.0)) == 2
    assert [e.target for e in holder.tray_entries(100.0)] == ["2"]
    holder.mark_seen()
    assert holder.tray_entries(100.0) == []


@pytest.mark.parametrize(
    ("verb", "name", "later", "stays"),
    [
        ("cordon", "a.b.c", {}, True),
        ("cordon", "a.b.c", {"cordoned": True}, False),
        ("drain", "a.b.c", {"state": "draining"}, False),
        ("kill", "a.b.c", {"state": "dead"}, False),
        ("start", "a.b.c", {}, False),
        ("start", "a.b.c/web", {}, True),  # the program, not the node
        ("update", "a.b.c", {}, True),
        ("apply", "mesh a", {}, True),
    ],
)
def test_failed_op_leaves_the_tray_once_what_it_was_for_is_so(
    verb: str, name: str, later: dict[str, Any], stays: bool
) -> None:
    model = Fleet()
    model.fold({"full": True, "rows": [row("a.b.c", 7, **later)]}, 0.0)
    holder = SentOps([OpEntry(verb, f"{7:016x}", name, 0.0)])
    holder.entries[0].finish({"result": "refused", "reason": "no"}, 1.0)
    holder.settle(model, 2.0, 2000.0)
    assert len(holder.tray_entries(2.0)) == 1, "it is shown for a while in any case"
    holder.settle(model, 100.0, 100_000.0)
    assert len(holder.tray_entries(100.0)) == stays


def test_failed_apply_leaves_the_tray_once_it_was_done_here_or_elsewhere() -> None:
    def refused() -> SentOps:
        holder = SentOps([OpEntry("apply", "1", "mesh alpha", 0.0)])
        holder.entries[0].finish({"result": "refused", "reason": "superseded"}, 1.0)
        return holder

    model, holder = Fleet(), refused()
    holder.entries.append(OpEntry("apply", "2", "mesh alpha", 3.0))
    holder.entries[1].finish({"result": "done"}, 4.0)
    holder.settle(model, 5.0, 5000.0)
    assert [entry.result for entry in holder.tray_entries(5.0)] == ["done"]

    for at_ms, left in ((500, 1), (60_000, 0)):  # the one that was there before, and a newer one
        holder = refused()
        applied = {"kind": "spec.applied", "mesh": "alpha", "node": "a", "at_ms": at_ms}
        model.fold({"full": True, "rows": [], "events": [applied]}, 0.0)
        holder.settle(model, 100.0, 100_000.0)
        assert len(holder.tray_entries(100.0)) == left


def test_old_failure_takes_one_line_with_its_age_and_the_key_that_clears_it() -> None:
    holder = SentOps([OpEntry("restart", "1", "web-1/nginx", 0.0)])
    holder.entries[0].finish({"result": "refused", "code": "failed", "reason": "bad directive " * 6}, 0.0)
    assert len(holder.tray_lines(1.0, 80, 4)) > 1
    (line,) = holder.tray_lines(240.0, 80, 4)
    assert line_text(line) == " restart web-1/nginx  failed, 4m ago  o shows and clears"


def test_tray_with_many_ops_counts_them_and_lists_failures_first() -> None:
    holder = SentOps([OpEntry("kill", str(at), f"alpha.broker.{at}", 0.0) for at in range(9)])
    holder.entries[7].finish({"result": "refused", "reason": "role"}, 0.1)
    holder.entries[3].finish({"result": "done", "took_ms": 7}, 0.1)
    lines = [line_text(line) for line in holder.tray_lines(1.0, 80, 4)]
    assert "2 of 9 finished: 1 done, 1 refused" in lines[0]
    assert any("refused: role" in line for line in lines[1:])
    assert len(lines) <= 4


# -- headless views


def test_busy_node_stands_below_one_with_worse_trouble_and_above_the_well() -> None:
    reported = [
        ("a", "alive", ""),
        ("busy", "degraded", "cpu over 95 % for 15 s, loop late by 500 ms or more for 15 s"),
        ("looping", "degraded", "cpu over 95 % for 15 s, daemon web crash-looping"),
        ("full", "degraded", "memory over 95 % for 15 s"),
        ("drained", "draining", "drain"),
        ("x", "dead", ""),
    ]
    rows = node_rows(
        row(name, at, state=state, reason=why) for at, (name, state, why) in enumerate(reported, 1)
    )
    order = [item.name for item in sorted(rows, key=node_key)]
    assert order == ["x", "full", "looping", "busy", "drained", "a"]


def test_trouble_key_puts_unknown_states_first() -> None:
    assert node_key(NodeRow(row("a.b.c", state="weird"), 0.0)) < node_key(
        NodeRow(row("a.b.c", state="degraded"), 0.0)
    )


def test_notices_are_gravest_first_and_forget_old_news() -> None:
    view = Fleet()
    view.fold(first_frame(), 0.0)
    reported = event("wire.incompatible", "x.y.z", 0, addr="10.0.0.9:1", theirs=2, ours=1)
    view.fold(delta(events=[reported]), 0.0)
    at = reported["at_ms"]
    assert "incompatible node 10.0.0.9:1" in notices(view, at)[0]
    assert all("incompatible" not in line for line in notices(view, at + 3_600_000))
    assert [printed.split()[0] for printed in notices(view, at)[-2:]] == ["9", "3"]


def test_disk_that_fills_up_has_its_figure_in_a_narrow_terminal() -> None:
    def titles(disk: float) -> list[str]:
        rows = node_rows([row("alpha.broker.1", 1, disk=disk), row("alpha.broker.2", 2, disk=0.2)])
        scenario = CellContext(facts=fleet_facts(rows) | {"daemons", "failures", "notes", "meshes"})
        return [placed.column.title for placed in layout(FLEET, 56, scenario, rows)]

    assert "DISK" not in titles(0.5) and "DISK" in titles(0.97)


def test_fleet_shows_both_directions_of_the_network_or_none_and_short_names_leave_room() -> None:
    figures = {
        "net_in_bytes_s": 900,
        "net_out_bytes_s": 80,
        "temperature": 41.0,
        "patches": 3,
        "uptime_ms": 9e6,
    }
    rows = node_rows([row("nas", 1, **figures), row("web-1", 2, **figures)])
    scenario = CellContext(facts=fleet_facts(rows))
    at = {cells: {p.column.title for p in layout(FLEET, cells, scenario, rows)} for cells in range(60, 110)}
    assert all(("IN" in titles) == ("OUT" in titles) for titles in at.values())
    assert {"TEMP", "PATCHES", "UP"} <= at[80] and "IN" in at[100]


def test_page_tells_what_the_node_did_and_why() -> None:
    deed = event(
        "placement.moved", "alpha.broker.1", -5, target="orders", reason="moved off web1: it scores 0.31"
    )
    reported = printed_page(row("alpha.broker.1", 1), {"did": [deed]})
    assert "Recent actions" in reported and "orders" in reported and "it scores 0.31" in reported


@pytest.mark.parametrize(
    ("reported", "word"),
    [
        ({"reason": "drain: 1 daemon running (web)", "deadline_ms": 9000}, "draining"),
        ({"reason": "drained"}, "drained"),
        ({"reason": "entering maintenance", "maintenance": "entering_maintenance"}, "draining"),
        ({"reason": "maintenance", "maintenance": "maintenance"}, "drained"),
        ({"reason": "drain failed: left", "maintenance": "drain_failed"}, "draining"),
    ],
)
def test_node_that_is_empty_by_now_is_drained_and_no_longer_draining(
    reported: dict[str, Any], word: str
) -> None:
    data = row("a.b.c", 7, state="draining", **reported)
    assert NodeRow(data, 0.0).word == word
    table = nodes_table([data])
    assert f"▽ {word}" in table and table.count("maintenance") <= 1
    view = Fleet()
    view.fold({"full": True, "rows": [data]}, 0.0)
    assert f"▽ {word} " in printed_page(data, {}).splitlines()[1]
    assert f"▽ {word} " in map_text(view)
