"""Missing nodes of other meshes: the publisher lists them, and the last nodes of a mesh are kept without one."""

from __future__ import annotations

from math import inf
from types import SimpleNamespace
from typing import Any

from agent.mesh.federation.missing_nodes import MissingNodes
from discovery.directory import RemoteNode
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
    missing.add_departed("beta", [node("old", None)], now=101.0)
    assert missing.has_overdue_nodes("beta"), "0.2.0 doesn't say why it left"
