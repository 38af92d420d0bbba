"""Nodes of other meshes as their publishers feed them: which rows are kept, and which changes are told."""

from typing import Any

import msgspec
import pytest

from discovery import directory as d
from discovery.directory import DirectoryConfig, NodeEntry
from discovery.host_facts import HostFacts
from discovery.lifecycle import Evidence, State
from discovery.member import RECORD_CONTEXT, SignedRecord, Vitals
from tests.discovery.directory.directories import (
    ADDR,
    beta,
    entry,
    fed,
    fits,
    new_directory,
    node_of,
    pub,
    summary,
)


def test_a_row_is_in_this_nodes_own_clock() -> None:
    vitals = Vitals(cpu=300)
    one = fed(
        entry(suspect=True, vitals=vitals, vitals_age_ms=2_500, addr=("10.0.0.3", 7)),
        now=1_000.0,
    )
    row = one.find(node_of(1))
    assert row is not None
    assert (row.since, row.last_seen, row.received) == (995.0, 999.9, 996.0)
    assert (row.vitals, row.vitals_at, row.suspect_since, row.addr) == (
        vitals,
        997.5,
        1000.0,
        ("10.0.0.3", 7),
    )
    assert (row.record.name, row.state, row.present, one.mesh_of(node_of(1))) == (
        "beta.n",
        State.ALIVE,
        True,
        "beta",
    )


def test_a_dead_node_comes_with_its_evidence_and_who_found_it() -> None:
    one = fed(entry(state=State.DEAD, evidence=Evidence.EXITED, by=["beta.a", "beta.b"], suspect=True))
    row = one.find(node_of(1))
    assert row is not None
    assert (row.state, row.evidence, row.by_names) == (State.DEAD, Evidence.EXITED, ("beta.a", "beta.b"))
    assert not row.present


@pytest.mark.parametrize(
    ("bad", "code"),
    [
        (entry("gamma"), "wrong_mesh"),
        (entry(state=State.DEAD, evidence=None), "impossible_evidence"),
        (entry(state=State.DEAD, evidence=Evidence.LEFT), "impossible_evidence"),
        (entry(evidence=Evidence.SILENT), "impossible_evidence"),
        (entry(by=["beta.a"]), "impossible_evidence"),
        (msgspec.structs.replace(entry(), state=State.DRAINING), "impossible_state"),
        (entry(vitals=Vitals()), "ageless_vitals"),
        (entry(vitals_age_ms=1), "ageless_vitals"),
        (entry(state=State.DEAD, by=["\x1b[2J"]), "illegal_name"),
        (entry(addr=("example.org", 22)), "bad_addr"),
        (entry(addr=("fe80::1%\x1b[2J", 22)), "bad_addr"),
        (msgspec.structs.replace(entry(), record=SignedRecord(entry().record.blob, bytes(64))), "bad_record"),
        (msgspec.structs.replace(entry(), record=SignedRecord(b"", bytes(64))), "bad_record"),
        (msgspec.structs.replace(entry(), record=SignedRecord(b"\x91" * 900, bytes(64))), "bad_record"),
        (entry(name="Not A Name"), "bad_record"),
    ],
)
def test_an_entry_that_can_not_be_is_refused_counted_and_leaves_the_others_alone(
    bad: NodeEntry, code: str
) -> None:
    one = fed(entry(node="held"))
    assert one.merge_rows("beta", [entry(node="a"), bad, entry(node="b")], [], 1.0, full=False)
    assert set(beta(one).members) == {node_of("held"), node_of("a"), node_of("b")}
    assert one.counters == {code: 1}


def test_a_feed_of_many_unproven_records_is_refused_whole() -> None:
    one = fed(entry())
    forged = [
        msgspec.structs.replace(entry(node=i), record=SignedRecord(entry(node=i).record.blob, bytes(64)))
        for i in range(9)
    ]
    assert not one.merge_rows("beta", [entry(node="good"), *forged], [node_of(1)], 1.0, full=True)
    assert set(beta(one).members) == {node_of(1)}
    assert (one.counters["feed_refused"], one.drain()) == (1, [])


def test_a_feed_of_a_mesh_nobody_published_is_refused() -> None:
    one = new_directory()
    assert not one.merge_rows("beta", [entry()], [], 0.0, full=True)
    assert not one.merge_rows("alpha", [entry("alpha")], [], 0.0, full=True)
    assert (one.rows, one.counters["unknown_mesh"]) == (0, 2)


