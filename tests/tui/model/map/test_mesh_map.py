"""Tests of the Map without a screen: layout, cursor movement, links, labels and cards."""

from itertools import combinations
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from textual.geometry import Region

from agent.views.drawing.spans import line_text, line_width
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from tests.tui.console.fake_meshes import mesh, meshes, wide_frame
from tests.tui.console.fake_nodes import first_frame, row
from tests.tui.model.map_text import map_text
from tui.model.fleet.merged_rows import merge_mesh_rows
from tui.model.map.map_layout import CardSize, MeshShape, lay_out
from tui.model.map.map_links import MeshLink, draw_links, link_to
from tui.model.map.mesh_map import MapScene, group_by_mesh
from tui.model.map.node_card import Control, control_at, controls_line

CONTROLS = [Control("op_drain", "d", "drain"), Control("op_kill", "X", "kill")]


def shapes(*sizes: int) -> list[MeshShape]:
    """Returns linked meshes a, b, … with the nodes a0, a1, …"""
    return [
        MeshShape(name, tuple(f"{name}{index}" for index in range(size)), size == 0, name != "a")
        for name, size in zip("abcdefgh", sizes, strict=False)
    ]


def fleet_of(frame: dict[str, Any]) -> Fleet:
    fleet = Fleet()
    fleet.fold(frame, 0.0)
    return fleet


@settings(deadline=None)
@given(st.lists(st.integers(0, 30), min_size=1, max_size=8), st.integers(40, 250), st.integers(5, 70))
def test_layout_has_every_card_and_link_and_nothing_overlaps(
    sizes: list[int], width: int, height: int
) -> None:
    layout = lay_out(shapes(*sizes), width, height)
    regions = [Region(box.x, box.y, box.width, box.height) for box in layout.boxes]
    assert len(layout.cards) == sum(sizes)
    assert all(region.right <= width for region in regions)
    assert not any(first.overlaps(second) for first, second in combinations(regions, 2))
    for box in layout.boxes:
        assert box.card_width >= box.card_size.min_width
        assert all(box.card_index(*box.card_offset(index)) == index for index in range(len(box.mesh.nodes)))

    links = {box.mesh.name: MeshLink("relay", 420.0) for box in layout.boxes[1:]}
    lines = {y: line_text(line) for y, line in draw_links(layout.boxes, links).items()}
    assert "".join(lines.values()).count("420ms relayed") == len(links)
    drawn = [(x, y) for y, text in lines.items() for x, character in enumerate(text) if character != " "]
    assert not any(region.contains(x, y) for region in regions for x, y in drawn)


@pytest.mark.parametrize(
    ("nodes", "width", "height", "expected"),
    [(9, 160, 35, CardSize.FULL), (9, 80, 18, CardSize.SMALL), (1000, 250, 60, CardSize.CELL)],
)
def test_cards_shrink_to_fit(nodes: int, width: int, height: int, expected: CardSize) -> None:
    assert lay_out(shapes(nodes), width, height).boxes[0].card_size is expected


@pytest.mark.parametrize(
    ("start", "key", "expected"),
    [
        ("a0", "up", "a0"),
        ("a0", "left", "a0"),
        ("a0", "right", "a1"),
        ("a1", "down", "a4"),
        ("a4", "down", "b1"),
        ("a5", "right", "c0"),
        ("c0", "left", "a2"),
        ("a0", "page_down", "b0"),
        ("a0", "last", "b2"),
        (None, "down", "a0"),
    ],
)
def test_keys_select_the_neighbouring_card(start: str | None, key: str, expected: str) -> None:
    # a0 a1 a2 -- c0
    # a3 a4 a5
    # b0 b1 b2
    assert lay_out(shapes(6, 3, 1), 160, 35).step(start, key, 30) == expected


