"""Tests of how the Fleet dashboard divides the terminal."""

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from tui.model.fleet.fleet_layout import (
    CHARTS_MIN_HEIGHT,
    LOWER_MIN_HEIGHT,
    SHRINK_DELAY_S,
    RecentPeak,
    fleet_layout,
)

WIDTHS = st.integers(0, 300)
HEIGHTS = st.integers(0, 100)
HOSTS = st.integers(0, 60) | st.sampled_from([200, 1000])
PROBLEMS = st.integers(0, 40)


@given(WIDTHS, HEIGHTS, HOSTS, PROBLEMS)
def test_layout_fills_the_height_with_usable_panels(
    width: int, height: int, hosts: int, problems: int
) -> None:
    layout = fleet_layout(width, height, hosts, problems)
    parts = [layout.problems, layout.hosts, layout.summary, layout.charts, layout.lower]
    assert sum(parts) == height
    assert min(parts) >= 0
    assert layout.hosts >= min(height, 3)
    assert layout.problems or height < 9
    assert not 0 < layout.charts < CHARTS_MIN_HEIGHT
    assert not 0 < layout.lower < LOWER_MIN_HEIGHT


@given(WIDTHS, HEIGHTS, HOSTS, PROBLEMS)
def test_charts_go_first_then_lower_panels_then_borders(
    width: int, height: int, hosts: int, problems: int
) -> None:
    layout = fleet_layout(width, height, hosts, problems)
    if layout.charts:
        assert layout.lower
        assert layout.hosts >= hosts + 3, "charts never hide a host"
    if layout.lower:
        assert layout.has_borders


@given(WIDTHS, HEIGHTS, HOSTS, PROBLEMS)
@example(120, 66, 43, 25)
def test_another_host_never_shrinks_the_table(width: int, height: int, hosts: int, problems: int) -> None:
    assume(hosts != height)  # the next host makes it a large fleet, which keeps its lower panels
    before = fleet_layout(width, height, hosts, problems)
    assert fleet_layout(width, height, hosts + 1, problems).hosts >= before.hosts


@given(WIDTHS, HEIGHTS, HOSTS, PROBLEMS)
def test_another_problem_moves_little(width: int, height: int, hosts: int, problems: int) -> None:
    before = fleet_layout(width, height, hosts, problems)
    after = fleet_layout(width, height, hosts, problems + 1)
    assert after.problems - before.problems in (0, 1)
    if before.charts > CHARTS_MIN_HEIGHT:
        assert (after.hosts, after.lower) == (before.hosts, before.lower)


@given(WIDTHS, HEIGHTS, HOSTS, PROBLEMS)
def test_wrapped_causes_hide_no_host_and_no_panel(width: int, height: int, hosts: int, problems: int) -> None:
    plain = fleet_layout(width, height, hosts, problems)
    wrapped = fleet_layout(width, height, hosts, problems, 2 * problems)
    assert wrapped.problems >= plain.problems
    assert wrapped.hosts >= min(plain.hosts, hosts + 3)
    assert (bool(wrapped.charts), bool(wrapped.lower)) == (bool(plain.charts), bool(plain.lower))


@given(HOSTS)
def test_first_three_problems_move_nothing_on_a_tall_terminal(hosts: int) -> None:
    assert len({fleet_layout(160, 43, hosts, problems) for problems in range(4)}) == 1


@pytest.mark.parametrize(
    ("width", "height", "hosts", "expected"),
    [
        (80, 22, 1, "charts failures"),
        (80, 22, 9, "failures"),
        (80, 22, 200, ""),
        (160, 43, 9, "charts failures events"),
        (160, 43, 200, "failures events"),
        (250, 68, 1, "charts failures events"),
        (250, 68, 200, "failures events"),
    ],
)
def test_common_sizes_show_these_panels(width: int, height: int, hosts: int, expected: str) -> None:
    layout = fleet_layout(width, height, hosts, 1)
    panels = {"charts": layout.charts, "failures": layout.lower, "events": layout.has_events}
    assert [name for name, is_shown in panels.items() if is_shown] == expected.split()


def test_reserved_size_grows_at_once_and_shrinks_after_a_delay() -> None:
    peak = RecentPeak()
    assert peak.update(5, 100.0) == 5
    assert peak.update(1, 99.0 + SHRINK_DELAY_S) == 5
    assert peak.update(1, 100.0 + SHRINK_DELAY_S) == 1


def test_large_fleet_keeps_its_lower_panels_as_problems_grow() -> None:
    heights = {fleet_layout(160, 41, 5000, problem_lines).lower for problem_lines in range(30)}
    assert heights == {6}
