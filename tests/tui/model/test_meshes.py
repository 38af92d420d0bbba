"""Tests of the model of meshes without a screen: updates, ages, marks, columns, forecasts and tables."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.views.drawing.glyphs import ASCII
from agent.views.drawing.spans import line_text, line_width
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.mesh_columns import MESHES, mesh_facts
from agent.views.fleet.meshes import MeshRow, mesh_rows
from agent.views.registry import VIEWS, parse_locator
from agent.views.status.status_lines import lease_text, notices
from agent.views.tables.column_layout import layout
from agent.views.tables.table import CellContext
from tests.tui.console.fake_meshes import mesh, meshes, remote_row, rows_of_all_meshes, wide_frame
from tests.tui.console.fake_nodes import delta, first_frame, fleet
from tests.tui.fake_agent import CannedAgent, home_with_meshes
from tui.cli.text_table import meshes_table
from tui.model.header_bar.header import alarms
from tui.model.ops.blast_radius import forecast

# No deadline: a shared machine may pause for longer than any example takes.
settings.register_profile("unhurried", deadline=None)
settings.load_profile("unhurried")

EVIL = {"pub": "SHA256:evil", "publisher": "beta.gateway.666", "age_ms": 3_000}


def fleet_with_meshes(**changes: Any) -> Fleet:
    view = Fleet()
    view.fold(wide_frame(**changes), 0.0)
    return view


def mesh_row(name: str = "beta", **changes: Any) -> MeshRow:
    return MeshRow(mesh(name, 4, 0xB03C21, **changes), 100.0)


# -- updates from frames


def test_list_of_a_frame_replaces_the_meshes_and_a_frame_without_one_leaves_them() -> None:
    view = fleet_with_meshes()
    assert list(view.directory.rows) == ["alpha", "beta", "gamma", "delta", "omega"]
    view.fold(delta(), 1.0)
    assert len(view.directory.rows) == 5
    change = view.fold(delta(meshes=meshes()[:2]), 2.0)
    assert list(view.directory.rows) == ["alpha", "beta"] and change.meshes and change.has_state_changes


def test_full_frame_of_an_agent_that_tells_no_meshes_leaves_none() -> None:
    view = fleet_with_meshes()
    view.fold(first_frame(), 1.0)
    assert view.directory.rows == {} and view.directory.holders == {}


def test_newer_figures_of_a_mesh_are_no_news_and_another_holder_is() -> None:
    view = fleet_with_meshes()
    figures = [m | {"cpu": 0.9, "expires_in_ms": 5_900} for m in meshes()]
    assert not view.fold(delta(meshes=figures), 1.0).has_state_changes
    moved = [mesh("beta", 4, 0x77AA01), *(m for m in meshes() if m["mesh"] != "beta")]
    assert view.fold(delta(meshes=moved), 2.0).has_state_changes
    assert f"{0x77AA01:016x}" in view.directory.holders and f"{0xB03C21:016x}" not in view.directory.holders


def test_invalid_meshes_are_skipped_and_names_cleaned() -> None:
    evil = mesh(
        "x", 1, 5, mesh="be\x1b[2Jta\u202e", publisher={"id": 7, "name": "[red]\x07gate\n", "addr": None}
    )
    given_list = [
        None,
        3,
        {},
        {"mesh": ""},
        {"mesh": 9},
        evil,
        mesh("beta"),
        mesh("beta", 99),
        {"mesh": "y" * 900},
    ]
    view = Fleet()
    view.fold(first_frame(meshes=given_list), 0.0)
    assert list(view.directory.rows) == ["be[2Jta", "beta", "y" * 64]
    assert view.directory.rows["be[2Jta"].publisher == "[red]gate "
    assert not view.directory.rows["be[2Jta"].has_valid_name
    assert view.directory.rows["beta"].total == 4


def test_mesh_without_rows_uses_its_own_count() -> None:
    assert fleet_with_meshes().meshes() == {"alpha": 8, "beta": 4, "delta": 3, "gamma": 0, "omega": 200}


# -- ages and expiry


@pytest.mark.parametrize(
    ("changes", "after_s", "printed"),
    [
        ({"expires_in_ms": 4_600}, 0.0, "5s"),
        ({"expires_in_ms": 4_600}, 1.0, "4s"),
        ({"expires_in_ms": 4_600}, 4.7, "0s"),
        ({"expires_in_ms": 4_600}, 8.0, "overdue 3s"),
        ({"expires_in_ms": -36_000, "expired": True}, 6.0, "expired 42s"),
        ({"expires_in_ms": None, "expired": True}, 6.0, "expired"),
        ({"expires_in_ms": 0, "expired": True}, 6.0, "expired"),
        ({"expires_in_ms": None}, 6.0, "–"),
        ({"publisher": {"id": None, "name": None, "addr": None}, "expires_in_ms": None}, 6.0, "none"),
        ({"publisher": None}, 6.0, "none"),
    ],
)
def test_lease_counts_down_by_the_viewers_clock(
    changes: dict[str, Any], after_s: float, printed: str
) -> None:
    assert mesh_row(**changes).lease_text(100.0 + after_s) == printed


def test_expired_mesh_shows_no_live_nodes() -> None:
    item = mesh_row(expired=True, expires_in_ms=-1)
    assert item.counts == {"unseen": 4} and item.path_text() == ""
    assert item.age_ms(142.0) == 42_900
    assert "unreachable for 42s" in item.detail(141.2)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({}, []),
        ({"impostors": [EVIL]}, ["IMPOSTOR"]),
        ({"expired": True}, ["EXPIRED"]),
        ({"backbone": "pool (nats away)"}, ["nats away"]),
        ({"listed": False}, ["counts only"]),
        ({"publisher": {}, "expired": False}, ["no publisher"]),
        ({"impostors": [EVIL], "expired": True, "listed": False}, ["IMPOSTOR", "EXPIRED"]),
        ({"listed": False, "access": "refused"}, ["no access"]),
        ({"impostors": ["x", None]}, []),
    ],
)
def test_each_trouble_of_a_mesh_has_its_mark_and_says_what_to_do(
    changes: dict[str, Any], words: list[str]
) -> None:
    marks = mesh_row(**changes).marks(100.0)
    assert [mark.word for mark in marks] == words
    assert all(len(mark.advice) <= 76 for mark in marks), "it fits under its row at 80 cells"


def test_impostor_mark_gives_advice() -> None:
    (mark,) = mesh_row(impostors=[EVIL]).marks(100.0)
    assert mark.advice == "another key publishes beta (not shown): check who has your backbone key"


# -- notices and titles


def test_alarms_and_notices_last_as_long_as_the_trouble() -> None:
    bad = [m | {"impostors": [EVIL]} if m["mesh"] == "beta" else m for m in meshes()]
    bad[0] |= {"backbone": "pool (nats away)"}
    view = fleet_with_meshes(meshes=bad)
    assert line_text(alarms(view)).split("  ")[:3] == ["IMPOSTOR", "MESH EXPIRED", "NATS AWAY"]
    printed = notices(view, 0.0, now=10.0)
    assert printed[0].startswith("another key publishes beta")
    assert printed[1] == (
        "mesh delta expired: no reports from it for 52s; its hosts are unreachable; "
        "if it is gone for good: `qd meshes forget delta`"
    )
    assert printed[2].startswith("nats away: ")
    view.fold(delta(meshes=[m for m in meshes() if not m["expired"]]), 11.0)
    assert alarms(view) == [] and not any("delta" in text for text in notices(view, 0.0, now=11.0))


def test_many_expired_meshes_are_one_notice() -> None:
    view = fleet_with_meshes(meshes=[mesh(f"m{at}", 2, at, expired=True) for at in range(1, 5)])
    printed = [text for text in notices(view, 0.0) if "expired" in text]
    assert printed == ["4 meshes expired, their hosts are unreachable: m1, m2, m3, m4"]


def test_lease_text_fits_a_title() -> None:
    assert lease_text(mesh_row(), 100.0) == "⚑ gateway.b03c21 5s"
    assert lease_text(mesh_row(), 100.0, ASCII) == "L gateway.b03c21 5s"
    assert lease_text(mesh_row(expired=True, expires_in_ms=-5000), 100.0) == "expired 5s"
    assert lease_text(mesh_row(publisher={}), 100.0) == "⚑ none"
    assert lease_text(None, 100.0) == ""


# -- the view


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("meshes", ["delta", "alpha", "beta", "gamma", "omega"]),
        ("meshes expired", ["delta"]),
        ("meshes expired:yes", ["delta"]),
        ("meshes !expired:yes nodes>5", ["alpha", "omega"]),
        ("meshes publisher:gamma.console", ["gamma"]),
        ("meshes route:relay", ["gamma"]),
        ("meshes listed:no", ["omega"]),
        ("meshes degraded>0", ["alpha"]),
        ("meshes rtt<10", ["omega"]),
        ("meshes home:yes sort:-epoch", ["beta", "alpha"]),
        ("meshes @beta", ["beta"]),
        ("meshes sort:-nodes,mesh nodes>3", ["omega", "alpha", "beta"]),
        ("meshes impostor:yes", []),
    ],
)
def test_meshes_are_filtered_and_ordered_by_a_locator(line: str, names: list[str]) -> None:
    found = VIEWS["meshes"].select_rows(meshes(), parse_locator(line))
    assert [item.name for item in found] == names


@given(st.integers(20, 300), st.booleans())
def test_columns_of_the_meshes_fit_any_screen(cells: int, ascii_only: bool) -> None:
    given_list = [
        *meshes(),
        mesh("m" * 64, 9999, 1, backbone="pool (nats away)", impostors=[EVIL], listed=False),
    ]
    items = mesh_rows(given_list)
    scenario = CellContext(
        facts=mesh_facts(items, "alpha"), own_mesh="alpha", **({"glyphs": ASCII} if ascii_only else {})
    )
    placed = layout(MESHES, cells, scenario, items)
    assert placed and placed[-1].x + placed[-1].width <= cells
    for place in placed:
        for item in items:
            assert line_width(place.column.cell(item, scenario, place.width)) <= place.width, place.column.key


def test_mesh_columns_are_dropped_by_priority() -> None:
    items = mesh_rows(meshes())
    scenario = CellContext(facts=mesh_facts(items, "alpha"))
    at = {cells: {p.column.key for p in layout(MESHES, cells, scenario, items)} for cells in (44, 79, 160)}
    assert {"mesh", "lease", "nodes"} <= at[44]
    assert at[79] >= {"mesh", "nodes", "states", "publisher", "lease", "cpu", "mem", "age"}
    assert at[160] >= {column.key for column in MESHES} - {"notes"}


def test_table_of_qd_meshes_has_the_columns_of_the_view_and_says_what_is_wrong() -> None:
    evil = mesh(
        "beta", 4, 1, impostors=[EVIL], publisher={"id": "1", "name": "\x1b]0;x\x07gate", "addr": None}
    )
    text = meshes_table([*meshes()[2:], evil])
    titles = text.splitlines()[0].split()
    assert titles[:5] == ["MESH", "NODES", "STATES", "PUBLISHER", "LEASE"]
    assert "\x1b" not in text and "]0;xgate" in text
    lines = text.splitlines()
    assert lines[1].startswith("beta") and "check who has your backbone key" in lines[2]
    assert lines[3].startswith("delta") and "expired 36s" in lines[3] and "unreachable" in lines[4]
    assert meshes_table([]) == "no meshes"


def test_view_meshes_of_an_agent_is_a_table_and_the_same_documents(tmp_path: Any, capfd: Any) -> None:
    from tui.cli import main

    home = home_with_meshes(tmp_path / "home")
    with CannedAgent(home, "alpha.gateway.1"):
        assert main(["view", "meshes", "nodes>0", "--home", str(home.root)]) == 0
        assert capfd.readouterr().out.splitlines()[1].startswith("alpha")
        assert main(["view", "meshes", "nodes>1", "--home", str(home.root), "--json"]) == 0
        assert capfd.readouterr().out.strip() == "[]"
        assert main(["meshes", "--home", str(home.root)]) == 0
        assert "none" in capfd.readouterr().out


# -- forecasts


HOLDER = "alpha.gateway.4f1a77"


def forecast_for(names: list[str], verb: str, rows: list[dict[str, Any]] | None = None) -> Any:
    view = rows or rows_of_all_meshes()
    return forecast(view, [r["id"] for r in view if r["name"] in names], verb, meshes=meshes())


@pytest.mark.parametrize("verb", ["kill", "update"])
def test_forecast_names_who_takes_the_lease_gateways_first(verb: str) -> None:
    assert "alpha.console.31aa90 then publishes its mesh" in forecast_for([HOLDER], verb).lines[0][1]
    second = [*fleet(), remote_row("alpha.gateway.00ffff", 0xFFFF, source="gossip")]
    third = [*second, remote_row("alpha.gateway.000001", 1, source="gossip", state="updating")]
    assert "alpha.gateway.00ffff then publishes its mesh" in forecast_for([HOLDER], verb, third).lines[0][1]
    both = forecast_for([HOLDER, "alpha.gateway.00ffff"], verb, second)
    assert [("then publishes its mesh" in effect) for _, effect in both.lines] == [True, False]
    assert "alpha.console.31aa90 then publishes its mesh" in both.lines[0][1]


def test_forecast_of_a_drain_keeps_the_lease_where_it_is() -> None:
    done = forecast_for([HOLDER], "drain")
    assert "keeps publishing its mesh" in done.lines[0][1]
    assert not any("lease" in warning for warning in done.warnings)


@pytest.mark.parametrize(
    ("verb", "printed"),
    [
        ("kill", "no other host can publish beta: other meshes won't see it"),
        ("update", "no other host can publish beta: other meshes won't see it until it is back"),
    ],
)
def test_forecast_warns_when_nobody_is_left_who_can_speak_for_a_mesh(verb: str, printed: str) -> None:
    done = forecast_for(["beta.gateway.b03c21"], verb)
    assert printed not in done.warnings, "another node stands in"
    assert "another host then publishes its mesh" in done.lines[0][1]
    rows = [row if row["kind"] == "gateway" else {**row, "state": "updating"} for row in rows_of_all_meshes()]
    done = forecast_for(["beta.gateway.b03c21"], verb, rows)
    assert printed in done.warnings
    assert "no host publishes its mesh then" in done.lines[0][1]
    assert done.danger == (verb == "kill")


def test_forecast_of_a_whole_mesh_says_that_it_ends_and_not_that_nobody_publishes_it() -> None:
    done = forecast_for(["gamma.console.6b2f00"], "kill")
    assert any("the mesh shuts down" in warning for warning in done.warnings)
    assert not any("lease" in warning for warning in done.warnings)


def test_forecast_without_known_leases_mentions_none() -> None:
    done = forecast(rows_of_all_meshes(), [f"{0x4F1A77:016x}"], "kill")
    assert "publish" not in done.lines[0][1] and done.path_text == ""


def test_forecast_contains_the_paths_to_other_meshes() -> None:
    done = forecast_for(["gamma.console.6b2f00", "beta.broker.d2c9f0", HOLDER], "drain")
    assert done.path_text in (
        "beta direct, 18ms; gamma by relay, 42ms",
        "gamma by relay, 42ms; beta direct, 18ms",
    )