def test_only_reported_links_from_the_own_mesh_are_drawn() -> None:
    def links(only: str = "", **changes: Any) -> dict[str, str]:
        fleet = fleet_of(wide_frame(meshes=[listed | changes for listed in meshes()]))
        rows = [node for node in fleet.rows.values() if only in ("", node.mesh)]
        return {shown.name: shown.link.label for shown in group_by_mesh(fleet, rows) if shown.link}

    assert links() == {"beta": "18ms direct", "gamma": "42ms relayed"}
    assert links(rtt_ms=None) == {"beta": "direct", "gamma": "relayed"}
    assert links(rtt_ms=None, route=None) == {}
    assert links(expired=True) == {}
    assert links(only="beta") == {}


def test_merged_meshes_have_the_routes_of_the_primary_mesh() -> None:
    reports = {
        "a": [mesh("a", route=None, rtt_ms=None), mesh("b", route="relay", rtt_ms=40)],
        "b": [mesh("b", route=None, rtt_ms=None), mesh("a", route="direct"), mesh("c", route="direct")],
    }
    routes = {merged["mesh"]: (merged["route"], merged["rtt_ms"]) for merged in merge_mesh_rows(reports, {})}
    assert routes == {"a": (None, None), "b": ("relay", 40), "c": (None, None)}


def test_panels_show_leases_and_unusual_meshes() -> None:
    text = map_text(fleet_of(wide_frame()), now=0.0)
    for expected in (
        "lease: gateway.b03c21, 5s left",
        "b03c21 ⚑",
        "expired 36s",
        "counts only",
        "console only",
    ):
        assert expected in text
    assert "de17a0 ⚑" not in text


@pytest.mark.parametrize(
    ("fresh", "expected"), [(True, "✓ builds fresh"), (False, "1 STALE build"), (None, "1 fresh, 1 unknown")]
)
def test_builds_are_fresh_only_if_every_node_says_so(fresh: bool | None, expected: str) -> None:
    assert expected in map_text(fleet_of(first_frame([row("a", 1, fresh=True), row("b", 2, fresh=fresh)])))


@pytest.mark.parametrize("size", CardSize)
@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"fresh": False}, "STALE"),
        ({"incompatible": True, "state": "degraded"}, "INCOMPATIBLE"),
        ({"last_seen_ms": 120_000}, "2m old"),
        ({"state": "dead"}, "dead"),
    ],
)
def test_every_card_size_shows_problems(size: CardSize, fields: dict[str, Any], expected: str) -> None:
    node = NodeRow(row("日本語のとても長い名前のノード-0123456789", 1, **fields), 0.0)
    card = MapScene(selected=node.id, marked=[node.id], controls=CONTROLS).card(node, None)
    assert expected in "".join(map(line_text, card.draw(size, size.min_width)))
    for width in range(1, 50):
        assert [line_width(line) for line in card.draw(size, width)] == [width] * size.height


def test_control_is_found_only_under_its_label() -> None:
    drain, kill = CONTROLS
    assert line_text(controls_line(CONTROLS)) == "drain X kill"
    assert [control_at(CONTROLS, x) for x in (-1, 0, 4, 5, 6, 11, 12)] == [
        None,
        drain,
        drain,
        None,
        kill,
        kill,
        None,
    ]


@pytest.mark.parametrize(
    ("backbone", "lost_by", "label"),
    [
        ("pool", None, "direct"),
        ("nats", None, "via NATS"),
        ("pool", "lab", "✕ link down"),
        ("pool", "shop", "✕ link down"),
    ],
)
def test_sites_that_refuse_each_others_logins_have_a_link_until_either_loses_the_other(
    backbone, lost_by, label
):
    def report(own, other):
        return [
            {"mesh": own, "listed": None, "backbone": backbone},
            {"mesh": other, "listed": False, "backbone": backbone, "expired": lost_by == own},
        ]

    merged = merge_mesh_rows({"lab": report("lab", "shop"), "shop": report("shop", "lab")}, {})
    lab, shop = (MeshRow(row, 0.0) for row in merged)
    assert link_to(shop, lab).label == label
