"""Tests which missing nodes count as dead, and which as out of sight of the node that looks."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest

from agent.alerts.partition import SAME_CAUSE_S, MeshSight, judge_losses
from agent.views.fleet import NodeRow

AGO = SAME_CAUSE_S + 1


@pytest.mark.parametrize(
    ("lost", "present", "heard", "out_of_sight", "unsure"),
    [
        ({"b": 0}, 1, 1, "", ""),  # one of two: half is enough
        ({"b": 0}, 7, 7, "", ""),
        ({"b": 0}, 7, 4, "", ""),  # half have answered since
        ({"b": 0}, 7, 3, "", "b"),
        ({"b": 0, "c": 1}, 1, 1, "bc", ""),
        ({"b": 0, "c": 1}, 2, 2, "", ""),  # two of four
        ({"b": 0, "c": 1, "d": 2}, 2, 2, "bcd", ""),
        ({"b": -AGO, "c": 0, "d": 1}, 2, 2, "", ""),  # b died before, and doesn't count
        ({"b": -AGO, "c": 0, "d": 1, "e": 2}, 2, 2, "cde", ""),
        ({"b": 0, "c": 1, "d": 2, "e": 2 + AGO}, 2, 2, "", ""),  # e was still there when the others went
        ({"b": 0, "c": 1}, 0, 0, "bc", ""),  # a workstation, which doesn't count itself
    ],
)
def test_losses_count_as_deaths_only_while_half_is_in_sight(
    lost: dict[str, float], present: int, heard: int, out_of_sight: str, unsure: str
) -> None:
    found = judge_losses(lost, present, heard)
    assert (found.out_of_sight, found.unsure) == (set(out_of_sight), set(unsure))


def test_nodes_that_never_answer_count_as_out_of_sight_in_the_end() -> None:
    assert judge_losses({"b": 0}, 7, 1).unsure == {"b"}
    assert judge_losses({"b": 0}, 7, 1, final=True).out_of_sight == {"b"}


@pytest.mark.parametrize(
    ("kinds", "answers", "contact"),
    [
        (("compute",), False, True),  # a mesh of one node
        (("compute", "console"), False, True),  # an open console proves nothing, and isn't needed
        (("compute", "compute"), False, False),
        (("compute", "compute"), True, True),
    ],
)
def test_node_has_contact_if_half_of_its_mesh_answers(
    kinds: tuple[str, ...], answers: bool, contact: bool
) -> None:
    answered = dict.fromkeys(range(2, len(kinds) + 1), 100.01 if answers else 0.0)
    peers: Any = SimpleNamespace(answered_at=lambda node: answered.get(int(node, 16), math.inf))
    sight = MeshSight(peers, 0.0)
    rows = [
        {"id": f"{n:016x}", "name": f"n{n}", "kind": kind, "state": "alive"}
        for n, kind in enumerate(kinds, 1)
    ]
    sight.update([NodeRow(row, 100.0) for row in rows], 100.0)
    assert sight.has_contact(100.0) is contact
    assert sight.take_question() == (None if contact else 100.0)
