"""Tests the matches, causes and messages of the built-in alerts."""

import tomllib
import unicodedata
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.alerts.collect.detail_lines import change_lines, kill_lines, report_lines
from agent.alerts.collect.event_rows import failures_for_alerts
from agent.alerts.deliver.messages import make_digest, make_notification
from agent.alerts.evaluate.matchers import RuleMatcher
from agent.alerts.evaluate.row_matches import end_text, lasted_text, return_text
from agent.alerts.evaluate.view_rows import ViewRows
from agent.alerts.records.alert_record import Alert, causes_of
from agent.alerts.records.moment import Now
from agent.protocol.lists.changes import CHANGES
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.listing import Listing
from agent.protocol.lists.problem import DAEMON, DEAD, MESH_LOST, Problem, host_down_key
from agent.protocol.lists.services import with_services
from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import BUILTIN, active_rules
from agent.spec.parser import read_spec
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.daemons import DaemonRow
from agent.views.lists.failures import FailureRow
from agent.views.lists.jobs import JobRow
from tui.ops.alert_rules import rules_toml

WEB = {"node": "web-1", "node_id": "01", "mesh": "lab"}
JOB = {"id": "J1", "op": "run", "by": "op", "done": 0, "total": 2, "failed": 1, "started_at_ms": 0}
UNIT = {**WEB, "kind": "unit", "name": "shop.service", "state": "failed", "reason": "exit status 1: no disk"}


def match_of(rule: str, row: Any) -> Problem | None:
    """Returns the match of a built-in alert, or of a condition."""
    matcher = RuleMatcher(BUILTIN.get(rule) or AlertRule(name="own", when=rule), "lab")
    return matcher.make_match(row, 0.0) if matcher.matches(row, 0.0) else None


def alert_of(name: str, match: Problem | None, **more: Any) -> Alert:
    assert match is not None
    keys = ("subject", "node", "node_id", "text", "title", "more", "cause", "state", "is_event")
    fields = {key: getattr(match, key) for key in keys} | {
        "details": list(match.details),
        "began_ms": 1_000_000,
    }
    return Alert(id="k3", name=name, row="r", **fields | more)


def failure(source: str, age_s: float, node: int = 1, **more: Any) -> FailureRow:
    host = {"node": f"web-{node}", "node_id": f"0{node}", "mesh": "lab", "at_ms": 10**9 - age_s * 1000}
    return FailureRow({**host, "source": source, "age_ms": age_s * 1000, "reason": "why", **more}, 0.0)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"state": "running"}, None),
        ({"state": "running", "health": "degraded"}, None),
        ({"state": "running", "last_error": "E: x"}, None),
        ({"state": "starting"}, None),
        ({"state": "stopped", "intent": "stop"}, None),
        (
            {"state": "running", "health": "unhealthy", "reason": "refused"},
            "api on web-1 is unhealthy: refused",
        ),
        (
            {"state": "crash_looping", "reason": "exit status 3"},
            "api on web-1 is in a crash loop: exit status 3",
        ),
        ({"state": "running", "failing": True}, "api on web-1 is in a crash loop"),
        ({"last_state": "crash_looping"}, None),
        (
            {"node": None, "node_id": None, "wanted": 1, "placed": 0, "reason": "none fits"},
            "api is not running on any host: none fits",
        ),
        ({"node": None, "node_id": None, "wanted": 3, "placed": 2}, None),
        ({"node": None, "node_id": None, "wanted": 1, "placed": 0, "held_for": "drain"}, None),
        ({"kind": "unit", "state": "failed", "failing": False}, None),
        ({"kind": "unit", "state": "failed", "failing": True}, "api on web-1 has failed"),
        ({"kind": "unit", "state": "failed", "name": "man-db.service"}, None),
    ],
)
def test_service_failed_says_what_is_wrong(fields: dict[str, Any], text: str | None) -> None:
    match = match_of("service failed", DaemonRow({**WEB, "name": "api", **fields}, 0.0))
    assert (match and match.text) == text