def test_a_second_key_for_a_known_id_is_refused_in_any_mesh() -> None:
    twin = pub(1)[:8] + bytes(24)
    one = fed(entry())
    one.merge_summary(summary("gamma"), 0, 0.0)
    one.merge_rows("beta", [entry(node="x", pub=twin)], [], 1.0, full=True)
    one.merge_rows("gamma", [entry("gamma", "y", pub=twin)], [], 1.0, full=True)
    row = one.find(node_of(1))
    assert row is not None and row.record.pub == pub(1)
    assert (one.counters["second_key"], len(one.meshes["gamma"].members)) == (2, 0)


def test_a_node_in_two_meshes_is_kept_in_both_and_found_in_the_live_one_then_in_the_latest_fed() -> None:
    one = fed(entry())
    one.merge_summary(summary("gamma"), 0, 1.0)
    one.merge_rows("gamma", [entry("gamma", 1)], [], 1.0, full=True)
    node = node_of(1)
    assert (one.mesh_of(node), one.rows) == ("gamma", 2)
    one.mark_rows_current("beta", 2.0)
    assert one.mesh_of(node) == "beta"
    one.wake(6.5)
    assert one.mesh_of(node) == "gamma"
    one.merge_rows("gamma", [], [node], 6.6, full=False)
    assert one.mesh_of(node) == "beta"
    one.merge_rows("beta", [], [node], 6.6, full=False)
    assert (one.mesh_of(node), one.find(node), one.rows) == (None, None, 0)


def test_an_older_record_in_a_delta_is_refused_and_in_a_full_feed_believed() -> None:
    one = fed(entry(incarnation=2))
    one.merge_rows("beta", [entry(incarnation=1, version=9)], [], 1.0, full=False)
    assert beta(one).members[node_of(1)].record.incarnation == 2
    assert one.counters == {"old_record": 1}
    one.merge_rows("beta", [entry(incarnation=1, version=9)], [], 1.0, full=True)
    assert beta(one).members[node_of(1)].record.incarnation == 1


def test_changed_rows_are_told_once_a_drain_and_unchanged_ones_not_at_all() -> None:
    one = fed(entry(node=1), entry(node=2), entry(node=3), entry(node=4))
    one.merge_rows(
        "beta", [entry(node=i, seen_ms=600, since_ms=5_500) for i in (1, 2, 3, 4)], [], 0.5, full=False
    )
    assert one.drain() == []
    one.merge_rows("beta", [entry(node=1, state=State.DEGRADED, version=2)], [node_of(3)], 1.0, full=False)
    one.merge_rows("beta", [entry(node=1, state=State.ALIVE, version=3)], [node_of(4)], 1.1, full=False)
    one.merge_rows("beta", [entry(node=4)], [], 1.2, full=False)
    assert one.drain() == [d.RowsChanged("beta", tuple(sorted([node_of(1), node_of(4)])), (node_of(3),))]
    assert one.drain() == []


def test_a_row_that_came_and_went_between_two_drains_is_told_as_gone() -> None:
    one = fed()
    one.merge_rows("beta", [entry()], [], 1.0, full=False)
    one.merge_rows("beta", [], [node_of(1)], 1.0, full=False)
    assert one.drain() == [d.RowsChanged("beta", (), (node_of(1),))]


def test_rows_of_a_mesh_count_as_known_from_the_first_full_feed() -> None:
    one = new_directory()
    one.merge_summary(summary(), 0, 0.0)
    one.merge_rows("beta", [entry()], [], 1.0, full=False)
    assert (len(beta(one).members), beta(one).has_rows) == (1, False)
    one.merge_rows("beta", [], [], 2.0, full=True)
    assert (len(beta(one).members), beta(one).rows_at) == (0, 2.0)


def test_rows_share_the_words_that_they_have_in_common() -> None:
    one = fed(*(entry(node=i, build="0a1b2c3d4e5f", tags={"zone": "north"}, addr=ADDR) for i in (1, 2)))
    first, second = (row.record for row in beta(one).members.values())
    assert first.mesh is second.mesh and first.kind is second.kind and first.build is second.build
    assert next(iter(first.tags.values())) is next(iter(second.tags.values()))


@pytest.mark.parametrize(
    "changes",
    [
        {"suspect": True},
        {"vitals": Vitals(cpu=1), "vitals_age_ms": 0},
        {"addr": ("10.0.0.3", 7)},
        {"seen_ms": 5_000},
        {"state": State.DEAD},
        {"version": 2},
    ],
)
def test_whatever_a_viewer_could_show_otherwise_is_a_change(changes: dict[str, Any]) -> None:
    one = fed(entry())
    one.merge_rows("beta", [entry(**changes)], [], 0.0, full=False)
    assert one.drain() == [d.RowsChanged("beta", (node_of(1),), ())]


