"""`[[alert]]` in a spec: what is taken, what is refused and how, and who can tell it."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.alerts.election.notifier_election import DEFAULT, Capabilities, rank_notifiers
from agent.alerts.evaluate.matchers import RuleMatcher, can_never_fire, is_joining_or_leaving, with_daemons
from agent.alerts.records.alert_record import Alert
from agent.alerts.records.moment import Now
from agent.alerts.route.receivers import Receivers
from agent.alerts.silence.alert_silence import alert_locator
from agent.alerts.silence.silence_matcher import SilenceMatcher
from agent.alerts.wiring.alert_manager import AlertManager
from agent.chain.admin.admin_state import Silence
from agent.protocol.lists.problem import CUT_OFF, same_row_key
from agent.spec.alert_rules import AlertRule, check_mesh, for_ms, needs_of, reminder_ms
from agent.spec.builtin_alerts import JOB_ALERT, active_rules
from agent.spec.parser import read_spec
from agent.spec.spec_file import AlertSpec, FleetSpec
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.daemons import DaemonRow
from agent.views.lists.failures import FailureRow
from discovery.errors import LocalError

WHOLE = """
[[alert]]
name = "host down"
when = "fleet state:dead"
for = "30s"
to = ["oncall", "json://127.0.0.1:8080/hook"]
run = ["/usr/local/bin/page"]
again = "4h"
"""


def alert(**keys: str) -> str:
    given = {"name": '"host down"', "when": '"fleet state:dead"'} | keys
    return "[[alert]]\n" + "\n".join(f"{key} = {value}" for key, value in given.items())


def rules(text: str) -> list[AlertRule]:
    return [rule for rule in active_rules(read_spec(text).alert) if rule.name != JOB_ALERT.name]


def test_alert_is_read_with_its_durations() -> None:
    (found,) = rules(WHOLE)
    assert (found.name, for_ms(found), reminder_ms(found)) == ("host down", 30_000, 4 * 3600 * 1000)
    assert needs_of(found).contacts == ("oncall",) and needs_of(found).program == "/usr/local/bin/page"


@pytest.mark.parametrize(
    ("keys", "printed"),
    [
        (
            {"to": '["json://me:secret@127.0.0.1/x"]'},
            "the URL contains a login, and every member can read the spec; store the URL",
        ),
        ({"to": '["json://127.0.0.1/x?user=me&pass=x"]'}, "the URL contains a login"),
        ({"to": '["json://127.0.0.1/x?+Authorization=x"]'}, "the URL contains a login"),
        ({"to": '["slack://a/b/c"]'}, "only json://, xml://, form:// URLs are allowed in a spec"),
        ({"to": '["../secrets"]'}, "is not a contact"),
        ({"when": '"fleet stat:dead"'}, 'no column "stat"'),
        ({"when": '"events"'}, "alerts can't use the view events"),
        ({"for": '"soon"'}, "`for`: not a duration"),
        ({"again": "0"}, "`again`: less than a second"),
        ({"run": '["bin/page"]'}, "is relative"),
        ({"fro": '"30s"'}, "unknown key `fro`; did you mean `for`?"),
    ],
)
def test_invalid_alert_is_refused_in_one_line(keys: dict[str, str], printed: str) -> None:
    with pytest.raises(LocalError) as caught:
        read_spec(alert(**keys))
    assert printed in str(caught.value) and "\n" not in str(caught.value)
    assert "secret@" not in str(caught.value)


def test_alert_on_another_mesh_is_refused() -> None:
    spec = read_spec(alert(when='"fleet state:dead @beta"'))
    check_mesh(spec.alert, "beta")
    with pytest.raises(LocalError, match="only its own mesh"):
        check_mesh(spec.alert, "alpha")
    check_mesh(read_spec(alert(when='"meshes expired:yes @beta"')).alert, "alpha")


def test_election_prefers_the_longest_running_able_node() -> None:
    ways = Capabilities(rules(WHOLE + alert(name='"other"')))
    able = list(ways.needs)
    records = {
        1: (2000, able, "compute"),
        2: (1000, able, "compute"),
        3: (10, [DEFAULT], "compute"),
        4: (1, able, "console"),
    }
    found = [ways.parse(n, kind, ways.pack(2**41 + start, can)) for n, (start, can, kind) in records.items()]
    candidates = [each for each in found if each is not None]
    assert rank_notifiers(ways.by_alert["host down"], candidates) == [2, 1]
    assert rank_notifiers(ways.by_alert["other"], candidates) == [3, 2]
    assert Capabilities(rules(alert(to='["x"]'))).parse(1, "compute", ways.pack(1, able)) is None


def test_contact_file_has_one_url_a_line(tmp_path: Path) -> None:
    contacts = Receivers(tmp_path)
    (spec,) = rules(alert(to='["oncall"]'))
    assert "oncall" in contacts.missing(needs_of(spec))
    contacts.folder.mkdir()
    file = contacts.folder / "oncall"
    file.write_text("# phones\njson://u:p@127.0.0.1:1/a\n\njson://127.0.0.1:1/b\n")
    file.chmod(0o644)
    assert contacts.readable_by_others() == [file]
    file.chmod(0o600)
    assert contacts.readable_by_others() == []
    assert contacts.missing(needs_of(spec)) == ""
    assert [receiver.name for receiver in contacts.receivers_for(spec)] == ["oncall 1", "oncall 2"]


def test_program_without_a_path_is_found_like_that_of_a_daemon(tmp_path: Path) -> None:
    contacts = Receivers(tmp_path)
    (spec,) = rules(alert(run='["sh", "-c", "true"]'))
    assert asyncio.run(contacts.missing_now(needs_of(spec))) == ""
    (spec,) = rules(alert(run='["no-such-program"]'))
    assert "not an executable program" in asyncio.run(contacts.missing_now(needs_of(spec)))


def test_missing_program_is_reported(tmp_path: Path) -> None:
    (spec,) = rules(alert(run=f'["{tmp_path}/page"]'))
    contacts = Receivers(tmp_path)
    assert "not an executable program" in asyncio.run(contacts.missing_now(needs_of(spec)))
    (tmp_path / "page").write_text("#!/bin/sh\n")
    (tmp_path / "page").chmod(0o755)
    assert asyncio.run(contacts.missing_now(needs_of(spec))) == ""


@pytest.mark.parametrize(
    ("locator", "covers"),
    [
        ("fleet web-1", True),
        ("web-1", True),
        ("host down", True),
        ("fleet tag.rack=3", True),
        ("fleet tag.rack=4", False),
        ("fleet state:alive", False),
        ('alerts name="host down" subject="web-1"', True),
        ('alerts name="disk full"', False),
        ("alerts node:web", True),
        ("meshes beta", False),
        ("nonsense:1", False),
    ],
)
def test_silence_matches_the_rows_of_its_locator(locator: str, covers: bool) -> None:
    row = NodeRow({"id": "n1", "name": "web-1", "mesh": "alpha", "state": "dead", "tags": {"rack": "3"}}, 0.0)
    hush = SilenceMatcher(Silence(locator, 10, "ops1", 0))
    assert hush.matches("host down", "web-1", {"fleet": row}, 0.0) is covers


def test_alert_on_a_figure_contains_the_figure() -> None:
    speaks = RuleMatcher(rules(alert(when='"fleet disk>90"'))[0], "alpha")
    row = NodeRow({"id": "n1", "name": "web-1", "mesh": "alpha", "state": "alive", "disk": 0.937}, 0.0)
    assert speaks.needs_recheck and speaks.matches(row, 0.0)
    assert speaks.make_match(row, 0.0).text == "web-1: disk 94%"


API_ILL = [{"code": "daemon_unhealthy", "detail": "api"}]


@pytest.mark.parametrize(
    ("when", "given", "folded"),
    [
        ("fleet state:degraded", {"causes": API_ILL}, True),
        ("fleet state:degraded", {"causes": [*API_ILL, {"code": "service"}]}, True),
        ("fleet state:degraded", {"causes": [*API_ILL, {"code": "disk"}]}, False),
        ("fleet state:degraded", {"reason": "daemon api unhealthy", "causes": [{"code": "later"}]}, False),
        ("fleet disk>90", {"causes": API_ILL}, False),
        ("fleet state:degraded disk>90", {"causes": API_ILL}, False),
        ("fleet stale", {"causes": API_ILL, "fresh": False}, False),
        ("daemons errors>5", {}, False),
    ],
)
def test_only_an_alert_with_the_same_cause_is_folded_into_that_of_a_daemon(
    when: str, given: dict[str, object], folded: bool
) -> None:
    node = {"id": "n1", "name": "web-1", "mesh": "alpha", "state": "degraded", "disk": 0.95, "reason": "any"}
    api = {"name": "api", "node": "web-1", "node_id": "n1", "state": "running", "health": "unhealthy"}
    daemon = DaemonRow({**api, "errors_per_min": 9}, 0.0)
    row = NodeRow(node | given, 0.0) if given else daemon
    first, second = (
        RuleMatcher(rules(alert(when=f'"{text}"'))[0], "alpha") for text in ("daemons health:unhealthy", when)
    )
    assert first.matches(daemon, 0.0) and second.matches(row, 0.0)
    one, other = first.make_match(daemon, 0.0), second.make_match(row, 0.0)
    assert ((one.cause, one.daemons) == (other.cause, other.daemons)) is folded


def test_failed_service_and_its_end_are_told_by_name() -> None:
    speaks = RuleMatcher(rules(alert(when='"failures source:unit"'))[0], "alpha")
    failure = {
        "node": "web-1",
        "source": "unit",
        "target": "nginx.service",
        "reason": "exit status 1",
        "at_ms": 5,
    }
    row = FailureRow(failure, 0.0)
    found = speaks.make_match(row, 0.0)
    assert speaks.matches(row, 0.0) and found.text == "nginx.service on web-1 failed: exit status 1"
    over = Alert(
        id="a",
        name="x",
        row=row.id,
        subject=found.subject,
        node="web-1",
        text=found.text,
        state=found.state,
        began_ms=0,
        over_ms=30_000,
    )
    node = NodeRow({"id": "n1", "name": "web-1", "mesh": "alpha", "state": "alive"}, 0.0)
    assert speaks.end_text(over, node, 0.0) == "nginx.service on web-1 has recovered after 30 s"


def test_silence_for_an_alert_named_like_a_filter_matches_it() -> None:
    row = NodeRow({"id": "n1", "name": "web-1", "mesh": "alpha", "state": "alive", "disk": 0.4}, 0.0)
    hush = SilenceMatcher(Silence("disk > 90", 10, "ops1", 0))
    assert hush.matches("disk > 90", "web-1", {"fleet": row}, 0.0)
    assert not hush.matches("host down", "web-1", {"fleet": row}, 0.0)


@pytest.mark.parametrize(
    ("when", "why"),
    [
        ("fleet state:down", 'state is never "down"; it is dead, degraded, '),
        ("fleet !state:runing", 'never "runing"'),
        ("fleet state:dead, degraded", ""),
        ("fleet state:dead,", 'never ""'),
        ("fleet state=dea", 'never "dea"'),
        ("daemons state:backing", ""),
        ("daemons state:none,failed", ""),
        ("daemons kind:pod", "it is daemon, unit, container or guest"),
        ("fleet kind:storage state:dead", ""),
        ("fleet dsk > 5", 'no column "dsk"; did you mean disk?'),
        ("fleet stat = dead", 'no column "stat"; did you mean state?'),
        ("fleet disk > 5", ""),
        ("node.dead", 'no view "node.dead"; use fleet, map, '),
        ("nodes state:dead", 'no view "nodes"; use fleet'),
        ("web-1 state:dead", ""),
        ("db.example.com state:dead", ""),
        ('"node.dead"', ""),
    ],
)
def test_alert_that_can_never_fire_is_reported_and_accepted(when: str, why: str) -> None:
    (spec,) = rules(alert(when=f"'{when}'"))
    assert why in can_never_fire(spec) and bool(why) == bool(can_never_fire(spec))
    assert RuleMatcher(spec, "alpha").name == "host down"


def test_doctor_reports_an_alert_that_can_never_fire(tmp_path: Path) -> None:
    def checked(when: str) -> tuple[bool | None, str]:
        (spec,) = rules(alert(when=f"'{when}'", to='["json://127.0.0.1/x"]'))
        node = SimpleNamespace(
            failures=dict,
            _stored={},
            _pinged=[],
            fleet_spec=FleetSpec(alert=[AlertSpec(name=spec.name, when=when)]),
            spec={spec.name: spec},
            capabilities=Capabilities([spec]),
            contacts=Receivers(tmp_path),
            count_able=lambda name: 2,
        )
        *_, found = AlertManager.doctor_checks(node)  # type: ignore[arg-type]
        return found["ok"], found["text"]

    assert checked("fleet state:dead")[0] is True
    ok, text = checked("fleet state:down")
    assert ok is False and 'host down: never fires: `when`: state is never "down"; it is dead, ' in text


def test_silence_of_one_alert_mutes_no_later_one_of_the_same_name() -> None:
    locator = alert_locator("k3f9a2", 'disk "a"', "web-1")
    hush = SilenceMatcher(Silence(locator, 10, "ops1", 0))
    assert hush.matches('disk "a"', "web-1", {}, 0.0, "k3f9a2")
    assert not hush.matches('disk "a"', "web-1", {}, 0.0, "p7m2xx")
    assert not hush.matches('disk "a"', "web-1", {}, 0.0)


def test_alert_in_force_that_begins_with_the_name_of_a_later_view_still_finds_its_nodes() -> None:
    matcher = RuleMatcher(AlertRule(name="shop", when="orders state:dead"), "alpha")
    rows = (NodeRow({"id": "1", "name": name, "state": "dead"}, 0.0) for name in ("orders-1", "web-1"))
    assert [matcher.matches(row, 0.0) for row in rows] == [True, False]
    assert SilenceMatcher(Silence("orders", 10, "ops1", 0)).matches("orders late", "web-1", {}, 0.0)
    assert SilenceMatcher(Silence("timers", 10, "ops1", 0)).matches("timers late", "web-1", {}, 0.0)


def matcher_of(when: str) -> RuleMatcher:
    return RuleMatcher(AlertRule(name="own", when=when), "alpha")


def node_row(**fields: object) -> NodeRow:
    return NodeRow({"id": "1", "name": "web-1", "state": "alive", "since_ms": 7000, **fields}, 0.0)


def daemon_row(**fields: object) -> DaemonRow:
    return DaemonRow(
        {"name": "api", "node": "web-1", "node_id": "1", "state": "failed", "age_ms": 7000, **fields}, 0.0
    )


@pytest.mark.parametrize(
    ("when", "near", "far"),
    [
        ("fleet disk>90", node_row(disk=0.855), node_row(disk=0.845)),
        ("fleet disk>4", node_row(disk=0.025), node_row(disk=0.015)),
        ("fleet disk<96", node_row(disk=0.975), node_row(disk=0.985)),
        ("fleet disk>90 mem>90", node_row(mem=0.95), node_row(state="dead")),
        ("daemons errors>200", daemon_row(errors_per_min=181), daemon_row(errors_per_min=179)),
        ("daemons errors>200", daemon_row(errors_per_min=200), daemon_row()),
    ],
)
def test_hysteresis_covers_a_margin_and_failed_readings(when, near, far) -> None:
    assert [matcher_of(when).is_near(row, 0) for row in (near, far)] == [True, False]


@pytest.mark.parametrize(("mesh", "matches"), [("alpha", True), ("", True), ("beta", False)])
def test_rule_matches_only_rows_of_its_mesh(mesh, matches) -> None:
    assert matcher_of("map").matches(node_row(mesh=mesh), 0) == matches


@pytest.mark.parametrize(
    ("when", "row", "since_ms"),
    [
        ("fleet state:alive name:web", node_row(), 9000),
        ("fleet name:web", node_row(), None),
        ("fleet state:alive disk>90", node_row(disk=0.95), None),
        ("daemons failing:yes node:web", daemon_row(), 9000),
        ("daemons failing:yes restarts>1", daemon_row(restarts=2), None),
        ("daemons failing:yes", daemon_row(state="running", health="unhealthy"), None),
    ],
)
def test_match_is_as_old_as_the_state_only_if_the_rule_is_about_the_state(when, row, since_ms) -> None:
    match = matcher_of(when).make_match(row, 2)
    assert (match.since_ms, match.read_s) == (since_ms, 0)


@pytest.mark.parametrize(("when", "steps"), [("daemons errors>5", []), ("daemons state:failed", ["failing"])])
def test_alert_on_load_has_no_severity(when, steps) -> None:
    assert matcher_of(when).make_match(daemon_row(errors_per_min=9), 0).steps[:1] == steps


@pytest.mark.parametrize("threshold", [89, 90, 91])
def test_disk_rule_duplicates_the_builtin_only_at_the_same_threshold(threshold) -> None:
    match = matcher_of(f"fleet disk>{threshold}").make_match(node_row(disk=0.95, disk_mount="/srv"), 0)
    assert (match.causes == (same_row_key("disks", "1//srv", "full"),)) == (threshold == 90)
    assert match.text == "web-1: disk 95% (/srv)"


@pytest.mark.parametrize(
    ("when", "state", "text"),
    [
        ("fleet name:web", "alive", "web-1 is alive, but name:web"),
        ("fleet", "alive", "web-1 is alive"),
        ("fleet mem>50 failures>1", "degraded", "web-1 is degraded, failures 2, mem 60%"),
    ],
)
def test_text_says_why_a_node_matches(when, state, text) -> None:
    assert matcher_of(when).make_match(node_row(state=state, mem=0.6, failures=2), 0).text == text


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({}, "web-1: disk 50% after 9 s"),
        ({"removed": True}, "no longer watched"),
        ({"cause": CUT_OFF}, "has reconnected to its mesh"),
    ],
)
def test_only_a_recovery_quotes_the_current_metric(fields, text) -> None:
    over = Alert(id="a", name="own", row="1", subject="web-1", began_ms=0, over_ms=9000, **fields)
    assert text in matcher_of("fleet disk>90").end_text(over, node_row(disk=0.5), 0)


@pytest.mark.parametrize(("ahead_ms", "matches"), [(120_000, False), (120_001, True)])
def test_rule_dated_by_a_wrong_clock_hides_no_event(ahead_ms, matches) -> None:
    matcher = RuleMatcher(AlertRule(name="own", when="failures", since_ms=ahead_ms), "alpha", Now(0, 0))
    assert matcher.matches(FailureRow({"source": "oom", "at_ms": 1, "age_ms": 20_000}, 0), 0) == matches


def test_rules_rank_by_view_and_ages_need_rechecks() -> None:
    assert [matcher_of(view).rank for view in ("fleet", "daemons", "failures")] == [0, 1, 2]
    assert matcher_of("daemons age>5m").needs_recheck


def test_daemons_of_a_dead_host_fit_into_the_record() -> None:
    dead = Alert(id="a", name="own", row="1", subject="web-1", began_ms=0, text="x" * 100)
    names = [f"daemon{number}" for number in range(300)]
    named = with_daemons(dead, names)
    assert named.daemons == names[:256]
    assert named.text.endswith(" more")
    assert with_daemons(dead, []) == dead
    assert len(with_daemons(dead, ["d" * 2000]).text) == 1024


def test_stopping_node_counts_as_leaving() -> None:
    assert is_joining_or_leaving(node_row(state="draining", reason="stopping", causes=[{"code": "stopping"}]))