@pytest.mark.parametrize("state", ["running", "restarting"])
def test_message_about_a_unit_that_systemd_restarts_has_the_count_and_no_colours(state: str) -> None:
    row = {**UNIT, "state": state, "failing": True, "restarts": 7, "reason": r"\x1b[31mERROR\x1b[0m no queue"}
    alert = alert_of("service failed", match_of("service failed", DaemonRow(row, 0.0)))
    assert make_notification(alert, "firing", "lab", 0).text.splitlines()[:3] == [
        "shop.service on web-1 is in a crash loop",
        "Reason: ERROR no queue",
        "It was restarted 7 times",
    ]


def test_daemon_that_is_held_back_on_all_hosts_is_one_cause() -> None:
    held = {**WEB, "name": "api", "state": "stopped", "intent": "run", "held_back": "no secret db"}

    def matches(*rows: dict[str, Any]) -> list[Problem]:
        found = (
            match_of("service failed", DaemonRow(row, 0.0))
            for row in with_services(Listing([*rows]), []).rows
        )
        return [match for match in found if match]

    one, two = matches(held, {**held, "node": "web-2", "node_id": "02"})
    assert one.text == "api on web-1 is stopped: no secret db" and causes_of(one) == causes_of(two)
    assert matches(held, {**WEB, "node_id": "02", "name": "api", "state": "running"}) == []
    assert matches({**held, "held_for": "daemon"}) == []


def test_rules_on_different_views_name_the_same_cause() -> None:
    same = [
        match_of("service failed", DaemonRow(UNIT, 0.0)),
        match_of("daemons trouble:yes", DaemonRow(UNIT, 0.0)),
        match_of("failures source:unit", failure("unit", 9, target="shop.service")),
        match_of("out of memory", failure("oom", 20, target="shop.service")),
    ]
    node = NodeRow(
        {"id": "01", "name": "web-1", "mesh": "lab", "state": "alive", "disk": 0.95, "mem": 0.95}, 0.0
    )
    same_disk = [match_of("fleet disk>90", node), match_of("fleet name:web disk>90", node)]
    others = [match_of("fleet mem>90", node), match_of("out of memory", failure("oom", 20, target="java"))]
    groups = [{causes_of(match) for match in group if match} for group in (same, same_disk, others)]
    assert all([*same, *same_disk, *others]) and [len(group) for group in groups] == [1, 1, 2]
    assert len(set().union(*groups) - {frozenset()}) == 4


def test_message_about_a_unit_has_place_cause_and_command() -> None:
    alert = alert_of("service failed", match_of("service failed", DaemonRow(UNIT, 0.0)), over_ms=None)
    message = make_notification(alert, "firing", "lab", 0)
    assert message.title == message.fields["title"] == "service failed: shop.service on web-1"
    assert message.text.splitlines() == [
        "shop.service on web-1 has failed",
        "Reason: exit status 1: no disk",
        "More: qd logs web-1/shop.service",
        "(mesh lab, alert k3)",
    ]
    over = alert_of("service failed", match_of("service failed", DaemonRow(UNIT, 0.0)), over_ms=1_180_000)
    end = RuleMatcher(BUILTIN["service failed"], "lab").end_text(over, None, 0.0)
    assert end == "shop.service on web-1 has recovered after 3 min"


def test_message_about_a_job_has_the_last_lines_of_the_host_but_its_row_has_not() -> None:
    output = "\n".join(f"line {number}" for number in range(20))
    host = {"node": "web-2", "stage": "failed", "failed": True, "output": output}
    job = JobRow({**JOB, "state": "failed", "hosts": [host]}, 0.0)
    alert = alert_of("job failed", match_of("job failed", job))
    assert "line 19" not in alert.text, "operators who are no admins may read this text"
    assert "Last lines on web-2:\nline 14\n" in make_notification(alert, "firing", "lab", 0).text


