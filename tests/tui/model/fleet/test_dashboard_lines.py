"""Tests of the lines in the dashboard's panels."""

from hypothesis import given
from hypothesis import strategies as st

from agent.views.drawing.spans import line_text, line_width
from agent.views.events.event_rows import EventRow, RecentEvents
from agent.views.lists.failures import FailureRow
from tui.model.charts.failure_ring import HostFailures, timeline
from tui.model.charts.host_timelines import Occurrence, timeline_lines
from tui.model.fleet.event_feed import feed_entries, feed_lines
from tui.model.fleet.problem_items import ProblemItem, problem_lines

MINUTE_MS = 60_000
TEXTS = st.text("ab :界", max_size=90)
ITEMS = st.builds(ProblemItem, st.just("dead"), TEXTS, host=TEXTS, detail=TEXTS, hint=TEXTS, key=st.just("4"))


@given(st.lists(ITEMS, max_size=6), st.integers(20, 200), st.integers(2, 8))
def test_problem_lines_fit_and_account_for_every_item(
    items: list[ProblemItem], cells: int, height: int
) -> None:
    lines = problem_lines(items, cells, height)
    assert len(lines) <= height
    assert all(line_width(line) <= cells for line, _ in lines)
    if len(items) > height:
        assert f"{len(items) - height + 1} more" in line_text(lines[-1][0])
    else:
        assert {item for _, item in lines} == set(items)


def test_failure_timeline_covers_the_last_hour_and_moves_with_time() -> None:
    failures = [FailureRow({"at_ms": 1, "age_ms": minutes * MINUTE_MS}, 0.0) for minutes in (0, 31, 59, 61)]
    assert line_text(timeline(HostFailures("web-1", failures), 0.0, 6)) == "■·■··■"
    assert line_text(timeline(HostFailures("web-1", failures), 600.0, 6)) == "·■··■·"
    assert line_text(timeline(HostFailures("web-1", failures, is_offline=True), 0.0, 6)) == "■ ■  ■"


def test_host_timelines_keep_the_worst_colour_and_count_hidden_hosts() -> None:
    occurrences = [
        Occurrence("a", 0, "dead"),
        Occurrence("a", -5, "alive"),
        Occurrence("b", 30 * MINUTE_MS, "text"),
    ]
    first, axis = timeline_lines(occurrences, 40, 2)
    assert first[-1] == ("■", "dead")
    assert line_text(axis).split() == ["+1", "more", "-1h", "now"]


def test_event_feed_counts_repetitions_and_leaves_the_cause_to_other_panels() -> None:
    crash = {
        "kind": "daemon.crashed",
        "node": "web-1",
        "mesh": "lab",
        "daemon": "mailer",
        "reason": "exit status 1",
    }
    events = [EventRow(crash, 0), EventRow({"kind": "lease.changed"}, 1), EventRow(crash, 2)]
    [entry] = feed_entries(events)
    assert (entry.headline, entry.detail, entry.count, entry.newest.key) == ("mailer crashed", "", 2, 2)
    assert feed_entries(events, "edge") == []


def test_hosts_of_one_name_in_two_meshes_have_separate_timelines() -> None:
    occurrences = [Occurrence(host, 0, "dead", mesh) for host, mesh in (("a", "x"), ("a", "y"), ("b", "x"))]
    *rows, _axis = timeline_lines(occurrences, 40, 5)
    assert [row[0][0].strip() for row in rows] == ["a@x", "a@y", "b"]


def feed_text(*events: dict[str, str]) -> str:
    log = RecentEvents()
    for at_ms, event in enumerate(events):
        log.replace([{"at_ms": at_ms, "id": "1", "node": "web-1", "mesh": "lab", **event}])
    return "\n".join(line_text(line[1:]) for line in feed_lines(feed_entries(log.items), 0, 90))


def test_state_change_that_the_host_and_a_peer_report_is_one_event() -> None:
    change = {"from": "degraded", "to": "alive"}
    own = {**change, "kind": "node.state_changed", "reason": "cpu back under 90 %"}
    assert feed_text(own, {**change, "kind": "node.changed"}) == "web-1  alive again: cpu back under 90 %"


def test_remaining_problem_is_not_shown_as_the_cause_of_a_recovery() -> None:
    event = {"kind": "node.changed", "from": "degraded", "to": "alive", "reason": "/srv is full"}
    assert feed_text(event) == "web-1  alive again, but /srv is full"
    assert EventRow(event, 0).role == "hot"


def test_alert_is_not_attributed_to_the_host_that_evaluates_it() -> None:
    assert feed_text({"kind": "alert.firing", "reason": "nas is down"}) == "@lab  alert: nas is down"


def test_refused_login_keeps_its_address_and_reason() -> None:
    event = {
        "kind": "login.refused",
        "key": "SHA256:" + "k" * 43,
        "addr": "10.0.0.4:51000",
        "reason": "login",
    }
    assert feed_text(event) == "web-1  refused a login from 10.0.0.4:51000: its key is not accepted"


def test_long_title_does_not_shorten_other_causes() -> None:
    items = [ProblemItem("dead", "down", detail="refused"), ProblemItem("dead", "long " * 8)]
    line, _ = problem_lines(items, 76, 2)[0]
    assert "down  refused" in line_text(line)


def test_specs_share_one_line_however_many_hosts_report_them():
    events = [{"kind": "spec.unreadable", "node": "old", "op_id": "0"}]
    for spec in "123":
        events.append(
            {"kind": "control.received", "node": "a", "op": "apply", "result": "done", "op_id": spec}
        )
        events += [{"kind": "spec.applied", "node": node, "op_id": spec, "reason": spec} for node in "abcd"]
    events.append({"kind": "control.received", "node": "b", "op": "apply", "result": "refused", "op_id": "4"})
    events.append({"kind": "spec.applied", "node": "restarted", "op_id": "3"})
    entries = feed_entries([EventRow({**event, "mesh": "lab"}, key) for key, event in enumerate(events)])
    assert [(entry.place, entry.count) for entry in entries] == [("@lab", 1), ("@lab", 3), ("old", 1)]
    assert entries[1].detail == "3"
