"""Tests which node names are free, and which former name a host reuses."""

from typing import Any

import pytest

from agent.protocol.lists.nodes import ListedNode
from tests.tui.deploy.plan.test_node_settings import node
from tui.deploy.plan.node_names import (
    NAME_MAX,
    KnownNode,
    former_name,
    known_nodes,
    node_name,
    remembered_nodes,
)
from tui.keys.known_hosts import KnownHost


@pytest.mark.parametrize(
    ("fields", "is_free"),
    [
        ({"state": "dead"}, True),
        ({"state": "leaving"}, True),
        ({"state": "unknown", "away": True}, True),
        ({"state": "suspect"}, False),
        ({"state": "draining"}, False),
        ({"kind": "console"}, False),
        ({"away": True, "workstation": True}, False),
    ],
)
def test_only_a_server_that_is_down_frees_its_name(fields: dict[str, Any], is_free: bool) -> None:
    (known,) = known_nodes([ListedNode.decode(node("db", 1, **fields))])
    assert known.away == is_free and not known.is_remembered


def test_address_has_neither_port_nor_brackets() -> None:
    rows = [node("db", 1, addr=addr) for addr in ("[fd00::1]:7420", None)]
    assert [known.address for known in known_nodes(map(ListedNode.decode, rows))] == ["fd00::1", ""]


def test_stored_host_counts_only_if_the_mesh_does_not_list_its_name() -> None:
    stored = [KnownHost(mesh="lab", name=name, id=f"id-{name}", kind="gateway") for name in ("db", "web")]
    assert remembered_nodes(stored, known_nodes([ListedNode.decode(node("db", 1))]), {}) == [
        KnownNode("id-web", "web", True, None, "", "gateway", {}, "admin", is_remembered=True)
    ]


@pytest.mark.parametrize(
    ("other", "name"), [(node("db", 1), "db"), (node("web", 1), None), (node("web", 1, "alive"), "db")]
)
def test_former_name_must_be_unambiguous(other: Any, name: str | None) -> None:
    assert (
        former_name(
            known_nodes([ListedNode.decode(node("db", 1)), ListedNode.decode(other)]), "pi", "10.0.0.1"
        )
        == name
    )


def test_derived_name_is_trimmed_and_has_room_for_a_suffix() -> None:
    assert node_name("a_b c.", ()) == "a_b-c"
    assert node_name("a" * 255, {"a" * NAME_MAX}) == "a" * NAME_MAX + "-2"