def test_title_about_a_job_names_the_host_and_no_command_line() -> None:
    hosts = [{"node": "web-1", "stage": "done"}, {"node": "web-2", "stage": "failed"}]
    job = {**JOB, "state": "failed", "command": "echo " + "secret " * 99, "hosts": hosts}
    message = make_notification(
        alert_of("job failed", match_of("job failed", JobRow(job, 0.0))), "firing", "lab", 0
    )
    assert message.title == "job failed: run on web-2" and "More: qd jobs show J1" in message.text
    assert match_of("job failed", JobRow({**job, "state": "paused"}, 0.0)) is None
    assert match_of("job failed", JobRow({**job, "state": "paused", "no_majority": True}, 0.0))


@given(
    st.text(min_size=1, max_size=64), st.text(max_size=200), st.characters(codec="utf-8"), st.integers(1, 300)
)
def test_message_fits_any_receiver_and_keeps_the_host(
    name: str, service: str, letter: str, count: int
) -> None:
    fields: dict[str, Any] = {
        "title": f"{service} on web-1",
        "text": letter * 1024,
        "details": [letter * 240] * 8,
    }
    alert = Alert(id="k3", name=name, row="r", subject="s", began_ms=0, more="qd node web-1", **fields)
    one, several = (
        make_notification(alert, "firing", "lab", 0),
        make_digest([(alert, "over")] * count, "lab", 0),
    )
    assert one.title.endswith("web-1") and "qd node web-1" in one.text
    for message in (one, several):
        assert len(message.title) <= 80
        assert all(char.isprintable() or unicodedata.category(char) == "Zs" for char in message.title)
        assert len(message.text) <= 1_900 and len(message.text.encode()) < 4_000


def test_message_about_several_alerts_begins_with_the_host_that_is_still_down() -> None:
    def dead(name: str, **more: Any) -> Alert:
        row = NodeRow({"id": name, "name": name, "mesh": "lab", "state": "dead"}, 0.0)
        return alert_of("host down", match_of("host down", row), cause="dead", **more)

    unit = alert_of("service failed", match_of("service failed", DaemonRow(UNIT, 0.0)), began_ms=700_000)
    due = [unit, dead("web-3", began_ms=0, over_ms=40_000), dead("web-2")]
    message = make_digest([(alert, "firing") for alert in due], "lab", 1_120_000)
    assert message.title == "host down: web-2, and 2 more"
    assert message.text.splitlines()[:9:3] == [
        "host down: web-2 (for 2 min)",
        "service failed: shop.service on web-1 (for 7 min)",
        "host down: web-3 (resolved 18 min ago)",
    ]


def test_lost_mesh_gives_a_digest_its_title() -> None:
    disk = Alert(id="a", name="disk full", row="a", subject="/srv", text="full", began_ms=0)
    mesh = Alert(id="b", name="mesh down", row="b", subject="shop", text="lost", began_ms=1, cause=MESH_LOST)
    assert make_digest([(disk, "firing"), (mesh, "firing")], "lab", 2).title.startswith("mesh down")


def test_kills_of_one_program_are_one_row_and_wait_for_its_service() -> None:
    rows = [failure("oom", age_s, target=name) for name, age_s in (("a", 900), ("a", 60), ("a", 3), ("b", 3))]
    (row,) = failures_for_alerts(rows, 0.0, everybody_here=True)
    match = match_of("out of memory", row)
    assert match and (row.id, match.is_event, match.since_s) == ("01/oom/a", True, 60)


def test_event_from_before_the_first_contact_or_from_yesterday_is_no_news() -> None:
    (rule,) = (rule for rule in active_rules([], {"phone": 10**9 - 60_000}) if rule.name == "out of memory")
    assert [
        RuleMatcher(rule, "lab", Now(0.0, 10**9)).matches(failure("oom", age_s), 0.0) for age_s in (30, 90)
    ] == [
        True,
        False,
    ]
    assert match_of("out of memory", failure("oom", 24 * 3600)) is None


