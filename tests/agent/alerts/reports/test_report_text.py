"""Tests what a report says, that it fits a phone, and when its sender is in doubt."""

from typing import Any

import pytest

from agent.alerts.reports.report_record import Tally
from agent.alerts.reports.report_sources import DOUBT_MS, is_cut_off, is_outvoted
from agent.alerts.reports.report_text import LINES_MAX, TEXT_CHARS, make_report
from agent.protocol.lists.listing import Listing
from agent.protocol.unanswered import Unanswered
from agent.views.fleet.fleet_state import Fleet
from agent.views.status.summary import MeshLists

SINCE_MS, NOW_MS = 1_772_434_800_000, 1_773_039_600_000


def fleet_of(*hosts: dict[str, Any]) -> Fleet:
    fleet = Fleet()
    rows = [
        {"id": f"{at:016x}", "name": f"web-{at}", "mesh": "lab", "kind": "compute", "state": "alive", **host}
        for at, host in enumerate(hosts, 1)
    ]
    fleet.fold({"full": True, "me": {"mesh": "lab"}, "rows": rows}, 0.0)
    return fleet


def upgrade(node: str, name: str, at_ms: int = NOW_MS) -> dict[str, Any]:
    row = {"at_ms": at_ms, "node": node, "node_id": "1", "kind": "package", "subject": name, "text": ""}
    return {**row, "from": "1", "to": "2"}


def patches(node: str, security: int | None, **more: Any) -> dict[str, Any]:
    return {"node": node, "manager": "apt", "security": security, "packages": [], "kept_back": [], **more}


def test_quiet_week_takes_three_lines() -> None:
    report = make_report(fleet_of({}, {}), MeshLists({}, []), Tally(SINCE_MS, NOW_MS), "Europe/Berlin")
    assert (report.title, report.type) == ("report: lab, 2 hosts: all healthy", "info")
    assert report.text.splitlines()[1] == "Since Mon 2026-03-02 08:00 CET: no alerts, no patches."


def test_report_names_what_waits_and_what_was_patched_and_what_nobody_knows() -> None:
    job = {"id": "j", "op": "patch", "by": "ops", "state": "done", "done": 1, "total": 1, "failed": 0}
    job |= {"started_at_ms": 0, "hosts": [{"node": "web-3", "upgraded": 4, "began_at_ms": NOW_MS - 9}]}
    changes = [upgrade("web-1", "openssl"), upgrade("web-2", "old", SINCE_MS)]
    waiting = [
        patches("web-1", 0, reboot_needed=True),
        patches("web-2", 2, kept_fixes=["sudo"]),
        patches("web-3", None),
    ]
    lists = {
        "changes": Listing(changes, Unanswered(silent={"web-4"})),
        "patches": Listing(waiting),
        "jobs": Listing([job]),
    }
    tally = Tally(SINCE_MS, NOW_MS, {"check failed: shop": 2})
    lines = make_report(fleet_of({}, {}, {}), MeshLists(lists, []), tally, "UTC").text.splitlines()
    assert [line[2:] for line in lines if line.startswith("- ")] == [
        "security fixes are pending on web-2 (3)",
        "a reboot is needed on web-1",
        "security fixes are unknown on web-3",
        "check failed: shop (2 times)",
        "unknown on web-4",
        "web-1: 1 package (openssl)",
        "web-3: 4 packages",
    ]


def test_pending_images_are_notes_and_no_problems() -> None:
    states = {"web-1": "pending", "web-2": "unknown", "web-3": "current"}
    rows = [{"node": node, "name": "shop", "image": "shop", "state": state} for node, state in states.items()]
    lists = MeshLists({"images": Listing(rows, Unanswered(old={"web-4"}))}, [])
    report = make_report(fleet_of({}, {}, {}), lists, Tally(SINCE_MS, NOW_MS), "UTC")
    assert report.text.splitlines()[:4] == [
        "3 hosts: all healthy",
        "Notes:",
        "- 1 image pending: web-1/shop",
        "- image updates are unknown on web-2",
    ]


