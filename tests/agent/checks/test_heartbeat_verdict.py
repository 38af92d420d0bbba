"""Tests the state of a heartbeat after reports, and as time passes."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.checks.heartbeat_runs import with_report
from agent.checks.heartbeat_verdict import HeartbeatHistory, evaluate_heartbeat
from agent.checks.reports import Runs, Verdict
from agent.spec.spec_file import CheckSpec
from agent.system.home.heartbeat_spool import Report

NIGHTLY = "0 3 * * *"
NEVER = (
    "no run was ever reported; if the job doesn't run as root, its user has to be in the group quarterdeck"
)


def at(text: str) -> int:
    """Returns the Unix milliseconds of `DAY HH:MM` in March 2026, UTC. Europe's clocks change on the 29th."""
    return int(datetime.fromisoformat(f"2026-03-{text}+00:00").timestamp() * 1000)


def ran(ended: str, status: int = 0, *lines: str, zone: str = "UTC", before: Runs | None = None) -> Runs:
    report = Report(name="b", started_at_ms=at(ended) - 1, ended_at_ms=at(ended), status=status, lines=lines)
    return with_report(before or Runs(timezone=zone), report, at(ended))


def judged(
    now: str,
    runs: Mapping[str, Runs],
    required: Mapping[str, int] | None = None,
    past: HeartbeatHistory | None = None,
    **keys: Any,
) -> Verdict:
    check = CheckSpec(name="b", **{"heartbeat": NIGHTLY, **keys})
    names = {host: host.upper() for host in "abcde"}
    return evaluate_heartbeat(
        check, runs, names, required or {}, past or HeartbeatHistory(at("10 12:00")), at(now)
    )


@pytest.mark.parametrize(
    ("runs", "keys", "late"),
    [
        (ran("11 03:20"), {}, "12 04:00"),
        (ran("11 02:00"), {}, "11 04:00"),
        (ran("11 03:20"), {"grace": "5m"}, "12 03:05"),
        (ran("11 03:20"), {"heartbeat": "1d"}, "12 04:20"),
        (ran("11 07:20", zone="America/New_York"), {}, "12 08:00"),
        (ran("11 07:20", zone="America/New_York"), {"timezone": "UTC"}, "12 04:00"),
        (ran("28 02:20", zone="Europe/Berlin"), {}, "29 02:00"),
        (ran("11 03:20", zone="Mars/Olympus"), {}, "12 04:00"),
        (ran("13 03:20"), {"heartbeat": "0 3 * * mon-fri"}, "16 04:00"),
    ],
)
def test_good_run_counts_until_the_next_one_and_its_grace(
    runs: Runs, keys: dict[str, str], late: str
) -> None:
    assert judged("11 03:30", {"a": runs}, **keys) == Verdict("up", "", ("a",), at(late))
    down = judged(late, {"a": runs}, **keys)
    assert (down.state, down.hosts, down.until_ms) == ("down", ("a",), None)
    assert down.reason.startswith("on A: no run since ")


def test_without_a_report_it_is_pending_for_one_period_and_down_after_the_grace() -> None:
    times = ("10 12:00", "11 11:59", "11 12:00", "11 13:00")
    assert [judged(now, {}, heartbeat="1d").state for now in times] == [
        "pending",
        "pending",
        "unknown",
        "down",
    ]
    assert [judged(now, {}, timezone="UTC").state for now in ("11 03:59", "11 04:00")] == ["pending", "down"]
    assert judged("12 00:00", {}) == Verdict("down", NEVER, (), None)


def test_zone_that_nobody_has_told_yet_raises_no_alert() -> None:
    assert judged("11 08:00", {}).state == "pending", "a host in New York has just begun"
    assert judged("11 13:00", {}).state == "down"
    assert judged("10 12:02", {}, heartbeat="* * * * *", grace="1m").state == "down"


def test_failure_has_its_last_line_and_only_a_good_run_ends_it() -> None:
    failed = ran("11 03:01", 2, "first", "\x1b[31mdisk\tfull\x1b[0m\x07", " ")
    assert failed.lines == ("first", "disk    full")
    assert judged("11 03:02", {"a": failed}).reason == "on A: exit status 2: disk    full"
    again = with_report(failed, Report(name="b", started_at_ms=at("12 03:00")), at("12 03:00"))
    assert judged("12 03:01", {"a": again}) == judged("11 03:02", {"a": failed})
    good = ran("12 03:05", 0, "private", before=again)
    assert (judged("12 03:06", {"a": good}).state, good.detail) == ("up", "exit status 0")
    assert ran("11 03:01", -9).detail == "killed by SIGKILL"


def test_run_that_hangs_is_named() -> None:
    hangs = with_report(ran("11 03:20"), Report(name="b", started_at_ms=at("12 03:00")), at("12 03:00"))
    assert judged("12 03:59", {"a": hangs}).state == "up"
    assert (
        judged("12 04:00", {"a": hangs}).reason == "on A: the run of Thu 2026-03-12 03:00 UTC has not ended"
    )