def reboots(rows: list[FailureRow], *, everybody_here: bool = True) -> dict[str, Problem | None]:
    found = failures_for_alerts(rows, 0.0, everybody_here=everybody_here)
    return {row.id: match_of("unplanned reboot", row) for row in found}


def test_outage_of_all_hosts_is_one_match_with_its_length() -> None:
    rows = [failure("boot", 50, 1, first_up=True, down_ms=720_000), failure("boot", 20, 2, down_ms=750_000)]
    assert reboots(rows, everybody_here=False) == {}
    (match,) = reboots(rows).values()
    assert match and match.text.startswith("All hosts were down for about 12 min. web-1, web-2 ")
    assert causes_of(match) == {host_down_key("01"), host_down_key("02")}


def test_outage_waits_two_minutes_for_a_clock_and_three_for_a_host() -> None:
    def rows(age_s: int) -> list[FailureRow]:
        return [failure("boot", age_s, 1, first_up=True), failure("boot", age_s - 5, 2)]

    assert [len(reboots(rows(age_s))) for age_s in (110, 125)] == [0, 1]
    assert [len(reboots(rows(age_s), everybody_here=False)) for age_s in (170, 185)] == [0, 1]


def test_hosts_that_reboot_while_others_run_are_separate_matches() -> None:
    assert len(reboots([failure("boot", 50, 1, first_up=False), failure("boot", 20, 2, first_up=False)])) == 2


class OneAlert:
    """Counts the beginnings and ends of an alert without `for`, in the place of `MatchGroups`."""

    def __init__(self) -> None:
        self.changes: list[str] = []

    def is_firing(self, key: object) -> bool:
        return self.changes[-1:] == ["firing"]

    def add_match(self, key: object, match: Problem, now: Now) -> None:
        self.changes += ["firing"] * (not self.is_firing(key))

    def clear(self, key: object, now: Now) -> None:
        self.changes += ["over"] * self.is_firing(key)


@pytest.mark.parametrize(
    ("when", "hourly", "changes"),
    [
        ("disk>90", [92, 88] * 100, ["firing"]),
        ("!disk<=90", [92, *[86] * 20] * 9, ["firing"]),
        ("disk>90", [88, 89, 92, 88, 84, 88], ["firing", "over"]),
        ("disk>90", [92, *[88] * 26], ["firing", "over"]),
        ("disk<10", [8, 12, 8, 12, 16], ["firing", "over"]),
        ("disk>2", [3, 0], ["firing", "over"]),
        ("failures>0", [1, 0, 1], ["firing", "over", "firing"]),
    ],
)
def test_figure_that_swings_around_its_threshold_is_one_alert(
    when: str, hourly: list[int], changes: list[str]
) -> None:
    view, alert = (
        ViewRows("fleet", [RuleMatcher(AlertRule(name="own", when=f"fleet {when}"), "lab")]),
        OneAlert(),
    )
    for hour, value in enumerate(hourly):
        row = NodeRow(
            {"id": "01", "name": "web-1", "state": "alive", "disk": value / 100, "failures": value}, 0.0
        )
        view.put(row, alert, Now(hour * 3600.0, 0))  # type: ignore[arg-type]
    assert alert.changes == changes