def test_a_publisher_that_met_a_node_just_now_does_not_make_it_young_again() -> None:
    one = fed(entry(since_ms=90_000, received_ms=80_000), now=100.0)
    one.merge_rows("beta", [entry(since_ms=1_000, received_ms=1_000, suspect=True)], [], 100.0, full=True)
    row = one.find(node_of(1))
    assert row is not None and (row.since, row.received, row.suspect_since) == (10.0, 20.0, 100.0)
    one.merge_rows("beta", [entry(since_ms=1_000, received_ms=1_000, version=2)], [], 100.0, full=True)
    assert (row.since, row.received, row.suspect_since) == (99.0, 99.0, None)


def test_a_record_is_verified_once_however_often_it_is_fed() -> None:
    checked: list[bytes] = []

    def counting(key: bytes, data: bytes, sig: bytes) -> bool:
        if data.startswith(RECORD_CONTEXT):
            checked.append(sig)
        return fits(key, data, sig)

    one = new_directory(verify=counting)
    one.merge_summary(summary(), 0, 0.0)
    one.verified_record(entry().record)
    for at in range(5):
        one.merge_rows("beta", [entry(suspect=bool(at % 2))], [], float(at), full=bool(at % 2))
    forged = msgspec.structs.replace(entry(node=2), record=SignedRecord(entry(node=2).record.blob, bytes(64)))
    for _ in range(5):
        one.merge_rows("beta", [forged], [], 5.0, full=False)
    assert checked == [entry().record.sig, bytes(64)]


def test_a_keepalive_makes_known_rows_current_and_keeps_no_mesh_alive() -> None:
    one = fed(entry())
    one.mark_rows_current("beta", 5.0)
    assert beta(one).rows_at == 5.0
    one.wake(6.0)
    assert beta(one).expired
    bare = new_directory()
    bare.merge_summary(summary(), 0, 0.0)
    bare.mark_rows_current("beta", 1.0)
    bare.mark_rows_current("nobody", 1.0)
    assert not beta(bare).has_rows


def test_rows_beyond_the_limits_are_refused_and_counted() -> None:
    one = new_directory(config=DirectoryConfig(max_rows=5, max_rows_of_mesh=3))
    for mesh in ("beta", "gamma"):
        one.merge_summary(summary(mesh), 0, 0.0)
        one.merge_rows(mesh, [entry(mesh, (mesh, i)) for i in range(4)], [], 0.0, full=True)
    assert [len(listing.members) for listing in one.meshes.values()] == [3, 2]
    assert (one.rows, one.counters["rows_full"]) == (5, 3)
    one.merge_rows("beta", [entry("beta", ("new", i)) for i in range(3)], [], 1.0, full=True)
    assert set(beta(one).members) == {node_of(("new", i)) for i in range(3)}


def test_row_that_changes_in_one_field_is_reported_and_passed_on_with_it() -> None:
    fields: dict[str, Any] = {
        "vitals": Vitals(cpu=1),
        "vitals_age_ms": 9000,
        "machine": HostFacts("a", "Debian 12"),
    }
    one = fed(entry(**fields))
    for change in (
        {"vitals": Vitals(cpu=2)},
        {"vitals_age_ms": 8000},
        {"seen_ms": 2000},
        {"addr": ADDR},
        {"machine": HostFacts("b", "Debian 12")},
        {"machine": HostFacts("b", "Debian 13")},
        {"state": State.DEAD, "since_ms": 1000},
        {"evidence": Evidence.EXITED},
        {"by": ["beta.a"]},
    ):
        fields.update(change)
        one.merge_rows("beta", [entry(**fields)], [], 0.0, full=False)
        assert one.drain(), change
        assert d.to_node_entry(beta(one).members[node_of(1)], 0.0, str) == entry(**fields)


def test_row_counts_uptime_from_the_last_report_and_a_suspicion_from_the_first() -> None:
    one = fed(entry(machine=HostFacts(up_ms=9000), suspect=True), now=1.0)
    row = beta(one).members[node_of(1)]
    assert d.to_node_entry(row, 2.0, str).machine == HostFacts(up_ms=10_000)
    one.merge_rows("beta", [entry(machine=HostFacts(up_ms=0), suspect=True)], [], 4.0, full=False)
    assert (row.machine_at(5.0), row.suspect_since, beta(one).rows_at) == (HostFacts(up_ms=1000), 1.0, 4.0)


def test_rows_that_are_cleared_are_reported_gone_and_count_as_unknown() -> None:
    one = fed(entry())
    one.clear_rows("beta")
    assert one.drain() == [d.RowsChanged("beta", (), (node_of(1),))]
    assert not beta(one).has_rows


def test_record_with_the_signature_of_a_verified_one_is_refused() -> None:
    for one in (new_directory(), fed(entry())):
        assert one.verified_record(entry().record)
        assert one.verified_record(SignedRecord(entry(version=2).record.blob, entry().record.sig)) is None
