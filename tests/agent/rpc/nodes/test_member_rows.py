"""Rows and pages: the values that a view shows for a member, and None for unknown ones."""

from typing import Any

import msgspec
import pytest

from agent.chain.admin.admin_state import AdminState, Desired, Planned
from agent.chain.admin.orders import Order
from agent.mesh.inventory.inventory_entry import DepartedNode, Entry, KnownNode
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.ops.order_args import OrderArgs
from agent.rpc.nodes.member_rows import MemberRows, row_version, spawned_row
from agent.system.runtime.event_log import wall_ms
from agent.views.fleet.node_row import NodeRow
from discovery import wire
from discovery.directory import RemoteNode
from discovery.identity import Identity, id_text, verify
from discovery.lifecycle import Evidence, State
from discovery.member import RECORD_CONTEXT, Member, Record, SignedRecord, Vitals, open_record, seal_record
from docs.json_keys import keys_of

KEY = Identity.from_seed(b"\1" * 32)
OTHER = Identity.from_seed(b"\2" * 32)
PROMISED = {
    *("id", "name", "mesh", "kind", "state", "since_ms", "source", "cpu", "mem", "disk", "rtt_ms", "addr"),
    *("build", "fresh", "wire", "maintenance", "maintenance_until_ms", "cordoned", "daemons", "failures"),
    *("last_seen_ms", "tags", "evidence", "host", "os", "uptime_ms", "away"),
}


def member(key: Identity = KEY, *, now: float = 100.0, **changes: object) -> Member:
    fields: dict = {
        "pub": key.pub, "mesh": "alpha", "name": "n1", "kind": "compute", "incarnation": 1, "version": 1,
        "state": State.ALIVE, "addrs": [("10.0.0.1", 7420)], "build": "aaaaaaaaaaaa",
    }  # fmt: skip
    record = Record(**{**fields, **changes})
    return Member(record, seal_record(record, key.sign), record.state, now, now, now)


def view() -> MemberRows:
    return MemberRows(OTHER.id, lambda node: {KEY.id: "n1", OTHER.id: "me"}.get(node, "?"))


def test_rows_have_exactly_the_declared_keys_and_types() -> None:
    declared = {key.partition(".")[0] for key in keys_of("nodes")}
    row = view().row(member(millicores=500), 103.0, others=4)
    spawned = spawned_row("01", "n1", "alpha", "compute", None, 1.0)
    assert row.keys() == declared
    assert spawned.keys() <= declared
    msgspec.convert([row, spawned], list[ListedNode])


def test_row_has_all_keys_and_none_for_unknown_values() -> None:
    row = view().row(member(), 103.0, others=4)
    assert set(row) >= PROMISED
    assert (row["cpu"], row["mem"], row["disk"], row["rtt_ms"], row["evidence"]) == (None,) * 5
    assert row["daemons"] == {"running": None, "total": None}
    assert (row["since_ms"], row["last_seen_ms"], row["period_ms"]) == (3000, 3000, 4000)


@pytest.mark.parametrize(
    ("changes", "op"),
    [
        ({}, None),
        ({"cordoned": True}, "cordon"),
        ({"cordoned": True, "state": State.DRAINING}, "drain"),
        ({"state": State.DRAINING, "maintenance": "maintenance"}, "maintenance"),
    ],
)
def test_row_says_who_has_put_a_node_out_of_service(changes: dict[str, Any], op: str | None) -> None:
    rows = view()
    begun = {word: Planned(word, 1, "new disk") for word in ("cordon", "drain", "maintenance")}
    rows.apply_admin_state(AdminState({id_text(KEY.id): Desired(planned=begun)}))
    planned = rows.row(member(**changes), 100.0, others=1)["planned"]
    assert (planned and (planned["op"], planned["by"], planned["reason"])) == (op and (op, op, "new disk"))


def test_row_has_the_commands_that_wait_for_a_node() -> None:
    rows, now_ms = view(), wall_ms()
    late, waiting, done = (
        Order(
            OrderArgs(node=id_text(KEY.id), name="n1", op="drain", within_ms=within_ms),
            "ops",
            now_ms - 9,
            b"",
            ended,
        )
        for within_ms, ended in ((1, None), (60_000, None), (60_000, "done"))
    )
    rows.apply_admin_state(AdminState(orders={"late": late, "waiting": waiting, "done": done}))
    row = rows.row(member(), 100.0, others=1)
    assert row["orders"] == [{"id": "waiting", "op": "drain", "by": "ops", "until_ms": now_ms - 9 + 60_000}]
    assert NodeRow(row, 0.0).orders_text.startswith("when it is back: drain by ops, until ")


class ReadFields:
    """A record that notes which of its fields are read."""

    def __init__(self, record: Record) -> None:
        self.record, self.read = record, set[str]()

    def __getattr__(self, name: str) -> object:
        self.read.add(name)
        return getattr(self.record, name)


def test_every_field_of_a_record_is_in_the_row_or_only_for_nodes() -> None:
    """A value that nodes publish and no row has is seen by nobody."""
    only_for_nodes = {
        "pub",
        "version",
        "state",
        "host",
        "keeps",
        "holds",
        "tells",
        "back_within_s",
        "watched",
    }
    only_for_nodes |= {"limit", "limited_and_cordoned"}  # rows have them through `max_role` and `has_cordon`
    seen = member()
    seen.record = noted = ReadFields(seen.record)  # type: ignore[assignment]
    view().row(seen, 103.0, others=4)
    assert set(Record.__struct_fields__) - noted.read - only_for_nodes == set(), "add it to MemberRows.row"


