"""Tests which missing nodes count as dead, and which as out of sight of the node that looks."""

import math
from types import SimpleNamespace
from typing import Any

import pytest

from agent.alerts.group.partition import SAME_CAUSE_S, PartitionDetector, classify_losses
from agent.views.fleet.node_row import NodeRow
from tests.agent.alerts.one_sender import Mesh, rule

AGO = SAME_CAUSE_S + 1


@pytest.mark.parametrize(
    ("lost", "present", "heard", "cut_off_from", "unsure"),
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
    lost: dict[str, float], present: int, heard: int, cut_off_from: str, unsure: str
) -> None:
    found = classify_losses(lost, present, heard)
    assert (found.cut_off_from, found.unsure) == (set(cut_off_from), set(unsure))


def test_nodes_that_never_answer_count_as_out_of_sight_in_the_end() -> None:
    assert classify_losses({"b": 0}, 7, 1).unsure == {"b"}
    assert classify_losses({"b": 0}, 7, 1, final=True).cut_off_from == {"b"}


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
    peers: Any = SimpleNamespace(responded_at=lambda node: answered.get(int(node, 16), math.inf))
    sight = PartitionDetector(peers, 0.0)
    rows = [
        {"id": f"{n:016x}", "name": f"n{n}", "kind": kind, "state": "alive"}
        for n, kind in enumerate(kinds, 1)
    ]
    sight.update([NodeRow(row, 100.0) for row in rows], 100.0)
    assert sight.has_contact(100.0) is contact
    assert sight.take_probe_request() == (None if contact else 100.0)


def test_contact_needs_half_of_the_hosts_and_its_proof_expires() -> None:
    responded = {"1": math.inf, "2": 101.0}
    sight = PartitionDetector(SimpleNamespace(responded_at=lambda node: responded.get(node, 0.0)), 0.0)
    sight.update([NodeRow({"id": node, "kind": "compute", "state": "alive"}, 100) for node in "123456"], 100)
    assert not sight.has_contact(100)
    responded["3"] = 101.0
    assert [sight.has_contact(now) for now in (102, 106, 108)] == [True, True, False]


@pytest.mark.parametrize(
    ("evidence", "more", "is_cut_off"),
    [("silent", {}, True), ("left", {}, False), ("silent", {"workstation": True}, False)],
)
def test_only_hosts_that_vanish_suggest_a_partition(evidence, more, is_cut_off) -> None:
    mesh = Mesh()
    mesh.evidence = evidence
    mesh.more |= dict.fromkeys((2, 3, 4), more)
    mesh.change("dead", 2, 3, 4)
    mesh.run(1)
    assert mesh.tracker.partition.is_cut_off == is_cut_off


def test_peers_that_stay_silent_after_a_loss_mean_a_partition() -> None:
    mesh = Mesh()
    mesh.answers = False
    mesh.change("dead", 2)
    sight = mesh.tracker.partition
    mesh.run(15)
    assert (sight.is_cut_off, sight.take_probe_request(), sight.take_probe_request()) == (False, 100.0, None)
    mesh.run(3)
    assert (sight.is_cut_off, sight.seen, sight.total) == (True, 1, 4)


def test_last_host_has_a_minute_to_rejoin_after_a_partition() -> None:
    mesh = Mesh(rule("host", "fleet state:dead"))
    mesh.change("dead", 2, 3, 4)
    assert mesh.titles() == ["a: n1 lost contact with n2, n3, n4"]
    mesh.change("alive", 2, 3)
    assert mesh.titles(55) == ["a: over: n1 lost contact with n2, n3, n4"]
    assert mesh.titles(10) == ["a: host: n4"]


