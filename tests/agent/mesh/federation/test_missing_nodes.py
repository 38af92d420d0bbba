"""Missing nodes of other meshes: the publisher lists them, and the last nodes of a mesh are kept without one."""

import dataclasses
import time
from math import inf
from types import SimpleNamespace
from typing import Any

from agent.mesh.federation.missing_nodes import LISTED_WITHIN_S, MISSING_MAX, MissingNodes
from discovery.directory import RemoteNode, to_node_entry
from discovery.identity import Identity
from discovery.lifecycle import State
from discovery.member import Record, seal_record


def node(name: str, back_within_s: int | None, kind: str = "compute") -> RemoteNode:
    key = Identity.from_seed(name.encode().ljust(32, b"-"))
    fields: dict[str, Any] = {"mesh": "beta", "name": name, "kind": kind, "incarnation": 1, "version": 1}
    record = Record(pub=key.pub, state=State.ALIVE, addrs=[], back_within_s=back_within_s, **fields)
    return RemoteNode(
        record, seal_record(record, key.sign), State.ALIVE, since=0.0, last_seen=0.0, received=0.0
    )


def states(missing: MissingNodes) -> dict[str, str]:
    return {member.record.name: member.state.word for member in missing.all().values()}


def test_last_nodes_of_a_mesh_are_missed_once_they_are_not_back_in_time() -> None:
    members: dict[int, RemoteNode] = {}
    missing = MissingNodes(SimpleNamespace(meshes={"beta": SimpleNamespace(members=members, expired=False)}))  # type: ignore[arg-type]
    web, db, killed, eye = node("web", 180), node("db", 60), node("killed", 0), node("eye", 0, "console")
    members[db.id] = db
    missing.add_departed("beta", [web, killed, eye], now=100.0)
    assert states(missing) == {}, "the publisher will list those that are missed"
    members.clear()
    missing.add_departed("beta", [db], now=101.0)
    assert states(missing) == {"web": "leaving", "db": "leaving"}
    assert not missing.has_overdue_nodes("beta") and missing.deadline == 161.0
    assert missing.wake(161.0) and missing.deadline == 280.0
    assert states(missing) == {"web": "leaving", "db": "dead"} and missing.has_overdue_nodes("beta")
    members[db.id] = db
    assert states(missing) == {}


def test_mesh_that_ended_with_a_console_or_a_killed_node_is_not_missed() -> None:
    missing = MissingNodes(SimpleNamespace(meshes={"beta": SimpleNamespace(members={}, expired=False)}))  # type: ignore[arg-type]
    missing.add_departed("beta", [node("eye", 0, "console"), node("killed", 0)], now=100.0)
    assert (states(missing), missing.deadline, missing.has_overdue_nodes("beta")) == ({}, inf, False)


def running_mesh(*nodes: RemoteNode) -> tuple[MissingNodes, dict[int, RemoteNode]]:
    """Returns the tracker of a mesh in which these nodes run, and the mesh's members, which a test may change."""
    members = {member.id: member for member in nodes}
    directory = SimpleNamespace(
        meshes={"beta": SimpleNamespace(members=members, expired=False)},
        verified_record={member.signed: member.record for member in nodes}.get,
    )
    return MissingNodes(directory), members  # type: ignore[arg-type]


def leave(missing: MissingNodes, members: dict[int, RemoteNode], member: RemoteNode, ago_s: float) -> None:
    del members[member.id]
    missing.add_departed("beta", [member], now=time.monotonic() - ago_s)


def test_node_that_no_publisher_has_listed_is_missed_when_the_last_node_leaves_much_later() -> None:
    gate, web = node("gate", 60), node("web", 60)
    missing, members = running_mesh(gate, web)
    leave(missing, members, gate, ago_s=10 * LISTED_WITHIN_S)
    leave(missing, members, web, ago_s=0)
    assert states(missing) == {"gate": "leaving", "web": "leaving"}


def test_node_that_was_listed_and_forgotten_at_once_is_not_missed_when_the_mesh_ends() -> None:
    gate, web = node("gate", 60), node("web", 60)
    missing, members = running_mesh(gate, web)
    leave(missing, members, web, ago_s=0)
    listed = to_node_entry(dataclasses.replace(web, state=State.LEAVING), time.monotonic(), str)
    missing.update("beta", [listed])
    assert states(missing) == {"web": "leaving"}

    missing.update("beta", [])
    leave(missing, members, gate, ago_s=0)
    assert states(missing) == {"gate": "leaving"}


def test_node_that_a_later_list_omits_is_not_missed_when_the_mesh_ends() -> None:
    gate, web, db = node("gate", 60), node("web", 60), node("db", 60)
    missing, members = running_mesh(gate, web, db)
    leave(missing, members, web, ago_s=10 * LISTED_WITHIN_S)
    leave(missing, members, db, ago_s=0)  # too recent for the list
    missing.update("beta", [])
    leave(missing, members, gate, ago_s=0)
    assert states(missing) == {"db": "leaving", "gate": "leaving"}


def test_node_that_returned_and_was_then_killed_is_not_missed_when_the_mesh_ends() -> None:
    web = node("web", 60)
    missing, members = running_mesh(web)
    leave(missing, members, web, ago_s=1)
    members[web.id] = web
    missing.add_departed("beta", [], now=time.monotonic())

    leave(missing, members, node("web", 0), ago_s=0)
    assert states(missing) == {}


def test_only_the_latest_departures_are_kept_for_a_publisher_that_sends_no_list() -> None:
    nodes = [node(f"web-{number}", None) for number in range(MISSING_MAX + 1)]
    missing, members = running_mesh(*nodes)
    for member in nodes:
        leave(missing, members, member, ago_s=0)
    assert list(missing.all()) == [member.id for member in nodes[1:]]


def test_mesh_that_went_silent_after_a_departure_has_ended_whatever_a_member_relays() -> None:
    gate, web = node("gate", 60), node("web", 60)
    missing, members = running_mesh(gate, web)
    leave(missing, members, gate, ago_s=10 * LISTED_WITHIN_S)
    missing.update("beta", [])

    def has_ended(silent_for_s: float) -> bool:
        rows_at = time.monotonic() - silent_for_s
        return missing.ended(SimpleNamespace(mesh="beta", members=members, expired=True, rows_at=rows_at))  # type: ignore[arg-type]

    assert has_ended(silent_for_s=20 * LISTED_WITHIN_S) and not has_ended(silent_for_s=0)