def test_row_of_member_behind_nat_says_so_and_names_no_problem() -> None:
    seen = view()
    seen.udp_unreachable, seen.is_across_nat = {KEY.id: 90.0}, lambda member: True
    row = seen.row(member(outside=bytes([192, 0, 2, 2])), 100.0, others=1)
    assert (row["behind_nat"], row["reason"]) == (True, None)


def test_row_of_member_without_udp_names_the_problem() -> None:
    seen = view()
    assert seen.row(member(reason="cordoned"), 100.0, others=1)["udp"] is True
    seen.udp_unreachable = {KEY.id: 90.0}
    row = seen.row(member(reason="cpu over 95 %"), 100.0, others=1)
    assert row["udp"] is False and row["state"] == "alive"
    assert row["reason"] == "cpu over 95 %; UDP is blocked between it and me"
    seen.is_host = False
    assert seen.row(member(), 100.0, others=1)["reason"] is None, "no port has to be open to a console"


@pytest.mark.parametrize("fresh", [True, False, None])
def test_row_shows_freshness_from_record(fresh: bool | None) -> None:
    assert view().row(member(build="bbbbbbbbbbbb", fresh=fresh), 100.0, others=1)["fresh"] is fresh


def test_record_without_freshness_reads_as_unknown() -> None:
    new = member(fresh=True)
    fields = msgspec.msgpack.decode(new.signed.blob)
    blob = msgspec.msgpack.encode(fields[: Record.__struct_fields__.index("fresh")])
    old = open_record(SignedRecord(blob, KEY.sign(RECORD_CONTEXT + blob)), verify)
    assert old.fresh is None and old.name == new.record.name


def test_row_of_expired_mesh_has_no_state() -> None:
    known = member()
    away = RemoteNode(
        **{name: getattr(known, name) for name, field in known.__dataclass_fields__.items() if field.init}
    )
    row = view().remote_row(away, 142.0, silent_s=41.5)
    assert (row["state"], row["since_ms"], row["evidence"], row["cpu"]) == (None, 41_500, None, None)
    assert "unreachable" in row["reason"] and "alpha" in row["reason"]
    assert view().remote_row(away, 142.0, silent_s=None)["state"] == "alive"


def test_row_of_missing_node_has_evidence_and_time() -> None:
    one, at_ms = member(), 1_800_000_000_000
    gone = DepartedNode(Evidence.EXITED, at_ms - 90_000, ["db"])
    entry = Entry(KnownNode(one.signed, at_ms - 500_000, gone), one.record, dead=True)
    row = view().missing_row(entry, 1_000.0, at_ms)
    assert set(row) >= PROMISED
    assert (row["away"], row["state"], row["since_ms"], row["host"]) == (True, "dead", 90_000, None)
    assert row["evidence"]["kind"] == "exited" and "refused to db" in row["evidence"]["text"]
    left = Entry(KnownNode(one.signed, at_ms, DepartedNode(Evidence.LEFT, at_ms)), one.record)
    assert view().missing_row(left, 1_000.0, at_ms)["state"] == "leaving"


def test_row_of_dead_node_has_no_load_and_no_reason() -> None:
    dead = member(reason="cpu over 95 %")
    dead.vitals, dead.vitals_at, dead.rtt_s = Vitals(500, 500, 500), 100.0, 0.002
    dead.state, dead.evidence, dead.evidence_by = State.DEAD, Evidence.EXITED, (OTHER.id,)
    row = view().row(dead, 101.0, others=4)
    assert (row["cpu"], row["rtt_ms"], row["reason"]) == (None, None, None)
    assert (
        row["evidence"]["kind"] == "exited"
        and row["evidence"]["by"] == ["me"]
        and "me" in row["evidence"]["text"]
    )


def test_row_with_old_load_shows_none() -> None:
    old = member()
    old.vitals, old.vitals_at = Vitals(500, 400, 300), 100.0
    assert view().row(old, 101.0, others=2)["cpu"] == 0.5
    assert view().row(old, 100.0 + 6 * 5 + 1, others=2)["cpu"] is None


def test_evidence_of_silent_node_says_how_long() -> None:
    dead = member()
    dead.state, dead.evidence = State.DEAD, Evidence.SILENT
    assert "no answer for 12 s" in view().row(dead, 112.0, others=2)["evidence"]["text"]


def test_deadline_counts_down_from_arrival_of_record() -> None:
    row = view().row(member(state=State.DRAINING, deadline_ms=300_000), 110.0, others=1)
    assert row["deadline_ms"] == 290_000


def test_stamp_changes_with_visible_values() -> None:
    one = member()
    before = row_version(one)
    one.last_seen += 0.2
    assert row_version(one) == before
    one.suspect_since = 100.0
    assert row_version(one) != before


def test_history_is_processor_load_sent_by_node() -> None:
    seen, one = view(), member()
    seen.cpu_history = {one.id: bytes([0, wire.PAST_UNKNOWN, 24, 200])}
    assert seen.row(one, 101.0, others=1, history=True)["history"] == [0, None, 120, 1000]
    assert seen.row(member(OTHER), 101.0, others=1, history=True)["history"] == []


def test_spawned_row_has_same_keys_without_values() -> None:
    row = spawned_row("0" * 16, "n", "alpha", "compute", None, 2.0)
    assert set(row) >= PROMISED
    assert row["source"] == "spawned" and row["cpu"] is None and row["fresh"] is None
