"""Tests that `on`, filters and `when` select the same hosts, and that stored selectors keep their meaning."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.alerts.evaluate.matchers import RuleMatcher, can_never_fire
from agent.alerts.silence.silence_matcher import SilenceMatcher
from agent.chain.admin.admin_state import Silence
from agent.spec.alert_rules import AlertRule
from agent.spec.placement import Candidate
from agent.spec.rule_coverage import coverage_lines
from agent.spec.selector import read_selector
from agent.spec.spec_file import AlertSpec
from agent.views.filters.locator import Locator, LocatorError, Term
from agent.views.fleet.node_row import NodeRow
from agent.views.registry import VIEWS, parse_locator
from discovery.errors import LocalError
from discovery.identity import id_text

HOSTS = [
    Candidate(1, "web-1", "compute", {"role": "web"}),
    Candidate(2, "web-10", "gateway", {"role": "web"}),
    Candidate(3, "db-1", "compute", {"role": "db"}),
    Candidate(4, "spare", "broker", {}),
]
NODES = [
    {"id": id_text(host.id), "name": host.name, "kind": host.kind, "tags": host.tags, "state": "alive"}
    for host in HOSTS
]
FLEET = {node["id"]: NodeRow(node, 0.0) for node in NODES}
VALUES = {
    "node": ["web-1", "web", "web-*", "*-1", "*", id_text(3)],
    "kind": ["compute", "gateway", "registry"],
    "tag.role": ["db", "web", "w*", "*", "d"],
}
TERMS = st.fixed_dictionaries(
    {},
    optional={
        key: st.lists(st.sampled_from(values), min_size=1, max_size=2) for key, values in VALUES.items()
    },
).filter(bool)


def rows_of(view):
    if view == "fleet":
        return NODES
    owners = [{"node": node["name"], "node_id": node["id"]} for node in NODES]
    if view == "checks":
        return [{"name": owner["node"], "hosts": [owner], "took_ms": 600} for owner in owners]
    return [{"name": "openipmi.service", "kind": "unit", "mount": "/", **owner} for owner in owners]


def names(rows):
    return {FLEET[row.host_ids[0]].name for row in rows}


def by_on(text):
    return {host.name for host in HOSTS if read_selector(text).matches(host)}


def by_filter(text):
    locator = parse_locator(text).with_hosts(FLEET.get)
    return names(VIEWS[locator.view].select_rows(rows_of(locator.view), locator))


def by_when(text):
    rule = AlertRule(name="rule", when=text)
    assert not can_never_fire(rule)
    matcher = RuleMatcher(rule, "alpha", find_host=FLEET.get)
    return names(
        row for row in VIEWS[matcher.view].items(rows_of(matcher.view), 0.0) if matcher.matches(row, 0.0)
    )


def assert_all_views_select(text, expected):
    for view in ("fleet", "disks", "daemons", "checks"):
        assert by_filter(f"{view} {text}") == by_when(f"{view} {text}") == expected


@given(TERMS)
def test_terms_of_on_select_the_same_hosts_everywhere(terms):
    written = [f"{key}={','.join(values)}" for key, values in terms.items()]
    expected = set.intersection(*map(by_on, written))
    for separator in (" ", ",", ", ", " , "):
        assert by_on(separator.join(written)) == expected
        assert_all_views_select(separator.join(written), expected)


@given(TERMS, st.sets(st.sampled_from(list(VALUES))))
def test_terms_of_filters_select_the_same_hosts_everywhere(terms, negated):
    text = " ".join(
        f"{'!' if key in negated else ''}{key}:{','.join(values)}" for key, values in terms.items()
    )
    assert_all_views_select(text, by_on(text))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("kind:compute", {"web-1", "db-1"}),
        ("node=web-*", {"web-1", "web-10"}),
        ("tag.role=db,web", {"web-1", "web-10", "db-1"}),
        ("tag.role=web,kind=compute", {"web-1"}),
        ("node=*-1,tag.role=db", {"db-1"}),
        ("kind:compute tag.role=db", {"db-1"}),
        ("kind=compute,tag.role=db", {"db-1"}),
        ("kind=compute tag.role=db", {"db-1"}),
        ("kind=compute,!tag.role=db", {"web-1"}),
        ("!kind=gateway,tag.role=web", {"web-1"}),
        ("node=web-1, db-1", {"web-1", "db-1"}),
        ("!tag.role=web", {"db-1", "spare"}),
    ],
)
def test_same_text_selects_these_hosts_everywhere(text, expected):
    assert by_on(text) == expected
    assert_all_views_select(text, expected)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("services name=openipmi", 4),
        ("services name=*ipmi", 4),
        ("services name=open", 0),
        ("services kind:unit", 4),
        ("checks took>500ms", 4),
        ("checks took>500", 4),
        ("checks took>1s", 0),
    ],
)
def test_unit_names_and_milliseconds_are_understood(text, count):
    assert len(by_when(text)) == count


@pytest.mark.parametrize("text", ["kind=compute,role=db", "kind=compute,role:db", "tag.role=web,zone=a"])
def test_misspelt_condition_after_a_comma_is_an_error(text):
    with pytest.raises(LocalError, match="unknown key"):
        read_selector(text)
    with pytest.raises(LocatorError, match="no column"):
        parse_locator(text)


def test_any_column_can_follow_a_comma_but_a_value_may_have_a_colon():
    assert by_filter("kind=compute,state:dead") == by_filter("cpu>80,kind=compute") == set()
    assert len(parse_locator("services image:nginx,redis:7").terms) == 1


@pytest.mark.parametrize("key", ["k8s.io/role", "région", "rack row", "a:b"])
def test_any_tag_can_be_selected(key):
    text = Locator(terms=(Term("tag", "New York", key),)).text()
    assert read_selector(text).matches(Candidate(1, "web-1", "compute", {key: "New York"}))


@pytest.mark.parametrize("text", ["web", "state:dead", "cpu>80", "kind:a @lab", "node=a,", "kind:", "fleet"])
def test_on_refuses_other_filters(text):
    with pytest.raises(LocalError):
        read_selector(text)


def test_exclusion_selects_no_console_or_workstation():
    selector = read_selector("!node=web-1")
    assert not selector.names_one_node
    assert not selector.matches(Candidate(9, "me", "console", {}))
    assert not selector.matches(Candidate(9, "me", "compute", {}, workstation=True))


@pytest.mark.parametrize(
    "text", ["disks tag.role=web", "fleet node=web-*", "fleet tag.role=db,web", "disks kind:compute"]
)
@pytest.mark.parametrize("is_literal", [True, False])
def test_literal_silence_expands_no_pattern_list_or_host(text, is_literal):
    rows = {view: VIEWS[view].items(rows_of(view), 0.0)[0] for view in ("fleet", "disks")}
    matcher = SilenceMatcher(Silence(text, 1, "ops", 0, is_literal=is_literal), FLEET.get)
    assert matcher.matches("disk full", "/", rows, 0.0) is not is_literal


def test_coverage_names_the_hosts():
    conditions = {"a": "disks tag.role=web used>75", "b": "fleet tag.role=dns", "c": "daemons name=api"}
    alerts = [AlertSpec(name=name, when=when) for name, when in conditions.items()]
    assert list(coverage_lines(alerts, NODES)) == [
        "alert a covers disks of 2 hosts: web-1, web-10",
        "! alert b: no host matches `tag.role=dns`; `qd nodes` lists them",
        "alert c covers services of all hosts",
    ]


def test_all_selects_every_host_but_no_console_or_workstation() -> None:
    def node(kind: str, workstation: bool = False):
        return SimpleNamespace(id=1, name="n", kind=kind, tags={}, workstation=workstation)

    nodes = [node("compute"), node("gateway"), node("console"), node("compute", workstation=True)]
    assert list(map(read_selector("all").matches, nodes)) == [True, True, False, False]
