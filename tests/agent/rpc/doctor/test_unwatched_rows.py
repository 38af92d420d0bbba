"""Which rows the list `unwatched` has, and which of them are lost."""

import pytest

from agent.protocol.lists.contacts import ListedContact
from agent.protocol.lists.listing import Listing, UnreadSource
from agent.protocol.lists.problem import Rank
from agent.protocol.lists.unwatched import UNWATCHED, ListedUnwatched
from agent.protocol.ops.probe_result import PING_NEEDS_GRANT
from agent.rpc.doctor.unwatched import check_rows, contact_rows, source_rows
from tests.agent.alerts.test_check_matches import check, on


def test_sources_of_a_host():
    unread = [
        UnreadSource("docker", "stopped", is_absent=True),
        UnreadSource("systemd", "no answer", 300_000),
        UnreadSource("changes", "stuck", 200_000),
        UnreadSource("/dev/sda", "errors", 9_000_000),
        UnreadSource("/dev/sdb", "errors"),
    ]
    assert {row.subject: (row.lost, row.state, row.others) for row in source_rows(unread, ["/dev/sdb"])} == {
        "systemd": (True, "unwatched", ("changes",)),
        "changes": (True, "unwatched", ("systemd",)),
        "/dev/sda": (True, "unwatched", ()),
        "docker": (False, "unwatched", ()),
        "/dev/sdb": (False, "ignored", ()),
    }


def test_unknown_check_rings_only_if_no_dead_host_or_line_explains_it():
    rows = [
        check("unknown", name, lost=True, away=on(2) * (name == "nas")) for name in ("api", "nas", "shop")
    ]
    found = check_rows(Listing(rows, more={"line_down": {"hosts": [], "checks": ["shop"]}}))
    assert [(row.subject, row.explained) for row in found] == [("api", False), ("nas", True), ("shop", True)]


@pytest.mark.parametrize("could_ping_before", [True, False])
def test_check_that_may_not_ping_rings_only_if_the_gap_of_its_host_does_not(could_ping_before):
    (host,) = on(2)
    result = {"node": "n2", "node_id": host["node_id"], "ok": False, "detail": PING_NEEDS_GRANT}
    gap = ListedUnwatched(
        subject="ping", reason=PING_NEEDS_GRANT, lost=could_ping_before, node_id=host["node_id"]
    )
    (row,) = check_rows(Listing([check("unknown", lost=True, results=[result])]), [gap])
    assert row.explained == could_ping_before


@pytest.mark.parametrize(
    ("error", "sent_at_ms", "waits", "expected"),
    [
        ("refused", 1, True, ("unwatched", True)),
        ("refused", 1, False, ("unwatched", False)),
        ("550 for one", 5, True, ("unwatched", False)),
        (None, 5, True, ("watched", False)),
    ],
    ids=["message waits", "test failed", "one recipient", "on its way"],
)
def test_contact_is_lost_only_while_something_waits(error, sent_at_ms, waits, expected):
    more = {"last_error": error, "last_sent_at_ms": sent_at_ms, "last_tried_at_ms": 5}
    contact = ListedContact(name="mail", service="mailto", builtin=True, by="ops", at_ms=0, **more)
    waiting = [ListedUnwatched(subject="mail", kind="contact", since_ms=1000, lost=True)] * waits
    (row,) = contact_rows(Listing.of([contact]), waiting)
    assert (row.state, row.lost) == expected


def test_error_of_a_contact_needs_the_role_operate():
    rows = [{"subject": "mail", "kind": kind, "reason": "535 for bob"} for kind in ("contact", "source")]
    assert [row["reason"] for row in UNWATCHED.for_role(rows, "observe")] == [
        "its last delivery failed",
        "535 for bob",
    ]
    assert UNWATCHED.for_role(rows, "operate") == rows


@pytest.mark.parametrize(
    ("lost", "minutes", "rank"), [(True, 14, Rank.NOTE), (True, 15, Rank.FAILING), (False, 99, Rank.NOTE)]
)
def test_lost_row_is_trouble_after_a_quarter_of_an_hour(lost, minutes, rank):
    assert (
        UNWATCHED.problems({"subject": "systemd", "lost": lost, "since_ms": minutes * 60_000})[0].rank == rank
    )
