"""A member as one publisher writes it and another directory reads it: nothing is lost, and nonsense is refused."""

from typing import Any

import msgspec
import pytest

from discovery import directory as d
from discovery.directory import NodeEntry
from discovery.directory.node_entry import ENTRIES_MAX_BYTES
from discovery.errors import RemoteError
from discovery.host_facts import HostFacts
from discovery.identity import Identity, verify
from discovery.lifecycle import Evidence, State
from discovery.member import Member, Record, SignedRecord, Vitals, seal_record
from discovery.summary import SUMMARY_CONTEXT, SignedSummary, Summary, seal_summary
from tests.discovery.directory.directories import entry, fed, new_directory, node_of, signed_record, summary


def member(**changes: Any) -> Member:
    signed = signed_record("beta", 1)
    record = msgspec.msgpack.decode(signed.blob, type=Record)
    fields = {"record": record, "signed": signed, "state": State.ALIVE, "since": 90.0, "last_seen": 99.0}
    return Member(**{**fields, "received": 95.0, **changes})


def test_a_member_arrives_as_the_row_that_its_publisher_has() -> None:
    mine = member(vitals=Vitals(cpu=5), vitals_at=98.0, addr=("10.0.0.2", 9), suspect_since=99.5)
    one = fed(*d.decode_entries(d.encode_entries([d.to_node_entry(mine, 100.0, str)])), now=1_000.0)
    row = one.find(node_of(1))
    assert row is not None
    assert (row.since, row.last_seen, row.received, row.vitals_at) == (990.0, 999.0, 995.0, 998.0)
    assert (row.record, row.signed, row.addr, row.suspect_since) == (
        mine.record,
        mine.signed,
        mine.addr,
        1000.0,
    )


def test_an_entry_names_who_found_it_dead_also_when_passed_on_a_second_time() -> None:
    dead = member(state=State.DEAD, evidence=Evidence.EXITED, evidence_by=(7, 8), suspect_since=1.0)
    reported = d.to_node_entry(dead, 100.0, lambda node: f"n{node}")
    assert (reported.by, reported.evidence, reported.suspect) == (["n7", "n8"], Evidence.EXITED, False)
    row = fed(reported, now=100.0).find(node_of(1))
    assert row is not None
    assert d.to_node_entry(row, 100.0, str) == reported


def test_a_publishers_own_row_is_always_just_seen() -> None:
    assert d.to_node_entry(member(last_seen=0.0), 100.0, str, mine=True).seen_ms == 0
    assert d.to_node_entry(member(last_seen=101.0), 100.0, str).seen_ms == 0


def test_the_largest_entries_of_one_call_fit_into_a_frame() -> None:
    record = SignedRecord(bytes(900), bytes(64))
    vitals = Vitals(1000, 1000, 1000, 65535, 65535, 2**31)
    largest = NodeEntry(
        record,
        State.DEAD,
        2**48,
        2**48,
        2**48,
        True,
        Evidence.EXITED,
        ["n" * 128] * 8,
        vitals,
        2**48,
        ("h" * 64, 1),
    )
    body = d.encode_entries([largest] * d.ENTRIES_PER_CALL)
    assert d.decode_entries(body) == [largest] * d.ENTRIES_PER_CALL


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc0",
        b"\x91" * 5_000,
        d.encode_entries([entry()])[:-1],
        d.encode_entries([entry()] * 1_001),
        bytes(1_000_001),
        msgspec.msgpack.encode([[[b"", bytes(64)], 7, 0, 0, 0]]),
        msgspec.msgpack.encode([[[b"", bytes(64)], 1, -1, 0, 0]]),
        msgspec.msgpack.encode([[[b"", bytes(64)], 1, 2**49, 0, 0]]),
        msgspec.msgpack.encode([[[b"", bytes(64)], 1, 0, 0, 0, False, None, ["x"] * 9]]),
    ],
)
def test_entries_out_of_bounds_are_the_senders_fault(body: bytes) -> None:
    with pytest.raises(RemoteError):
        d.decode_entries(body)


def test_an_entry_of_a_newer_publisher_is_taken_without_what_it_adds() -> None:
    newer = [*msgspec.msgpack.decode(msgspec.msgpack.encode(entry())), "more"]
    assert d.decode_entries(msgspec.msgpack.encode([newer])) == [entry()]


def test_real_keys_prove_what_stands_in_for_them_here_does() -> None:
    mesh, node = Identity.generate(), Identity.generate()
    one = new_directory(verify=verify)
    fields = msgspec.structs.asdict(msgspec.msgpack.decode(summary().blob, type=Summary))
    signed = seal_summary(Summary(**{**fields, "mesh_pub": mesh.pub}), mesh.sign)
    assert not one.merge_summary(SignedSummary(signed.blob, node.sign(SUMMARY_CONTEXT + signed.blob)), 0, 0.0)
    assert one.merge_summary(signed, 0, 0.0)
    record = msgspec.structs.replace(member().record, pub=node.pub)
    good = msgspec.structs.replace(entry(), record=seal_record(record, node.sign))
    bad = msgspec.structs.replace(entry(), record=seal_record(record, mesh.sign))
    one.merge_rows("beta", [bad], [], 0.0, full=False)
    assert one.rows == 0
    one.merge_rows("beta", [good], [], 0.0, full=False)
    assert one.find(node.id) is not None


def test_entry_has_the_host_facts_a_load_as_sign_of_life_and_no_more_names_than_decode() -> None:
    dead = member(
        state=State.DEAD,
        evidence=Evidence.SILENT,
        evidence_by=tuple(range(12)),
        vitals=Vitals(),
        vitals_at=99.5,
    )
    (reported,) = d.decode_entries(
        d.encode_entries([d.to_node_entry(dead, 100.0, str, machine=HostFacts("web"))])
    )
    assert (reported.machine, reported.seen_ms, len(reported.by)) == (HostFacts("web"), 500, 8)


def test_entries_over_the_size_limit_are_refused_before_they_are_decoded() -> None:
    with pytest.raises(RemoteError, match="exceed"):
        d.decode_entries(bytes(ENTRIES_MAX_BYTES + 1))
