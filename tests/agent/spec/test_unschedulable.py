"""Daemons that no node can run are reported with the host to look at."""

import pytest

from agent.spec.parser import read_spec
from agent.spec.placement import Candidate, Plan, plan
from agent.spec.spec_file import DaemonSpec, FleetSpec
from agent.spec.unschedulable import NodeAvailability, daemons_missing_from, unschedulable


def reported(spec: DaemonSpec, *known: NodeAvailability) -> list[tuple[int, int, str]]:
    fleet = FleetSpec(daemon=[spec])
    able = [
        Candidate(
            node.id, node.name, node.kind, node.tags, eligible=not node.obstacle, workstation=node.workstation
        )
        for node in known
    ]
    return [
        (lack.placed, lack.wanted, lack.reason) for lack in unschedulable(fleet, plan(fleet, 1, able), known)
    ]


def node(
    number: int, obstacle: str = "", *, has_left: bool = False, kind: str = "compute"
) -> NodeAvailability:
    return NodeAvailability(number, f"web{number}", kind, {}, obstacle, has_left, absent=bool(obstacle))


DEAD, LEFT = "is dead", "has left"


@pytest.mark.parametrize(
    ("on", "count", "known", "printed"),
    [
        ("node=web1", 1, [node(1), node(2)], []),
        ("node=web1", 1, [node(1, DEAD), node(2)], [(0, 1, "no node can run it: web1 is dead")]),
        ("node=web1", 1, [node(1, LEFT, has_left=True)], [(0, 1, "no node can run it: web1 has left")]),
        ("kind=gpu", 1, [node(1)], [(0, 1, "no node can run it: none matches kind=gpu")]),
        ("kind=compute", 3, [node(1), node(2)], [(2, 3, "no other node can run it: only 2 match kind=compute")]),
        ("kind=compute", 2, [node(1), node(2, DEAD)], [(1, 2, "no other node can run it: web2 is dead")]),
        ("kind=compute", None, [node(1), node(2, DEAD)], [(1, 2, "no other node can run it: web2 is dead")]),
        ("kind=compute", None, [node(1), node(2, LEFT, has_left=True)], []),
        ("kind=compute", None, [node(1, LEFT, has_left=True)], [(0, 1, "no node can run it: web1 has left")]),
    ],
)  # fmt: skip
def test_daemon_without_enough_nodes_names_the_missing_one(
    on: str, count: int | None, known: list[NodeAvailability], printed: list[tuple[int, int, str]]
) -> None:
    spec = DaemonSpec(name="redis", command=["redis"], on=on, count=count, all=count is None)
    assert reported(spec, *known) == printed


def test_nodes_that_a_reason_names_are_known_by_id() -> None:
    spec = FleetSpec(daemon=[DaemonSpec(name="redis", command=["redis"], on="kind=compute", count=3)])
    known = [node(1), node(2, "is cordoned"), node(3, LEFT, has_left=True)]
    (lack,) = unschedulable(spec, plan(spec, 1, [Candidate(1, "web1", "compute", {}, eligible=True)]), known)
    assert lack.unavailable == (2, 3) and "web2 is cordoned, web3 has left" in lack.reason


@pytest.mark.parametrize(
    ("on", "count", "known", "belongs"),
    [
        ("node=web1", 1, [node(1, DEAD), node(2)], True),
        ("node=web1", 1, [node(1, LEFT, has_left=True), node(2)], True),
        ("node=web2", 1, [node(1, DEAD), node(2)], False),
        ("kind=compute", 1, [node(1, DEAD), node(2)], False),  # web2 runs it now
        ("kind=compute", 2, [node(1, DEAD), node(2)], True),
        ("kind=compute", None, [node(1, DEAD), node(2)], True),
        ("kind=compute", None, [node(1, LEFT, has_left=True), node(2)], True),
        ("kind=gpu", None, [node(1, DEAD), node(2)], False),
        ("kind=compute", None, [node(2)], False),  # web1 was forgotten
    ],
)
def test_daemon_belongs_on_a_missing_node_unless_another_took_it_over(
    on: str, count: int | None, known: list[NodeAvailability], belongs: bool
) -> None:
    spec = FleetSpec(
        daemon=[DaemonSpec(name="redis", command=["redis"], on=on, count=count, all=count is None)]
    )
    able = [Candidate(each.id, each.name, each.kind, each.tags, eligible=not each.obstacle) for each in known]
    assert daemons_missing_from(1, spec, plan(spec, 2, able), known) == ({"redis"} if belongs else set())


@pytest.mark.parametrize(("on", "hint"), [("kind=gateway", True), ("", True), ("kind=gpu", False)])
def test_workstation_that_only_its_name_selects_is_named(on: str, hint: bool) -> None:
    mine = NodeAvailability(1, "mine", "gateway", workstation=True)
    [(_, _, reason)] = reported(DaemonSpec(name="redis", command=["redis"], on=on), mine)
    assert reason.startswith("no node can run it: none matches")
    assert reason.endswith("to use mine, write node=mine") is hint


@pytest.mark.parametrize(
    ("third", "missed"),
    [
        (
            NodeAvailability(
                3, "web3", "compute", obstacle="is dead", absent=True, last_daemons=frozenset({"db"})
            ),
            True,
        ),
        (
            NodeAvailability(3, "web3", "compute", obstacle="is dead", absent=True, last_daemons=frozenset()),
            False,
        ),
        (NodeAvailability(3, "web3", "compute", obstacle="is dead", absent=True), False),
        (NodeAvailability(3, "web3", "compute", obstacle="is draining", planned=True), False),
    ],
)
def test_only_a_host_that_had_an_adopted_unit_is_missed(third: NodeAvailability, missed: bool) -> None:
    spec = read_spec('[[daemon]]\nname = "db"\nunit = "db.service"')
    placed = Plan({}, frozenset(), {"db": (1, 2)}, ())
    found = unschedulable(
        spec, placed, [NodeAvailability(1, "web1", "compute"), NodeAvailability(2, "web2", "compute"), third]
    )
    assert [each.absent for each in found] == [(3,)] * missed