def detector(settled_at=0.0, *, booted=False, met="", is_host=True):
    """Returns a detector, and a function that updates it and returns the hosts that are cut off and unsure.

    Each letter of `states` is a host, from 1 on: r responds, q is quiet, d is dead, and a has been away since the start.
    """
    peers = SimpleNamespace(have_all_booted=lambda: booted, has_seen=lambda node: node in met)
    partition = PartitionDetector(peers, settled_at, is_host=is_host)

    def update(states, now, loss_at=50):
        peers.last_loss_at = lambda: loss_at
        peers.responded_at = lambda node: now if states[int(node) - 1] == "r" else 50
        rows = [
            {
                "id": str(node),
                "name": f"n{node}",
                "kind": "compute",
                "state": "dead" if state in "da" else "alive",
                "away": state == "a",
                "since_ms": node * 1000,
            }
            for node, state in enumerate(states, 1)
        ]
        before = partition.verdict
        assert partition.update([NodeRow(row, now) for row in rows], now) == (partition.verdict != before)
        return tuple("".join(sorted(nodes)) for nodes in partition.verdict)

    return partition, update


@pytest.mark.parametrize(
    ("options", "history", "cut_off", "unsure"),
    [
        ({"settled_at": 101}, {100: "rdaa"}, "2", "34"),
        ({"settled_at": 100}, {100: "rdaa"}, "234", ""),
        ({"settled_at": 200}, {100: "rqddd", 101: "rraaa"}, "345", ""),
        ({"settled_at": 101}, {100: "rrra"}, "", ""),
        ({"settled_at": 101, "booted": True, "met": "3"}, {100: "rrdd"}, "", "4"),
        ({"settled_at": 101, "booted": True}, {100: "rdd"}, "23", ""),
        ({"settled_at": 100, "booted": True}, {100: "rrdd"}, "", ""),
        ({"settled_at": 101, "booted": True, "is_host": False}, {100: "rddd"}, "", ""),
        ({"is_host": False}, {100: "qdd"}, "", "23"),
        ({"is_host": False}, {100: "dd"}, "12", ""),
        ({}, {100: "rqqd", 115.1: "rqqd"}, "", "4"),
        ({}, {100: "rqqd", 115.2: "rqqd"}, "4", ""),
        ({}, {100: "rqqd", 101: "rrrd", 120: "rqqd"}, "", "4"),
        ({}, {100: "rqqd", 101: "rrrr", 120: "rqqd"}, "", "4"),
        ({}, {100: "rdd", 101: "rddqq"}, "23", ""),
        ({}, {100: "rdd", 101: "rddrr"}, "", "23"),
        ({}, {100: "rdd", 101: "rqq"}, "", ""),
        ({}, {100: "rddd", 159: "rrrd"}, "", "4"),
        ({}, {100: "rddd", 160: "rrrd"}, "", ""),
        ({}, {100: "rddd", 101: "rrrd", 102: "rrdd"}, "", "4"),
    ],
)
def test_verdict_allows_for_starts_outages_and_earlier_partitions(options, history, cut_off, unsure) -> None:
    _, update = detector(**options)
    verdicts = [update(states, now) for now, states in history.items()]
    assert verdicts[-1] == (cut_off, unsure)


def test_response_before_a_loss_proves_nothing_after_gossip_forgets_the_loss() -> None:
    _, update = detector()
    assert update("rqqd", 100) == update("rqqd", 101, loss_at=0) == ("", "4")


def test_host_stays_on_the_own_side_until_the_partition_ends() -> None:
    partition, update = detector()
    update("rrddd", 100)
    update("rqddd", 101)
    assert (partition.seen, partition.total, partition.lasted_s) == (2, 5, 5)
    update("rrrrr", 102)
    update("rqddd", 103)
    assert (partition.seen, list(partition.missing.values())) == (1, ["n2", "n3", "n4", "n5"])


@pytest.mark.parametrize(("gap_s", "cut_off"), [(60, "bc"), (61, "")])
def test_losses_within_a_minute_are_one_incident(gap_s, cut_off) -> None:
    assert classify_losses({"b": gap_s, "c": 0}, 1, 1) == (set(cut_off), set())
