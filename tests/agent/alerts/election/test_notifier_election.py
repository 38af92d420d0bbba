"""Tests which node sends, also beside workstations."""

import pytest
from msgspec.structs import replace

from agent.alerts.election.notifier_election import (
    BEHIND,
    DEFAULT,
    STOPPED,
    WRONG_CLOCK,
    Capabilities,
    rank_notifiers,
)
from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import BUILTIN
from discovery.member import MAX_TELLS_BYTES

NOW_MS = 1_750_000_000_000
OWN = AlertRule(name="disk", when="fleet disk>90", to=["oncall"])
STORED = AlertRule(name="host down", when="fleet state:dead", to=["phone"], builtin=True)
BOTH = Capabilities([OWN, STORED], ["watchdog"])
OF_FILE, OF_MESH = BOTH.by_alert["disk"], BOTH.by_alert["host down"]


def test_most_capabilities_fit_into_a_record() -> None:
    own = [AlertRule(name=f"a{n}", when="fleet", to=[f"c{n}"]) for n in range(300)]
    builtin = [AlertRule(name=name, when="fleet", to=[name], builtin=True) for name in BUILTIN]
    most = Capabilities([*own, *builtin], ["watchdog"])
    tells = most.pack(NOW_MS, most.needs)
    assert len(tells) <= MAX_TELLS_BYTES and most.offered(tells) == most.needs.keys()


@pytest.mark.parametrize(
    ("hosts", "left"),
    [
        ([], set(BOTH.needs)),
        ([BOTH.pack(NOW_MS, [DEFAULT])], {OF_FILE}),  # it will get the mesh's contacts
        ([b""], {OF_FILE}),
        ([BOTH.pack(NOW_MS, [DEFAULT]), BOTH.pack(STOPPED, BOTH.needs)], set()),  # that one is switched off
    ],
)
def test_workstation_offers_only_what_no_host_has(hosts: list[bytes], left: set[str]) -> None:
    assert BOTH.missing_on_hosts(BOTH.needs, hosts, {"phone", "watchdog"}) == left


def test_node_that_ends_is_no_candidate() -> None:
    assert BOTH.parse(1, "compute", BOTH.pack(STOPPED, BOTH.needs)) is None


@pytest.mark.parametrize(
    "newer",
    [
        BOTH,
        Capabilities([OWN, replace(STORED, to=["p2", "phone"])], ["watchdog"]),
        Capabilities([OWN, STORED], ["second", "watchdog"]),
        Capabilities(
            [OWN, *(replace(OWN, name=f"a{n}", to=[f"c{n}"]) for n in range(9)), STORED], ["watchdog"]
        ),
    ],
)
def test_host_that_is_behind_and_the_others_elect_the_same_sender(newer: Capabilities) -> None:
    tells = {1: BOTH.pack(NOW_MS - 10**9, BOTH.needs, handicap=BEHIND), 2: newer.pack(NOW_MS, newer.needs)}
    for_1 = [each for node in tells if (each := BOTH.presume(node, tells[node], {"phone", "watchdog"}))]
    for_2 = [each for node in tells if (each := newer.parse(node, "compute", tells[node]))]
    for rules, seen in ((BOTH, for_1), (newer, for_2)):
        assert [rank_notifiers(way, seen)[0] for way in (rules.by_alert["host down"], rules.of_pings)] == [
            2,
            2,
        ]


def test_host_that_is_behind_goes_on_with_a_contact_that_only_it_has() -> None:
    other = BOTH.presume(2, BOTH.pack(NOW_MS, [DEFAULT, OF_MESH]), {"phone"})
    assert other is not None and other.capabilities == {DEFAULT, OF_MESH}


def test_order_of_full_disks_and_wrong_clocks() -> None:
    year_ms, able = 365 * 86_400_000, BOTH.needs
    in_order = [
        BOTH.pack(NOW_MS, able),
        BOTH.pack(NOW_MS, able, handicap=BEHIND),
        BOTH.pack(NOW_MS - year_ms, able, handicap=WRONG_CLOCK),
        BOTH.pack(NOW_MS, able, is_host=False),
    ]
    places = [BOTH.parse(1, "compute", tells).start_ms for tells in in_order]
    assert places == sorted(set(places))


def test_oldest_nodes_are_elected_and_consoles_last_also_if_nobody_has_the_contact():
    nodes = [(1, "console", 0), (2, "compute", NOW_MS), (4, "compute", 1000), (3, "compute", 1000)]
    candidates = [BOTH.parse(node, kind, BOTH.pack(start_ms, [DEFAULT])) for node, kind, start_ms in nodes]
    assert rank_notifiers(DEFAULT, candidates) == rank_notifiers(OF_FILE, candidates) == [3, 4]


@pytest.mark.parametrize(("start_ms", "published"), [(-1000, 0), (2**60, STOPPED - 1)])
def test_host_with_an_absurd_clock_stays_a_candidate(start_ms, published):
    assert BOTH.parse(1, "compute", BOTH.pack(start_ms, [DEFAULT])).start_ms == published


@pytest.mark.parametrize(
    "encoded", [BOTH.pack(NOW_MS, []), BOTH.pack(STOPPED, BOTH.needs)], ids=["no offer", "stopped"]
)
def test_host_outside_the_election_is_not_presumed_to_send(encoded):
    assert BOTH.presume(1, encoded, {"phone"}) is None


@pytest.mark.parametrize(
    ("fields", "is_presumed"),
    [
        ({}, True),
        ({"run": ["page"]}, False),
        ({"to": ["oncall", "file"]}, False),
        ({"to": ["ntfy://127.0.0.1/a"]}, True),
    ],
)
def test_host_with_other_rules_is_presumed_to_have_only_stored_contacts(fields, is_presumed):
    own = Capabilities([replace(OWN, **fields)])
    other = own.presume(2, Capabilities().pack(NOW_MS, [DEFAULT]), {"oncall"})
    assert (own.by_alert["disk"] in other.capabilities) == is_presumed


def test_rule_past_the_limit_still_shares_a_known_capability():
    rules = [replace(OWN, name=str(number), to=[f"c{number % 256}"]) for number in range(257)]
    found = Capabilities(rules).by_alert
    assert found["256"] == found["0"]
    assert [name for name in found if found[name] == DEFAULT] == ["255"]
