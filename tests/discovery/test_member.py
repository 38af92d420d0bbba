"""A node's own word about itself: sealed, opened, and compared."""

import dataclasses
import itertools
from typing import Any

import msgspec
import pytest

from discovery.errors import RemoteError
from discovery.identity import Identity, verify
from discovery.lifecycle import Cause, CauseCode, Evidence, State
from discovery.member import (
    DROPPABLE,
    LONGEST_VALUES,
    RECORD_CONTEXT,
    RECORD_MAX_BYTES,
    Member,
    Record,
    SignedRecord,
    open_record,
    seal_record,
    supersedes,
    truncate_to_fit,
)

ONE = Identity.from_seed(bytes(31) + b"\1")
TWO = Identity.from_seed(bytes(31) + b"\2")
FIXED = frozenset(
    [
        "watched",
        "restriction",
        "pub",
        "mesh",
        "name",
        "kind",
        "state",
        "addrs",
        "build",
        "wire",
        "host",
        "tags",
        "millicores",
        "memory_mib",
        "workstation",
        "level",
        "limit",
    ]
)
"""Fields of a record that keep their length while the node runs."""


def record(**changes: Any) -> Record:
    fields = {
        "pub": ONE.pub,
        "mesh": "alpha",
        "name": "n1",
        "kind": "compute",
        "incarnation": 3,
        "version": 4,
        "state": State.ALIVE,
        "addrs": [("10.0.0.1", 7000)],
        **changes,
    }
    return Record(**fields)


def test_a_sealed_record_opens_to_itself() -> None:
    mine = record(tags={"zone": "a"}, cordoned=True, deadline_ms=5, host=b"12345678", build="0a1b2c3d4e5f")
    assert open_record(seal_record(mine, ONE.sign), verify) == mine


def test_a_record_too_long_loses_the_end_of_its_reason_and_then_what_it_keeps() -> None:
    full = record(tags={f"k{n}": "v" * 64 for n in range(9)}, reason="ö" * 96, keeps=b"k" * 40)
    less = truncate_to_fit(full)
    assert less.keeps == full.keeps and full.reason.startswith(less.reason) and less.reason
    assert open_record(seal_record(less, ONE.sign), verify) == less
    fuller = msgspec.structs.replace(full, keeps=b"k" * 132, addrs=[("x" * 60, 1)] * 2)
    least = truncate_to_fit(fuller)
    assert (least.keeps, least.reason) == (b"", "") and least.tags == full.tags
    assert truncate_to_fit(record(reason="why", keeps=b"k")) == record(reason="why", keeps=b"k")


def test_causes_travel_and_are_the_first_to_go_from_a_full_record() -> None:
    ill = record(reason="daemon api unhealthy", causes=[Cause(CauseCode.DAEMON_UNHEALTHY, "api")])
    assert open_record(seal_record(truncate_to_fit(ill), ONE.sign), verify) == ill
    full = msgspec.structs.replace(ill, causes=[Cause("later", "x" * 900)])
    assert truncate_to_fit(full) == msgspec.structs.replace(ill, causes=None)


def test_every_field_of_a_record_has_its_room_reserved_or_may_be_left_out() -> None:
    """A field that is in none of the lists would take the room of others without a word."""
    limits = {field.name: field.type for field in msgspec.inspect.type_info(Record).fields}  # type: ignore[union-attr]
    named = FIXED | LONGEST_VALUES.keys() | set(DROPPABLE) | {"reason", "causes"}
    assert limits.keys() - named == set(), (
        "add it to FIXED, or to LONGEST_VALUES or DROPPABLE in discovery/member.py"
    )
    assert named - limits.keys() == set()
    for name, longest in LONGEST_VALUES.items():
        if isinstance(longest, bytes | str):
            assert len(longest) == limits[name].max_length, name  # type: ignore[attr-defined]


def test_a_record_signed_by_another_is_refused() -> None:
    with pytest.raises(RemoteError, match="another key"):
        open_record(seal_record(record(), TWO.sign), verify)


def test_a_record_changed_by_one_bit_anywhere_is_refused() -> None:
    signed = seal_record(record(), ONE.sign)
    for at in range(len(signed.blob)):
        blob = bytearray(signed.blob)
        blob[at] ^= 1
        with pytest.raises(RemoteError):
            open_record(SignedRecord(bytes(blob), signed.sig), verify)


def test_a_signature_made_for_something_else_is_refused() -> None:
    blob = seal_record(record(), ONE.sign).blob
    with pytest.raises(RemoteError):
        open_record(SignedRecord(blob, ONE.sign(blob)), verify)


@pytest.mark.parametrize(
    "changes",
    [
        {"state": State.DEAD},
        {"name": "Bad Name"},
        {"name": "x\x1b[31m"},
        {"mesh": "a.b"},
        {"kind": "UPPER"},
        {"pub": b"short"},
        {"incarnation": -1},
        {"incarnation": 2**63},
        {"addrs": [("10.0.0.1", 0)]},
        {"addrs": [("10.0.0.1", 70_000)]},
        {"addrs": [("x" * 65, 1)]},
        {"addrs": [("10.0.0.1", 1)] * 9},
        {"tags": {str(i): "" for i in range(17)}},
        {"tags": {"k": "v" * 65}},
        {"wire": 256},
        {"maintenance": "m" * 25},
        {"build": "0" * 13},
        {"host": bytes(9)},
        {"keeps": bytes(133)},
        {"millicores": -1},
        {"memory_mib": 2**43},
    ],
)
def test_a_record_out_of_bounds_is_refused_though_its_signature_holds(changes: dict[str, Any]) -> None:
    blob = msgspec.msgpack.encode(record(**changes))
    with pytest.raises(RemoteError):
        open_record(SignedRecord(blob, ONE.sign(RECORD_CONTEXT + blob)), verify)


