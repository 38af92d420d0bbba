"""Tests that old signed records are decoded in today's format, and keep their meaning and their hash."""

import hashlib
from typing import Any

import pytest

from agent.chain.admin.admin_fold import AdminFold
from agent.chain.admin.admin_record import OP, read_event
from agent.chain.admin.admin_state import AdminState
from agent.chain.journal.load_rollup import ROLLUP_KIND, parse_rollup, rollup_intervals
from agent.chain.record import DISPATCHED, Record, decode, encode, record_hash, sign, verify_record
from agent.spec.builtin_alerts import active_rules, without_inheritance
from agent.spec.parser import read_spec
from discovery.identity import verify
from discovery.time_units import HOUR_MS
from tests.agent.chain.chain_records import GENESIS, MESH, NODES, NOW_MS, OPS1, access_of, body_of, mesh_op

NODE = NODES[0]
SPEC = b'[[alert]]\nname = "mesh down"\nwhen = "meshes expired:yes shop"\n'


def stored(kind: str, body: dict[str, Any]) -> bytes:
    return encode(
        Record(id=1, kind=kind, emitted_at_ms=NOW_MS, disposition=DISPATCHED, prev=bytes(32), body=body)
    )


def state_after(
    verb: str, args: dict[str, Any], extra: dict[str, Any], spec: bytes | None = None
) -> AdminState:
    """Folds one stored op, whose body has the keys `extra` in place of today's level."""
    body = body_of(mesh_op(verb, args, 1, NODE), OPS1, "ops1", spec)
    del body["level"]
    blob = stored(OP, body | extra | {"hlc": [NOW_MS, 0]})
    fold = AdminFold(GENESIS, access_of().state)
    fold.add([read_event(decode(blob), record_hash(blob), NODE.pub, MESH)])
    return fold.advance()


@pytest.mark.parametrize(
    ("extra", "is_literal"),
    [({}, True), ({"level": 6}, False), ({"level": 7}, False), ({"level": 8, "is_literal": True}, False)],
)
def test_silence_from_before_0_6_0_selects_literally(extra: dict[str, Any], is_literal: bool) -> None:
    state = state_after("silence", {"locator": "fleet node=web-*", "for_ms": 60_000}, extra)
    assert state.silences["fleet node=web-*"].is_literal is is_literal


@pytest.mark.parametrize(("extra", "to", "for_"), [({}, [], 0), ({"level": 6}, ["phone"], "5m")])
def test_own_alert_mesh_down_from_before_0_6_0_inherits_nothing(
    extra: dict[str, Any], to: list[str], for_: object
) -> None:
    state = state_after("apply", {"sha256": hashlib.sha256(SPEC).hexdigest()}, extra, SPEC)
    spec = without_inheritance(read_spec(SPEC.decode()), state.spec.unknown_builtins)
    rule = active_rules(spec.alert, {"phone": 0})[0]
    assert (rule.to, rule.for_) == (to, for_)


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"op": "run", "reason": "exit 100"}, 100),
        ({"op": "run", "reason": "exit 7", "status": None}, None),
        ({"op": "run", "reason": "ended at its time limit", "code": "timed_out"}, None),
        ({"op": "copy", "reason": "exit 1"}, None),
        ({"op": "run", "reason": ["exit 1"]}, None),
    ],
)
def test_result_of_a_command_gets_its_status_and_keeps_its_hash(
    body: dict[str, Any], status: int | None
) -> None:
    blob = stored("control.result", body)
    signature = sign(record_hash(blob), NODE.sign)
    record, digest = verify_record(blob, signature, pub=NODE.pub, verify=verify)
    assert (record.body.get("status"), digest) == (status, record_hash(blob))


def test_hours_of_0_2_0_count_as_measured_throughout() -> None:
    body = decode(stored(ROLLUP_KIND, {"hour": 5, "hours": bytes(10), "day": 0, "days": b""})).body
    intervals = rollup_intervals(parse_rollup(body))
    assert [(each.from_ms / HOUR_MS, each.to_ms / HOUR_MS) for each in intervals] == [(3, 4), (4, 5)]