def test_report_of_a_bad_week_fits_and_has_every_section() -> None:
    fleet = fleet_of(*({"state": f"odd-{at}", "name": "ü" * 200} for at in range(40)))
    lists = {
        "changes": Listing([upgrade(f"web-{at}", "p" * 300) for at in range(200)]),
        "patches": Listing([patches(f"web-{at}", 5) for at in range(200)]),
    }
    tally = Tally(SINCE_MS, NOW_MS, {f"check failed: {at}\n{'x' * 60}": 1 for at in range(100)})
    report = make_report(fleet, MeshLists(lists, []), tally, "UTC")
    lines = report.text.splitlines()
    assert len(lines) <= LINES_MAX and len(report.text) <= TEXT_CHARS and "40 problems" in report.title
    for head in ("Problems:", "Notes:", "Alerts:", "Patched:"):
        assert not lines[lines.index(head) + 1].startswith("- and ")
    patched = lines[lines.index("Patched:") + 1 : -1]
    assert patched[-1] == f"- and {200 - len(patched[:-1])} more"


def test_sender_doubts_while_most_hosts_have_just_fallen_silent() -> None:
    def dead(kind: str, since_ms: int = 0) -> dict[str, Any]:
        return {"state": "dead", "evidence": {"kind": kind}, "since_ms": since_ms}

    assert is_cut_off(fleet_of({}, dead("silent"), dead("silent")))
    assert not is_cut_off(fleet_of({}, dead("silent")))
    assert not is_cut_off(fleet_of({}, dead("silent"), dead("exited")))
    assert not is_cut_off(fleet_of({}, dead("silent"), dead("silent", DOUBT_MS)))


def test_sender_doubts_a_clock_that_most_others_contradict() -> None:
    assert is_outvoted(NOW_MS, [SINCE_MS]) and is_outvoted(SINCE_MS, [NOW_MS, NOW_MS, SINCE_MS])
    assert not is_outvoted(NOW_MS, []) and not is_outvoted(NOW_MS, [SINCE_MS, NOW_MS + 20_000])


def report_lines(rang=None, others=0, **lists):
    tally = Tally(SINCE_MS, NOW_MS, rang or {}, others)
    return make_report(fleet_of({}), MeshLists(lists, []), tally, "UTC").text.splitlines()


@pytest.mark.parametrize(
    "fields", [{}, {"kind": "service"}, {"from": None}, {"to": None}, {"to": "1"}, {"at_ms": NOW_MS + 1}]
)
def test_only_a_package_upgrade_in_the_period_counts_as_patched(fields):
    heading = report_lines(changes=Listing([upgrade("web-1", "sudo") | fields]))[1]
    assert heading.endswith("no alerts, no patches." if fields else "(no alerts):")


def test_jobs_that_end_in_the_period_add_up_and_their_changes_are_not_counted_twice():
    job = {
        "id": "j",
        "op": "patch",
        "by": "ops",
        "state": "done",
        "done": 1,
        "total": 1,
        "failed": 0,
        "started_at_ms": 0,
    }
    ends = {1: SINCE_MS, 2: SINCE_MS + 1, 4: NOW_MS, 8: NOW_MS + 1}
    jobs = [
        job | {"hosts": [{"node": "web-1", "upgraded": count, "began_at_ms": end_ms - 5, "took_ms": 5}]}
        for count, end_ms in ends.items()
    ]
    jobs[1]["hosts"].insert(0, {"node": "web-2", "began_at_ms": NOW_MS})
    lines = report_lines(jobs=Listing(jobs), changes=Listing([upgrade("web-1", "sudo")] * 2))
    assert "- web-1: 6 packages (sudo)" in lines


def test_alerts_are_listed_by_frequency_without_passwords():
    lines = report_lines({"rare": 1, "postgres://app:hunter2@db": 2}, others=3)
    assert lines[1].endswith("(no patches):")
    assert "hunter2" not in lines[3]
    assert lines[4:6] == ["- rare", "- 3 other alerts"]
    assert len(report_lines(dict.fromkeys(map(str, range(30)), 1))) == LINES_MAX


def test_security_fixes_are_unknown_on_a_silent_host_but_not_without_a_package_manager():
    rows = [patches("a", 1), patches("b", 2), patches("c", None, manager=None)]
    lines = report_lines(patches=Listing(rows, Unanswered({"d"})))
    assert "- security fixes are pending on b (2), a (1)" in lines
    assert "- security fixes are unknown on d" in lines
