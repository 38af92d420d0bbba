"""A graph of loads: whole in whatever room it gets, gaps where nothing was recorded, times that fit below it."""

import time
from datetime import datetime

import pytest

from agent.views.drawing.glyphs import ASCII
from agent.views.drawing.graph import CELLS_MIN, LINES_MIN, Style, load_graph, time_ticks
from agent.views.drawing.spans import line_text, line_width

NOON_MS = datetime(2026, 3, 5, 12).timestamp() * 1000
HOUR_MS = 3_600_000


@pytest.mark.parametrize("style", ["braille", "blocks", "ascii"])
@pytest.mark.parametrize(("cells", "lines"), [(CELLS_MIN, LINES_MIN), (80, 8), (200, 20)])
def test_graph_fills_the_given_size(style: Style, cells: int, lines: int) -> None:
    drawn = load_graph([0.0, None, 1.0], NOON_MS, NOON_MS + HOUR_MS, cells, lines, style=style, glyphs=ASCII)
    assert len(drawn) == lines
    assert max(map(line_width, drawn)) == cells


def test_graph_without_room_is_empty() -> None:
    assert load_graph([0.5], NOON_MS, NOON_MS + HOUR_MS, CELLS_MIN - 1, 8) == []
    assert load_graph([0.5], NOON_MS, NOON_MS + HOUR_MS, 80, LINES_MIN - 1) == []
    assert load_graph([0.5], NOON_MS, NOON_MS, 80, 8) == []


def test_gap_is_blank_and_an_idle_node_is_not() -> None:
    drawn = load_graph([0.0, 0.0, None, None, 0.0, 0.0], NOON_MS, NOON_MS + HOUR_MS, 17, 4)
    assert [line_text(line)[5:] for line in drawn[:2]] == [" " * 12, "⣀⣀⣀⣀    ⣀⣀⣀⣀"]


def test_peak_is_drawn_above_the_mean() -> None:
    drawn = load_graph([0.25] * 12, NOON_MS, NOON_MS + HOUR_MS, 17, 6, peaks=[1.0] * 12)
    assert [line_text(line)[5:] for line in drawn[:4]] == ["⠉" * 12, " " * 12, " " * 12, "⣿" * 12]


def test_ascii_graph_is_ascii() -> None:
    drawn = load_graph([0.1, 0.9], NOON_MS, NOON_MS + 24 * HOUR_MS, 80, 8, glyphs=ASCII)
    assert "".join(map(line_text, drawn)).isascii()


@pytest.mark.parametrize("hours", [0.1, 1, 6, 24, 24 * 7, 24 * 30, 24 * 365])
@pytest.mark.parametrize("cells", [12, 60, 180])
def test_axis_labels_are_round_times_and_never_touch(hours: float, cells: int) -> None:
    marks = time_ticks(NOON_MS, NOON_MS + hours * HOUR_MS, cells)
    assert marks or cells == 12
    end = -1
    for cell, text in marks:
        assert cell > end
        end = cell + len(text)
    assert end <= cells


def test_axis_label_at_midnight_is_the_date() -> None:
    assert [text for _, text in time_ticks(NOON_MS, NOON_MS + 24 * HOUR_MS, 40)] == [
        "12:00",
        "18:00",
        "Mar 6",
        "06:00",
    ]


def test_days_begin_at_midnight_also_where_the_clocks_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    try:
        begin_ms = datetime(2026, 3, 28, 12).timestamp() * 1000
        marks = time_ticks(begin_ms, begin_ms + 72 * HOUR_MS, 72)
        assert [(cell, text) for cell, text in marks if "Mar" in text] == [
            (12, "Mar 29"),
            (35, "Mar 30"),
            (59, "Mar 31"),
        ]
    finally:
        monkeypatch.undo()
        time.tzset()