@pytest.mark.parametrize(
    ("fields", "waits"),
    [
        ({"wanted": 3, "placed": 2, "held_for": "drain"}, [True, True]),
        (
            {"state": "stopped", "intent": "run", "held_back": "waits for db", "held_for": "daemon"},
            [True, False],
        ),
        ({"state": "running", "health": "degraded"}, [True, False]),
        ({"state": "running", "health": "degraded", "restarts": 2}, [False, False]),
    ],
)
def test_planned_work_and_first_starts_are_no_trouble(fields: dict[str, Any], waits: list[bool]) -> None:
    view, alerts = ViewRows("daemons", [RuleMatcher(AlertRule(name="all", when="daemons"), "lab")]), Mock()
    for now_s, age_ms, is_waiting in zip((0.0, 100.0), (900, 100_900), waits, strict=True):
        view.put_all(
            [DaemonRow({**WEB, "name": "api", **fields, "age_ms": age_ms}, now_s)], alerts, Now(now_s, 0)
        )
        assert alerts.add_match.called != is_waiting


@pytest.mark.parametrize(
    ("about", "kind", "subject", "before_s", "is_named"),
    [
        ({"subject": "nginx.service", "cause": DAEMON}, "package", "nginx-common", 600, True),
        ({"subject": "nginx.service", "cause": DAEMON}, "package", "libssl3", 5, True),
        ({"subject": "nginx.service", "cause": DAEMON}, "package", "vim", 240, False),
        (
            {"subject": "web.service", "cause": DAEMON, "text": "/etc/shop.conf:3: bad"},
            "file",
            "/etc/shop.conf",
            600,
            True,
        ),
        ({"subject": "/srv", "state": "full"}, "package", "vim", 5, False),
        ({"subject": "/srv", "state": "read_only"}, "disk", "/srv", 31, False),
        ({"subject": "/srv", "state": "full"}, "copy", "/srv/dump.sql", 5, True),
        ({"subject": "md0", "state": "failing"}, "disk", "/dev/sdb", 20, True),
        ({"subject": "web-1", "cause": DEAD}, "package", "vim", 240, False),
        ({"subject": "python3", "is_event": True}, "disk", "/dev/md127", 22, False),
    ],
)
def test_change_is_named_only_if_it_belongs_to_the_trouble_or_came_seconds_before(
    about, kind, subject, before_s, is_named
) -> None:
    alert = Alert(id="k", name="n", row="r", node="web-1", began_ms=10**6, **about)
    change = {"at_ms": 10**6 - 1000 * before_s, "kind": kind, "subject": subject, "text": subject}
    assert bool(change_lines(CHANGES.decode([change]), alert)) == is_named


def test_details_name_the_last_report_the_change_before_and_the_kill() -> None:
    alert = alert_of("service failed", match_of("service failed", DaemonRow(UNIT, 0.0)))
    changes = [
        {"at_ms": at_ms, "kind": kind, "text": kind}
        for at_ms, kind in ((700_000, "file"), (760_000, "package"), (900_000, "boot"), (1_050_000, "unit"))
    ]
    assert change_lines(CHANGES.decode(changes), alert) == []
    edit = [{"at_ms": 990_000, "kind": "file", "text": "/etc/motd"}]
    assert change_lines(CHANGES.decode(edit), alert) == ["Changed: /etc/motd, 10 s before"]
    for state in ("full", "failing"):  # of a disk, of a drive
        assert (
            change_lines(
                CHANGES.decode(edit),
                Alert(id="k", name="n", row="r", subject="/", began_ms=10**6, state=state),
            )
            == []
        )
    spec = [{"at_ms": 940_000, "kind": "spec", "text": "spec 01MARNKMW9WN47BWF29MT7Q9ZN applied"}]
    assert change_lines(CHANGES.decode(spec), alert) == ["Changed: the spec, 60 s before"]
    assert (
        change_lines(
            CHANGES.decode(spec),
            alert_of("unplanned reboot", match_of("unplanned reboot", failure("boot", 9))),
        )
        == []
    )
    assert kill_lines(
        FAILURES.decode([dict(failure("oom", 70, target="shop.service").data)]), alert, 1_060_000
    ) == ["Out of memory: why"]
    last_seen = {
        "age_ms": 40_000,
        "mem": 0.97,
        "processes": [{"command": "java -Dkey=1", "mem_bytes": 2**30}, {"service": "ssh", "mem_bytes": 5}],
        "commands": [{"text": "run nft flush", "by": "ops", "undo_at_ms": 1_240_000}],
    }
    assert report_lines(last_seen, 1_000_000) == [
        "Last report, 40 s ago: memory 97%",
        "Largest process: java, 1.0G",
        "Unconfirmed change: run nft flush by ops will be rolled back in 4 min",
    ]


