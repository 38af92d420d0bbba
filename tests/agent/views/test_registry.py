"""Tests of all views together: what stays on a narrow screen, and times in texts that are read later."""

from dataclasses import replace
from typing import Any

import pytest

from agent.text.safe_text import shorten_reason
from agent.views.filters.locator import sort_key
from agent.views.registry import VIEWS
from agent.views.tables.column_layout import layout
from agent.views.tables.table import CellContext
from tests.tui.console import fake_lists, fake_meshes, fake_nodes

ALERT = {
    "id": "k3f9a2", "name": "host down", "mesh": "alpha", "node": "web-2", "subject": "web-2", "state": "firing",
    "text": "web-2 is dead: no answer to web-1, web-3", "since_ms": 5_000, "told_at_ms": 1_767_088_800_000, "to": ["oncall"],
}  # fmt: skip
MOST_IMPORTANT: dict[str, tuple[list[dict[str, Any]], set[str]]] = {
    "fleet": (fake_nodes.fleet(), {"name", "state"}),
    "meshes": (fake_meshes.meshes(), {"mesh", "states"}),
    "daemons": (fake_lists.daemons(), {"name", "state"}),
    "chains": (fake_lists.chains(), {"name", "held"}),
    "failures": (fake_lists.failures(), {"reason"}),
    "events": (fake_nodes.events(), {"story"}),
    "audit": (fake_lists.audit(), {"result", "reason"}),
    "alerts": ([ALERT], {"state", "text"}),
}
"""View → example rows, and the columns without which nobody can see what is wrong."""


@pytest.mark.parametrize("view", MOST_IMPORTANT)
def test_most_important_columns_stay_at_any_width(view: str) -> None:
    documents, columns = MOST_IMPORTANT[view]
    spec = VIEWS[view]
    rows = spec.items(documents, 0.0)
    facts = frozenset(column.needs for column in spec.columns)
    for cells in range(40, 200):
        placed = {p.column.key: p for p in layout(spec.columns, cells, CellContext(facts=facts), rows)}
        assert columns <= placed.keys(), cells
        for key in columns:
            assert placed[key].width >= placed[key].column.widths[0], (cells, key)


@pytest.mark.parametrize(("view", "column"), [("chains", "holders"), ("alerts", "to")])
def test_column_of_names_sorts_as_text(view: str, column: str) -> None:
    spec = VIEWS[view]
    example = MOST_IMPORTANT[view][0][0]
    names = [["web"], [], ["db", "web"], ["mail"]]
    rows = spec.items([{**example, column: each} for each in names], 0.0)
    table = spec.new_table()
    ((key, _),) = sort_key(replace(table.locator, sort=((column, False),)), spec.schema, 0.0)
    assert [row.data[column] for row in sorted(rows, key=key)] == [["db", "web"], ["mail"], ["web"], []]


def test_reason_of_an_alert_has_most_of_a_narrow_screen() -> None:
    spec = VIEWS["alerts"]
    rows = spec.items([ALERT], 0.0)
    placed = {p.column.key: p.width for p in layout(spec.columns, 79, CellContext(wall_ms=1e12), rows)}
    assert placed["text"] == len(ALERT["text"])


@pytest.mark.parametrize("view", ["failures", "events", "alerts", "audit"])
def test_times_in_a_text_table_have_a_date(view: str) -> None:
    documents, _ = MOST_IMPORTANT[view]
    titles, *rows = VIEWS[view].text_table(documents, VIEWS[view].new_table().locator)
    column = next(at for at, title in enumerate(titles) if title in ("TIME", "WHEN", "NOTIFIED"))
    assert all("202" in row[column] and row[column].count("-") == 2 for row in rows)


@pytest.mark.parametrize(
    ("cells", "shown"),
    [
        (60, "web crashed: exit status 3: config.yaml: no such file"),
        (50, "web crashed: exit status 3: … no such file"),
        (30, "web crashed: … no such file"),
        (20, "web crashed: exit …"),
    ],
)
def test_long_reason_keeps_its_cause(cells: int, shown: str) -> None:
    assert shorten_reason("web crashed: exit status 3: config.yaml: no such file", cells) == shown
