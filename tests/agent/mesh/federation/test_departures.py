"""Nodes of other meshes: each change is one event, and the evidence for a departed node is kept."""

from types import SimpleNamespace
from typing import Any

from agent.mesh.federation.departures import Departures
from discovery.identity import id_text
from discovery.lifecycle import Evidence, State

ALIVE, UPDATING = State.ALIVE, State.UPDATING


def row(name: str, state: State) -> Any:
    record = SimpleNamespace(name=name, reason=None)
    return SimpleNamespace(record=record, state=state, evidence=None, by_names=())


def test_changed_rows_are_events_and_departed_nodes_are_remembered() -> None:
    reported: list[tuple[str, str, str]] = []
    members = {1: row("new", ALIVE), 2: row("busy", UPDATING), 3: row("same", ALIVE)}
    listing = SimpleNamespace(members=members)
    directory: Any = SimpleNamespace(
        meshes={"beta": listing}, find=lambda node: None, mesh_of=lambda node: None
    )
    departed = Departures(
        directory, lambda kind, **fields: reported.append((kind, fields["node"], fields["id"]))
    )
    before = {2: ("busy", ALIVE), 3: ("same", ALIVE), 4: ("left", ALIVE), 5: ("lost", ALIVE)}
    before[6] = ("unknown to the new source", ALIVE)
    departed.update("beta", before, {4: Evidence.LEFT.value, 5: "a word of a later build"})
    assert sorted(reported) == [
        ("node.changed", "busy", id_text(2)),
        ("node.evicted", "left", id_text(4)),
        ("node.evicted", "lost", id_text(5)),
        ("node.joined", "new", id_text(1)),
    ]
    assert departed.describe(4) == "left: left 0 s ago"
    assert (departed.describe(5) or "").startswith("lost: dead; ")
    assert departed.describe(3) is None
    assert departed.by_mesh() == {"beta": [(4, "left"), (5, "silent")]}
    members[4] = row("left", ALIVE)
    departed.update("beta", {}, {})
    assert departed.by_mesh() == {"beta": [(5, "silent")]}