def test_printed_rules_are_a_spec_with_the_same_meaning() -> None:
    own = AlertRule(
        name='a "b" é', when="fleet disk>90", for_=1.5, run=["sh", "-c", "a\n\x7f\\😀"], again="4h"
    )
    rules = [own, *active_rules([], {"phone": 0})]
    again = active_rules(read_spec(rules_toml(rules)).alert)
    assert [rule.spec_keys() for rule in again] == [rule.spec_keys() for rule in rules]
    assert tomllib.loads(rules_toml(rules))["alert"][1]["for"] == "30s"


@pytest.mark.parametrize(("agent_ages_s", "ends_at"), [([900, 1, 11, 21, 31], 4), ([3, 13], 1)])
def test_restart_of_an_agent_does_not_end_the_alert_about_its_service(
    agent_ages_s: list[int], ends_at: int
) -> None:
    view, alert = ViewRows("daemons", [RuleMatcher(BUILTIN["service failed"], "lab")]), OneAlert()
    for step, age_s in enumerate(agent_ages_s):
        api = {**WEB, "name": "api", "state": "running", "health": None if step else "unhealthy"}
        view.put(DaemonRow({**api, "agent_age_ms": age_s * 1000}, 0.0), alert, Now(step * 10.0, 0))  # type: ignore[arg-type]
        assert alert.is_firing(None) is (step < ends_at)


def resolved(over_ms: int = 209_000, **fields: Any) -> Alert:
    return Alert(
        id="k", name="n", row="r", subject="api", node="n2", began_ms=200_000, over_ms=over_ms, **fields
    )


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"uptime_ms": 38_000}, "is back after 9 s; it booted 38 s ago"),
        ({"uptime_ms": 39_000}, "is back after 9 s"),
        ({}, "is back after 9 s"),
        ({"state": "leaving"}, "is back after 9 s"),
    ],
)
def test_return_of_a_host_mentions_a_boot_during_its_absence(fields, text) -> None:
    assert return_text(resolved(), NodeRow({"id": "1", "state": "alive", **fields}, 0)).endswith(text)


@pytest.mark.parametrize(("over_ms", "text"), [(80_000, "1 s"), (79_999, "a while")])
def test_duration_is_never_negative(over_ms, text) -> None:
    assert lasted_text(resolved(over_ms)) == text


@pytest.mark.parametrize(
    ("view", "fields", "text"),
    [
        ("fleet", {"state": "degraded"}, "fine after 9 s!"),
        ("fleet", {"state": "alive"}, "api: resolved after 9 s"),
        ("fleet", {"title": "shop"}, "shop: resolved after 9 s"),
        ("meshes", {}, "fine after 9 s!"),
        ("meshes", {"removed": True}, "api is no longer watched after 9 s: it was forgotten"),
        (
            "fleet",
            {"removed": True, "title": "api on n2 fails"},
            "api on n2 is no longer watched after 9 s: it was removed",
        ),
    ],
)
def test_resolution_text_fits_what_has_changed(view, fields, text) -> None:
    problem = Problem("api", None, None, state="alive", end=("fine", "!"))
    assert end_text(resolved(**fields), view, problem).startswith(text)


def test_resolution_of_a_paused_check_says_how_to_resume_it() -> None:
    problem = Problem("api", None, None, state="disabled", check="shop")
    assert end_text(resolved(removed=True), "checks", problem).endswith("until `qd checks resume shop`")