@pytest.mark.parametrize("blob", [b"", b"\xc1", b"\x90", b"\x80", b"\xff" * 40, b"\x91" * 800])
def test_a_blob_that_is_no_record_is_refused(blob: bytes) -> None:
    with pytest.raises(RemoteError):
        open_record(SignedRecord(blob, ONE.sign(RECORD_CONTEXT + blob)), verify)


def test_a_record_of_a_later_version_with_more_fields_is_read() -> None:
    plain = msgspec.msgpack.decode(msgspec.msgpack.encode(record()))
    blob = msgspec.msgpack.encode([*plain, "from the future", {"a": [1]}])
    assert open_record(SignedRecord(blob, ONE.sign(RECORD_CONTEXT + blob)), verify) == record()


def test_a_record_of_an_earlier_version_gets_truthful_defaults() -> None:
    plain = msgspec.msgpack.decode(msgspec.msgpack.encode(record()))
    blob = msgspec.msgpack.encode(plain[:8])
    opened = open_record(SignedRecord(blob, ONE.sign(RECORD_CONTEXT + blob)), verify)
    assert (opened.maintenance, opened.cordoned, opened.tags, opened.deadline_ms) == (
        "active",
        False,
        {},
        None,
    )
    assert opened.keeps == b"" and opened.millicores is None and opened.memory_mib is None


def test_capacity_fields_are_short_and_ignored_by_earlier_versions() -> None:
    known = msgspec.structs.fields(Record)[:17]
    assert known[-1].name == "keeps"
    earlier = msgspec.defstruct("Earlier", [(f.name, f.type) for f in known], array_like=True)
    full = record(keeps=b"k", millicores=64_000, memory_mib=1 << 20)
    blob = msgspec.msgpack.encode(full)
    assert len(blob) - len(msgspec.msgpack.encode(record(keeps=b"k"))) <= 8
    opened = msgspec.msgpack.decode(blob, type=earlier)
    assert all(getattr(opened, f.name) == getattr(full, f.name) for f in known)


def test_a_record_too_long_is_never_sealed() -> None:
    with pytest.raises(ValueError, match=str(RECORD_MAX_BYTES)):
        seal_record(record(tags={f"{i:02}" + "k" * 60: "v" * 64 for i in range(16)}), ONE.sign)


@pytest.mark.parametrize(("a", "b"), list(itertools.product(itertools.product(range(3), range(3)), repeat=2)))
def test_a_record_supersedes_by_incarnation_then_version(a: tuple[int, int], b: tuple[int, int]) -> None:
    new, old = (record(incarnation=i, version=v) for i, v in (a, b))
    assert supersedes(new, old) == (a[0] > b[0] or (a[0] == b[0] and a[1] > b[1]))


@pytest.mark.parametrize("state", State)
def test_a_member_is_present_unless_leaving_or_dead(state: State) -> None:
    mine = record()
    row = Member(mine, seal_record(mine, ONE.sign), state, 0.0, 0.0, 0.0)
    assert row.present == (state not in (State.LEAVING, State.DEAD)) and row.id == ONE.id


@pytest.mark.parametrize(
    ("changes", "true"),
    [
        ({}, {"is_host"}),
        ({"kind": "console"}, set()),
        ({"workstation": True, "cordoned": True}, set()),
        ({"cordoned": True}, {"is_host", "has_cordon", "takes_no_work"}),
        ({"cordoned": True, "limit": 1}, {"is_host", "runs_no_programs", "takes_no_work"}),
        (
            {"cordoned": True, "workstation": True, "restriction": "monitor"},
            {"runs_no_programs", "takes_no_work"},
        ),
        (
            {"cordoned": True, "limit": 1, "limited_and_cordoned": True},
            {"is_host", "runs_no_programs", "takes_no_work", "has_cordon"},
        ),
    ],
)
def test_record_tells_a_cordon_from_other_reasons_to_take_no_work(
    changes: dict[str, Any], true: set[str]
) -> None:
    names = ("is_host", "has_cordon", "takes_no_work", "runs_no_programs")
    assert {name for name in names if getattr(record(**changes), name)} == true


def test_record_with_an_unknown_limit_has_the_lowest_role() -> None:
    assert [record(limit=limit).max_role for limit in range(4)] == ["admin", "operate", "observe", "observe"]


def test_member_has_a_new_change_key_for_each_visible_change_but_not_for_an_answer() -> None:
    member = Member(record(), seal_record(record(), ONE.sign), State.ALIVE, 0.0, 0.0, 0.0)
    visible: list[dict[str, Any]] = [
        {"record": record(incarnation=99)},
        {"record": record(version=99)},
        {"state": State.DEAD},
        {"evidence": Evidence.EXITED},
        {"suspect_since": 0.0},
        {"addr": ("10.0.0.1", 1)},
    ]
    for changes in visible:
        assert dataclasses.replace(member, **changes).change_key != member.change_key, changes
    assert dataclasses.replace(member, last_seen=5.0, rtt_s=0.1).change_key == member.change_key