def test_moved_job_is_due_from_the_change_but_that_cures_nothing() -> None:
    runs, moved = {"a": ran("11 03:20")}, HeartbeatHistory(0, moved_ms=at("11 12:00"))
    assert judged("11 12:00", runs, past=moved, heartbeat="0 5 * * *") == Verdict(
        "up", "", ("a",), at("12 06:00")
    )
    assert judged("12 06:00", runs, past=moved, heartbeat="0 5 * * *").state == "down"
    assert judged("11 12:00", runs, past=moved._replace(was_down=True), heartbeat="1h").state == "pending"
    assert judged("11 12:00", {"a": ran("11 03:20", 1)}, past=moved).state == "down"


def test_good_statuses_count_as_success() -> None:
    reports = (
        Report(name="b", started_at_ms=1, ended_at_ms=2, status=each, lines=("x",)) for each in (24, 0)
    )
    runs = [with_report(Runs(), report, 2, good=(24,)) for report in reports]
    assert [(each.ok, each.good_at_ms, each.detail) for each in runs] == [
        (True, 2, "exit status 24"),
        (False, None, "exit status 0: x"),
    ]


def test_heartbeat_with_token_belongs_to_no_host_and_is_read_in_utc() -> None:
    runs = {"a": ran("11 03:20", zone="America/New_York")}
    assert judged("11 03:30", runs, token="t") == Verdict("up", "", (), at("12 04:00"))
    assert judged("12 04:00", runs, token="t") == Verdict(
        "down", "no run since Wed 2026-03-11 03:20 UTC", ping_host="a"
    )
    assert judged("11 04:00", {}, token="t") == Verdict("down", "no run was ever reported")


def test_last_run_of_any_host_counts_unless_each_has_to_report() -> None:
    runs = {"a": ran("11 03:01", 1), "b": ran("11 03:02"), "c": Runs(started_at_ms=at("11 03:03"))}
    assert judged("11 03:30", runs)[:3] == ("up", "", ("a", "b", "c"))
    assert judged("11 03:30", runs, {"a": 0, "b": 0})[:3] == ("down", "on A: exit status 1", ("a",))
    down = judged("11 04:00", runs, dict.fromkeys("bde", 0))
    assert down[:3] == ("down", f"on D, E: {NEVER}", ("d", "e"))
    assert judged("11 04:00", runs, {"b": 0, "d": at("11 03:30")}).state == "pending", "d has only just come"


def test_host_that_gives_no_logs_reports_no_line() -> None:
    report = Report(name="b", started_at_ms=1, ended_at_ms=2, status=1, lines=("private",))
    runs = with_report(Runs(), report, 2, with_lines=False)
    assert (runs.detail, runs.lines) == ("exit status 1", ())


def test_run_from_a_clock_that_was_set_back_gives_way() -> None:
    assert not ran("11 03:00", 1, before=ran("20 03:00")).ok
    assert with_report(Runs(), Report(name="b", started_at_ms=9, ended_at_ms=9), 5).good_at_ms == 5


@given(st.dictionaries(st.integers(1, 50), st.sampled_from([None, 0, 1]), max_size=6), st.randoms())
def test_reports_in_any_order_and_twice_give_the_same_runs(ends: dict[int, int | None], rng: Any) -> None:
    reports = [
        Report(name="b", started_at_ms=ms, ended_at_ms=None if status is None else ms + 1, status=status or 0)
        for ms, status in sorted(ends.items())
    ]
    folded = []
    for order in (reports, rng.sample(reports * 2, 2 * len(reports))):
        runs = Runs()
        for report in order:
            runs = with_report(runs, report, 100)
        folded.append(runs)
    assert folded[0] == folded[1]


@pytest.mark.parametrize(
    ("schedule", "ended", "took_ms", "late"),
    [
        (NIGHTLY, "11 02:59:57", None, "12 04:00"),
        (NIGHTLY, "11 02:59:00", None, "12 04:00"),
        (NIGHTLY, "11 02:58:59", None, "11 04:00"),
        ("* * * * *", "11 02:59:57", None, "11 04:01"),
        ("* * * * *", "11 02:59:50", None, "11 04:00"),
        ("* * * * *", "11 02:59:57", 57_000, "11 04:00"),
    ],
)
def test_run_just_before_its_schedule_counts_for_it(
    schedule: str, ended: str, took_ms: int | None, late: str
) -> None:
    runs = Runs(ended_at_ms=at(ended), good_at_ms=at(ended), ok=True, took_ms=took_ms, timezone="UTC")
    assert judged("11 03:30", {"a": runs}, heartbeat=schedule).until_ms == at(late)
