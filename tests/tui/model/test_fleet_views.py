"""Tests of the models of daemons, failures and logs: order, ages, countdowns, missing nodes, and harmless output of
hostile lines."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.text.log_levels import level_of
from agent.views.drawing.spans import line_text
from agent.views.events.logs import (
    LEVELS,
    LogBuffer,
    LogSource,
    highlight,
    min_level,
    selected_sources,
    sources_locator,
    with_min_level,
)
from agent.views.filters.locator import Locator
from agent.views.fleet.node_detail import node_detail
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.daemons import Daemons, resources_text
from agent.views.lists.failures import Failures
from agent.views.registry import VIEWS, parse_locator
from agent.views.tables.polled_rows import SILENT_RETENTION_S, STALE_S
from tests.tui.console.fake_lists import daemon, daemons, failure, failures, log_of
from tests.tui.console.fake_nodes import row
from tests.tui.model.host_page.printed_page import printed_page
from tui.cli.text_table import list_table
from tui.model.host_page import node_sections
from tui.model.host_page.node_details import NodeDetails
from tui.model.host_page.replica_sections import held_chains
from tui.model.ops.blast_radius import forecast

WEB = LogSource("a1", "alpha.broker.a1", "alpha", "web")


def names(view: str, rows: list[dict[str, Any]], line: str = "") -> list[str]:
    return [item["name"] for item in VIEWS[view].select_documents(rows, parse_locator(f"{view} {line}"))]


def test_daemons_with_trouble_come_first_and_stopped_ones_last() -> None:
    found = names("daemons", daemons())
    assert found[:5] == ["crasher", "hang", "flaky", "batch", "ingest"]
    assert found[-1] == "old"


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("state:crash", ["crasher"]),
        ("health:unhealthy,degraded", ["hang", "ingest"]),
        ("restarts>2", ["crasher", "flaky"]),
        ("saturation>90", ["web"]),
        ("next<1m", ["flaky"]),
        ("trouble:yes !held_back:cordoned", ["crasher", "hang", "flaky", "ingest"]),
        ("@beta", ["indexer"]),
        ("behind", ["ingest"]),
    ],
)
def test_daemon_filter_selects_exactly_these(line: str, found: list[str]) -> None:
    assert names("daemons", daemons(), line) == found


def test_backoff_counts_down_by_the_viewers_clock_and_stops_at_now() -> None:
    [one] = Daemons.read([daemon("x", "alpha.b.1", 1, state="backing_off", until_ms=3_400)], 100.0)
    assert [one.restart_text(now) for now in (100.0, 102.0, 103.4, 200.0)] == [
        "in 0:04",
        "in 0:02",
        "now",
        "now",
    ]
    [running] = Daemons.read([daemon("x", "alpha.b.1", 1, until_ms=3_400)])
    assert running.restart_text(0.0) == ""


def test_daemon_that_should_run_and_does_not_says_why() -> None:
    [held] = Daemons.read([daemon("x", "alpha.b.1", 1, state="stopped", held_back="cordoned")])
    [mute] = Daemons.read([daemon("x", "alpha.b.1", 1, state="stopped")])
    [done] = Daemons.read([daemon("x", "alpha.b.1", 1, state="stopped", intent="stop")])
    assert held.detail(0.0) == "held back: cordoned"
    assert "should run but doesn't" in mute.detail(0.0)
    assert done.detail(0.0) == ""


@pytest.mark.parametrize(
    ("given", "printed"),
    [
        ({"cpu": 0.5, "memory": 512 << 20}, "0.5 cores, 512M memory"),
        ({"cpu": 1, "memory": None}, "1 core"),
        ({"memory": 2 << 30}, "2.0G memory"),
        ({"cpu": "1", "memory": -5}, ""),
        ({"cpu": 1e308, "memory": float("nan")}, ""),
        (None, ""),
        (7, ""),
    ],
)
def test_resources_are_written_as_in_a_spec_and_invalid_ones_omitted(given: Any, printed: str) -> None:
    assert resources_text(given) == printed
    [one] = Daemons.read([daemon("x", "alpha.b.1", 1, resources=given)])
    assert (f"needs {printed}" in one.paragraph(0.0)) is bool(printed)


def test_rows_of_a_silent_node_age_and_are_dropped_after_a_minute() -> None:
    model = Daemons()
    model.fold({"rows": daemons(), "silent": []}, 10.0)
    quiet = "alpha.broker.11c3a0"
    rest = [d for d in daemons() if d["node"] != quiet]
    model.fold({"rows": rest, "silent": [quiet]}, 10.0 + STALE_S + 1)
    kept = [d for d in model.rows.values() if d.node == quiet]
    assert len(kept) == 2 and all(model.is_stale(d, 10.0 + STALE_S + 1) for d in kept)
    assert not any(model.is_stale(d, 10.0 + STALE_S + 1) for d in model.rows.values() if d.node != quiet)
    assert (
        line_text(model.status_line(20.0, 60)) == f"1 silent: {quiet}, 3s old"
        and quiet in model.missing_text()
    )
    model.fold({"rows": rest, "silent": [quiet]}, 11.0 + SILENT_RETENTION_S)
    assert quiet not in {d.node for d in model.rows.values()}
    model.fold({"rows": rest, "silent": []}, 12.0 + SILENT_RETENTION_S)
    assert model.missing_text() == ""


def test_rows_of_a_node_that_answers_without_them_go_at_once() -> None:
    model = Daemons()
    model.fold({"rows": daemons()}, 0.0)
    model.fold({"rows": daemons()[:1]}, 1.0)
    assert len(model.rows) == 1


def test_status_line_of_an_answer_fits_any_width() -> None:
    model = Failures()
    assert line_text(model.status_line(0.0, 40)) == "asking…"
    model.fold({"rows": [], "silent": [f"alpha.broker.{n:06x}" for n in range(9)]}, 0.0)
    for cells in range(12, 120, 7):
        reported = line_text(model.status_line(5.0, cells))
        assert len(reported) <= cells and (cells < 20 or "9 silent" in reported)
    model.failed("no agent")
    assert line_text(model.status_line(5.0, 60)) == "no response: no agent, 5s old"


def test_failures_come_newest_first_with_their_countdowns_and_replica() -> None:
    items = VIEWS["failures"].select_rows(failures(), Locator("failures"))
    assert [f.action for f in items] == [
        "pull_replica", "stop_daemon", "start_daemon", "start_daemon", "probe",
    ]  # fmt: skip
    assert [f.retry_text(0.0) for f in items] == ["retry 0:04", "", "rests 4:32", "", ""]
    assert items[0].retry_text(3.6) == ""
    assert "from the copy on alpha.broker.11c3a0" in items[1].reason_text


def test_daemon_with_several_failures_counts_down_once() -> None:
    def crash(at_s: float, left_s: float | None, **changes: Any) -> dict[str, Any]:
        until_ms = None if left_s is None else left_s * 1000
        return failure(at_s, "", "web", source="daemon", until_ms=until_ms, **changes)

    elsewhere = crash(50, 250, node="alpha.b.2", node_id="2")
    rows = [crash(91, 209), crash(64, 236), elsewhere, crash(4, 296), failure(1, "stop_daemon", "web")]
    items = VIEWS["failures"].select_rows(rows, Locator("failures"))
    assert [f.retry_text(0.0) for f in items] == ["", "rests 4:56", "rests 4:10", "", ""]
    rows = [crash(64, 236), crash(4, None)]
    assert VIEWS["failures"].select_rows(rows, parse_locator("failures next>1s")) == []


def test_two_failures_that_look_alike_are_two_rows() -> None:
    model = Failures()
    model.fold({"rows": [failure(4, "x", "y"), failure(4, "x", "y")]}, 0.0)
    assert len(model.rows) == 2


JUNK = st.recursive(
    st.none() | st.booleans() | st.floats() | st.integers() | st.text(max_size=6),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(
                ["rows", "silent", "name", "node", "at_ms", "until_ms", "age_ms", "state", "line"]
            ),
            inner,
            max_size=5,
        )
    ),
    max_leaves=12,
)


@given(JUNK)
def test_invalid_rows_never_raise(junk: Any) -> None:
    for model, view in ((Daemons(), "daemons"), (Failures(), "failures")):
        model.fold(junk, 0.0)
        model.fold({"rows": [junk, {"name": "x", "state": junk, "reason": junk}], "silent": [junk]}, 1.0)
        items = list(model.rows.values())
        VIEWS[view].row_texts(items, 1.0)
        assert all(isinstance(item.paragraph(1.0), str) for item in items)
        model.status_line(2.0, 40)
    document = {"daemons": junk, "wants": junk, "held_back": [junk], "local_maintenance": junk, "local": junk}
    for reported in (junk, document):
        if isinstance(reported, dict):
            printed_page(row("alpha.b.1", 1), {"daemons": reported.get("daemons")})
            page = NodeDetails.decode(reported)
            node_sections.maintenance(page, 5.0, 60)
            node_sections.pending_actions(page, 5.0, 60)
            node_sections.held_back(page, 5.0, 60)
            node_sections.backpressure(page, 60)
    held_chains({"replicas": [junk, {"chain": junk, "holders": junk}]}, NodeRow(row("alpha.b.1", 1), 0.0))


# --- logs


@pytest.mark.parametrize(
    ("line", "level"),
    [
        ("2026-01-01T10:00:00Z ERROR db down", "error"),
        ("error: no such file", "error"),
        ("fatal error: out of memory", "error"),
        ("Traceback (most recent call last):", "error"),
        ("level=warn msg=slow", "warn"),
        ('{"ts":1,"level":"info","msg":"error handler set"}', "info"),
        ("12:00:01 [warning] hm", "warn"),
        ("<3>disk gone", "error"),
        ("<6>fine", "info"),
        ("DEBUG tick", "debug"),
        ("no errors here", ""),
        ("INFORMATION", ""),
        ("", ""),
    ],
)
def test_level_is_empty_without_one_in_the_line(line: str, level: str) -> None:
    assert level_of(line) == level


def test_lines_of_several_logs_stand_in_order_of_time() -> None:
    model, cache = LogBuffer(), LogSource("a1", "alpha.broker.a1", "alpha", "cache")
    for at, source in ((5, WEB), (1, cache), (3, WEB), (2, cache), (4, cache)):
        model.add(source, {"at_ms": at, "line": str(at)})
    assert [line.text for line in model.newest()] == ["1", "2", "3", "4", "5"]


def test_log_keeps_its_bound_and_the_newest_lines() -> None:
    model = LogBuffer(capacity=100)
    for at in range(1_000):
        model.add(WEB, {"at_ms": at, "line": str(at)})
    assert len(model.lines) <= 113 and [line.text for line in model.newest()] == [
        str(at) for at in range(900, 1_000)
    ]


def test_log_followed_again_repeats_and_loses_no_line() -> None:
    model = LogBuffer()
    lines = [{"at_ms": at // 2, "line": "same" if at < 4 else f"{at}"} for at in range(8)]
    for line in lines[:6]:
        model.add(WEB, line)
    model.start_stream(WEB)
    assert [model.add(WEB, line) for line in lines] == [False] * 6 + [True] * 2
    assert [line.text for line in model.newest()] == [line["line"] for line in lines]


def test_hostile_line_moves_no_cursor_and_is_bounded() -> None:
    model = LogBuffer()
    model.add(WEB, {"at_ms": 1, "line": "\x1b[2J\x1b]0;x\x07[bold]red\u202e\r\n\x1b[31mz" + "a" * 100_000})
    [line] = model.newest()
    assert "\x1b" not in line.text and "\u202e" not in line.text and "\n" not in line.text
    assert "[bold]red" in line.text and len(line.text) <= 4_000


def test_locator_of_logs_names_what_is_followed_and_narrows_by_level() -> None:
    locator = sources_locator(["alpha.broker.a1/web", "alpha.gateway.b2"])
    assert selected_sources(parse_locator(locator.text())) == ["alpha.broker.a1/web", "alpha.gateway.b2"]
    louder = with_min_level(locator, "warn")
    assert min_level(louder) == "warn" and min_level(with_min_level(louder, "")) == ""
    assert min_level(parse_locator(with_min_level(louder, "error").text())) == "error"
    documents = [
        {"at_ms": at, "node": "alpha.broker.a1", "node_id": "a1", "daemon": "web", "line": line}
        for at, line in enumerate(log_of("web"))
    ]
    shown = VIEWS["logs"].text_table(documents, parse_locator("logs level:warn,error"))
    assert [reported[1] for reported in shown[1:]] == ["warn", "error", "error"]
    assert set(LEVELS) >= {"warn", "error"}


def test_log_of_a_node_names_the_daemons_and_nodes_of_its_events() -> None:
    model, node = LogBuffer(), LogSource("a1", "alpha.broker.a1", "alpha")
    began = {"at_ms": 1, "kind": "daemon.started", "node": node.node, "node_id": "a1", "daemon": "web"}
    model.add(node, began)
    model.add(WEB, began)
    assert [line.text for line in model.newest()] == ["web started  [daemon.started]", "-- started --"]


def test_found_text_is_highlighted_everywhere() -> None:
    assert highlight("abcABc", "bc", "text") == [
        ("a", "text"),
        ("bc", "caret"),
        ("A", "text"),
        ("Bc", "caret"),
    ]
    assert highlight("abc", "", "text") == [("abc", "text")]


# --- rows, pages and blast radius


@pytest.mark.parametrize(
    ("changes", "printed"),
    [
        ({"state": "draining", "maintenance": "entering_maintenance", "daemons": {"running": 1, "total": 1},
          "maintenance_until_ms": 260_000}, "4:20 left, entering maintenance: 1 daemon to stop"),
        ({"state": "draining", "maintenance": "drain_failed", "reason": "drain failed: slow still runs",
          "maintenance_until_ms": -12_000}, "past its deadline by 12s, drain failed: slow still runs"),
        ({"maintenance": "recovery", "maintenance_until_ms": 60_000}, "1:00 left, recovery"),
        ({"state": "draining", "maintenance": "entering_maintenance", "maintenance_until_ms": 260_000,
          "reason": "entering maintenance: 1 replica held (big)"},
         "4:20 left, entering maintenance: 1 replica held (big)"),
        ({"state": "degraded", "maintenance": "recovery", "reason": "cpu over 95 %"}, "cpu went over 95 %; recovery"),
        ({"state": "updating", "reason": "update", "deadline_ms": 60_000}, "1:00 left, update"),
        ({"cordoned": True}, "cordoned: takes no new work"),
        ({"cordoned": True, "planned": {"by": "ops1", "age_ms": 7_200_000, "reason": "new disk"}},
         "cordoned by ops1, 2h ago: new disk"),
        ({"state": "draining", "reason": "drained", "planned": {"by": "ops1", "age_ms": 60_000, "reason": None}},
         "by ops1, 1m ago"),
        ({"cordoned": True, "planned": {"by": "ops1", "age_ms": 7_200_000, "reason": "new disk", "ends_in_ms": -60_000}},
         "cordoned by ops1, 2h ago, 1m past its planned end: new disk"),
        ({"cordoned": True, "planned": {"by": "ops1", "age_ms": 5_000, "reason": "new disk", "ends_in_ms": 7_195_000}},
         "cordoned by ops1, 5s ago, 1:59:55 left: new disk"),
        ({"reason": "nginx.service failed"}, "nginx.service failed"),
        ({}, ""),
    ],
)  # fmt: skip
def test_fleet_row_shows_its_maintenance_countdown(changes: dict[str, Any], printed: str) -> None:
    one = NodeRow(row("alpha.broker.1", 1, **changes), 0.0)
    assert node_detail(one, 0.0) == printed


def test_page_counts_down_from_when_its_document_came() -> None:
    doc = {
        "held_back": [{"what": "start daemon x", "reason": "crash-looping", "in_ms": 272_000}],
        "wants": [{"kind": "start_daemon", "target": "x", "age_ms": 1_000}],
        "local_maintenance": {"state": "entering_maintenance", "since_ms": 0, "deadline_in_ms": 20_000,
                              "left": ["daemon slow", "chain orders"], "by": "op"},
        "local": {"backpressure": True},
    }  # fmt: skip
    page = NodeDetails.decode(doc)

    def text(lines: list[Any]) -> str:
        return "\n".join(line_text(line) for line in lines)

    assert "in 4:32" in text(node_sections.held_back(page, 0.0, 80))
    assert "in 4:22" in text(node_sections.held_back(page, 10_000.0, 80))
    assert "start daemon x, wanted for 11s" in text(node_sections.pending_actions(page, 10_000.0, 80))
    reported = text(node_sections.maintenance(page, 10_000.0, 80))
    assert "for 10s  0:10 left until its deadline" in reported and "daemon slow, chain orders" in reported
    assert "past its deadline by 5s" in text(node_sections.maintenance(page, 25_000.0, 80))
    assert "BUSY" in text(node_sections.backpressure(page, 80))
    assert node_sections.backpressure(NodeDetails.decode({"local": {"backpressure": False}}), 80) == []
    assert "crasher" in printed_page(row("alpha.b.1", 1), {"daemons": daemons()})


def forecast_lines(verb: str, changes: dict[str, Any] | None = None, **more: Any) -> Any:
    rows = [
        row("alpha.gateway.1", 1, daemons={"running": 2, "total": 2}, **changes or {}),
        row("alpha.broker.2", 2),
    ]
    return forecast(rows, [rows[0]["id"]], verb, **more)


@pytest.mark.parametrize(
    ("verb", "changes", "printed"),
    [
        ("cordon", {}, "takes no new work; its 2 daemons (cache, web) stay"),
        ("cordon", {"cordoned": True}, "is already cordoned"),
        ("uncordon", {}, "nothing to do: is not cordoned"),
        ("uncordon", {"cordoned": True}, "takes new work again"),
        (
            "uncordon",
            {"cordoned": True, "planned": {"by": "ops1", "age_ms": 60_000, "reason": "new disk"}},
            "takes new work again; cordoned by ops1, 1m ago: new disk",
        ),
        (
            "maintenance_enter",
            {},
            "takes no new work; 2 daemons stop (cache, web), its copies move to other hosts",
        ),
        (
            "maintenance_enter",
            {"maintenance": "entering_maintenance"},
            "is already entering maintenance: gets the new deadline",
        ),
        ("maintenance_exit", {}, "nothing to do: is not in maintenance"),
        (
            "maintenance_exit",
            {"maintenance": "drain_failed"},
            "starts its daemons; active again after a recovery time",
        ),
        ("restart_daemons", {}, "2 daemons restart (cache, web)"),
        ("resume", {"state": "draining", "maintenance": "maintenance"}, "exit maintenance instead"),
        ("drop_replicas", {}, "deletes its copies of orders"),
    ],
)
def test_forecast_of_an_admin_op_says_what_follows_from_the_row(
    verb: str, changes: dict[str, Any], printed: str
) -> None:
    reported = forecast_lines(verb, changes, daemons={f"{1:016x}": ("cache", "web")}, chains=["orders"])
    assert printed in reported.lines[0][1] and "{" not in reported.title


def test_maintenance_of_the_last_gateway_needs_the_number_typed() -> None:
    reported = forecast_lines("maintenance_enter")
    assert reported.must_type_count and "the last gateway of alpha" in reported.warnings
    assert not forecast_lines("cordon").must_type_count and forecast_lines("cordon").warnings == ()
    assert "2 daemons stop" in reported.lines[0][1], "counted where no names are known"


def test_names_of_daemons_are_forgotten_when_old_and_never_taken_of_those_that_do_not_run() -> None:
    model = Daemons()
    model.fold({"rows": daemons()}, 0.0)
    assert model.running_names(1.0)[f"{0x77B1E9:016x}"] == ("ingest",)
    assert model.running_names(60.0) == {}
    model.add_page("b1", [daemon("page", "alpha.b.1", 1)], 60.0)
    assert model.running_names(61.0) == {"b1": ("page",)}


def test_only_held_chains_with_honest_names_can_be_picked() -> None:
    here = NodeRow(row("alpha.b.1", 1), 0.0)
    replicas = [
        {"chain": "mine", "holders": ["alpha.b.1", "x"], "held": 2, "desired": 3},
        {"chain": "other", "holders": ["x"]},
        {"chain": "evil\u202e", "holders": ["alpha.b.1"]},
        {"chain": None},
    ]
    assert held_chains({"replicas": replicas}, here) == [("mine", "2 of 3 held")]


def test_daemons_that_run_nowhere_come_first_and_those_of_a_dead_node_stay_grey() -> None:
    rows = [
        {"name": "web", "node": "w2", "node_id": "2", "mesh": "m", "state": "running", "age_ms": 1},
        {"name": "web", "node": "w1", "node_id": "1", "mesh": "m", "state": None, "last_state": "running",
         "age_ms": 90_000, "reason": "w1 is dead"},
        {"name": "redis", "node": None, "mesh": "m", "state": None, "wanted": 1, "placed": 0,
         "reason": "no node can run it: w1 is dead"},
    ]  # fmt: skip
    lines = [line.split() for line in list_table("daemons", rows).splitlines()]
    assert lines[1][1:5] == ["redis", "0", "of", "1"]
    assert lines[2] == ["no", "node", "can", "run", "it:", "w1", "is", "dead"]
    assert lines[3][1:4] == ["web", "was", "running"] and lines[5][1:3] == ["web", "running"]
    model = Daemons()
    model.fold({"rows": rows}, 0.0)
    assert [row.word for row in model.rows.values() if model.is_stale(row, 1.0)] == ["was running"]
    assert model.running_names(1.0) == {"2": ("web",)}
