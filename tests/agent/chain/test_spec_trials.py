"""Tests which spec is in force by the admin chain while one waits to be confirmed, whatever order the records come in."""

import hashlib
import itertools
from typing import Any

import pytest

from agent.chain.admin.admin_record import OWN, AdminEvent, own_body
from agent.chain.admin.admin_state import Spec
from agent.chain.hlc import Stamp
from discovery.identity import Identity
from tests.agent.chain.admin.test_admin_fold import folded, verdicts
from tests.agent.chain.chain_records import NODES, NOW_MS, OPS1, body_of, event, mesh_op

A, B = NODES[0], NODES[1]
CONFIRM = {"id": "k3f9a2xy", "within_ms": 60_000}


def spec(
    content: str, number: int, base: AdminEvent | None, commits: Identity = A, **more: Any
) -> AdminEvent:
    at_ms = NOW_MS + number
    args = {
        "sha256": hashlib.sha256(content.encode()).hexdigest(),
        "base": base.op_id if base else "",
        **more,
    }
    body = body_of(mesh_op("apply", args, number, commits, at_ms), OPS1, content=content.encode())
    return event(commits, number, Stamp(at_ms, 0), body)


def undone(what: AdminEvent, number: int, commits: Identity = A) -> AdminEvent:
    return event(commits, number, Stamp(NOW_MS + number, 0), own_body("spec_undone", spec=what.op_id), OWN)


OLD = spec("old", 1, None)
NEW = spec("new", 2, OLD, confirm=CONFIRM)
NEXT = spec("next", 4, OLD)


@pytest.mark.parametrize(
    ("events", "in_force"),
    [
        ([OLD, NEW], NEW),
        ([OLD, NEW, undone(NEW, 3)], OLD),
        ([OLD, NEW, undone(NEW, 3), NEXT], NEXT),
        ([OLD, NEW, NEXT], NEXT),
        ([OLD, NEW, kept := spec("new", 3, NEW)], kept),
        ([OLD, NEW, kept, undone(NEW, 4)], kept),
        ([OLD, NEW, undone(NEW, 3, B)], NEW),
        ([OLD, undone(OLD, 3)], OLD),
        ([OLD, NEW, again := spec("again", 3, OLD, B, confirm=CONFIRM), undone(again, 4, B)], OLD),
    ],
)
def test_spec_in_force_is_the_last_one_that_was_not_undone(
    events: list[AdminEvent], in_force: AdminEvent
) -> None:
    for order in itertools.permutations(events):
        state = folded(list(order)).state
        assert state.spec is not None and state.spec.op_id == in_force.op_id
        assert state.unseen == {}


def test_first_spec_of_a_mesh_leaves_none_when_it_is_undone() -> None:
    new = spec("new", 1, None, confirm=CONFIRM)
    fold = folded([new, undone(new, 2)])
    assert fold.state.spec is None and verdicts(fold) == [None, None]
    (listed,) = fold.state.specs
    assert isinstance(listed, Spec) and listed.undone
