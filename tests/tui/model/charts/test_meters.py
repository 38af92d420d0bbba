"""Tests meters and sparklines."""

import pytest

from agent.views.drawing.spans import line_text
from tui.model.charts.meters import labelled_meter, meter, sparkline


@pytest.mark.parametrize(
    ("share", "expected"),
    [(None, "        –"), (0.0, "────   0%"), (0.02, "━───   2%"), (7.0, "━━━━ 100%")],
)
def test_meter_distinguishes_unknown_zero_and_little(share: float | None, expected: str) -> None:
    assert line_text(labelled_meter(share, 9, "mem")) == expected


@pytest.mark.parametrize(("share", "role"), [(0.79, "mem"), (0.8, "load-warm"), (0.9, "load-high")])
def test_meter_changes_colour_when_nearly_full(share: float, role: str) -> None:
    assert meter(share, 10, "mem")[0][1] == role


def test_sparkline_keeps_spikes_and_gaps() -> None:
    assert line_text(sparkline([0.0, 1.0, None, None, 0.0, None], 3, "cpu")) == "▇ ▁"
