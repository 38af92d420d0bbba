"""Divides the Fleet dashboard between its panels."""

from dataclasses import dataclass

BORDER_LINES = 2
TITLE_LINES = 1
HEADER_LINES = 1
SUMMARY_LINES = 1
BORDERED_MIN_HEIGHT = 14
BORDERED_MIN_WIDTH = 50
TABLE_ONLY_HEIGHT = 9
CHARTS_MIN_HEIGHT = 8
CHARTS_MIN_WIDTH = 72
LOWER_MIN_HEIGHT = 4
LOWER_SHARE = 0.42
"""Share of the height below the hosts that Failures and Events get. The charts get the rest."""
SIDE_BY_SIDE_MIN_WIDTH = 110
STACKED_MIN_HEIGHT = 10
HOSTS_MAX_SHARE = 0.62
"""Share of the height that host rows may claim. A longer table scrolls."""
HOSTS_MIN_ROWS = 3
"""Leaves room for the message of an empty table."""
TALL_HEIGHT = 36
TALL_PROBLEM_LINES = 3
"""Lines that a tall terminal reserves for problems, so that the first few move nothing."""
SHRINK_DELAY_S = 30.0


@dataclass(frozen=True)
class FleetLayout:
    """The height of each part from top to bottom, including borders. A part of height 0 is hidden."""

    problems: int
    hosts: int
    summary: int
    charts: int = 0
    lower: int = 0
    """Failures and Events together."""
    has_borders: bool = True
    is_side_by_side: bool = False

    @property
    def problem_lines(self) -> int:
        return max(0, self.problems - (BORDER_LINES if self.has_borders else TITLE_LINES))

    @property
    def has_events(self) -> bool:
        return self.lower >= (LOWER_MIN_HEIGHT if self.is_side_by_side else STACKED_MIN_HEIGHT)


def fleet_layout(
    width: int, height: int, hosts: int, problem_lines: int, wrapped_lines: int = 0
) -> FleetLayout:
    """Returns the heights of the dashboard's panels, which add up to exactly `height`.

    If space is short, drops the charts first, then the lower panels, then the borders. The Problems panel needs
    `problem_lines`, or `wrapped_lines` with long texts wrapped. It gets those extra lines only as far as no host or
    panel is hidden.
    """
    layout = _divide(width, height, hosts, problem_lines)
    table_height = min(layout.hosts, hosts + HEADER_LINES + BORDER_LINES)
    for lines in range(wrapped_lines, problem_lines, -1):
        taller = _divide(width, height, hosts, lines)
        if taller.hosts >= table_height and _panel_count(taller) >= _panel_count(layout):
            return taller
    return layout


def _panel_count(layout: FleetLayout) -> int:
    return bool(layout.charts) + bool(layout.lower)


def _divide(width: int, height: int, hosts: int, problem_lines: int) -> FleetLayout:
    # Problems may always take a quarter of the height, and up to half if the hosts leave that much.
    beside_hosts = height - hosts - HEADER_LINES - SUMMARY_LINES - 2 * BORDER_LINES
    half_lines = height // 2 - BORDER_LINES
    max_problem_lines = max(height // 4, min(half_lines, beside_hosts))
    if height < TABLE_ONLY_HEIGHT:
        return FleetLayout(0, height, 0, has_borders=False)
    if height < BORDERED_MIN_HEIGHT or width < BORDERED_MIN_WIDTH:
        problems = TITLE_LINES + min(max(1, problem_lines), max_problem_lines)
        return FleetLayout(problems, height - problems - SUMMARY_LINES, SUMMARY_LINES, has_borders=False)

    reserved_lines = TALL_PROBLEM_LINES if height >= TALL_HEIGHT else 1
    extra_lines = max(0, min(problem_lines, max_problem_lines) - reserved_lines)
    problems = reserved_lines + extra_lines + BORDER_LINES
    host_rows = min(max(hosts, HOSTS_MIN_ROWS), int(height * HOSTS_MAX_SHARE))
    available = height - problems - SUMMARY_LINES
    spare = available - (host_rows + HEADER_LINES + BORDER_LINES)
    table_scrolls = hosts > host_rows
    if hosts > height:
        # No layout shows all these hosts, so further problems take the table's lines, and the lower panels stay.
        spare += extra_lines
    else:
        # Lines that the problems gave up are for the hosts, not for the lower panels.
        spare -= max(0, min(problem_lines, half_lines) - max_problem_lines)

    charts = 0
    if spare < LOWER_MIN_HEIGHT:
        lower = 0
    elif table_scrolls:
        lower = min(spare, max(LOWER_MIN_HEIGHT, height // 6))
    elif spare < LOWER_MIN_HEIGHT + CHARTS_MIN_HEIGHT or width < CHARTS_MIN_WIDTH:
        lower = spare
    else:
        # Further problems take their lines from the charts, so that the lower panels stay in place.
        preferred = int((spare + extra_lines) * LOWER_SHARE)
        lower = min(preferred, spare - CHARTS_MIN_HEIGHT)
        charts = spare - lower
    return FleetLayout(
        problems=problems,
        hosts=available - charts - lower,
        summary=SUMMARY_LINES,
        charts=charts,
        lower=lower,
        is_side_by_side=width >= SIDE_BY_SIDE_MIN_WIDTH,
    )


class RecentPeak:
    """A size that grows at once and shrinks after a delay, so that a flapping problem doesn't move the panels."""

    def __init__(self) -> None:
        self._peak = 0
        self._reached_at = 0.0

    def update(self, size: int, now: float) -> int:
        """Records the size that a panel needs now, and returns the size to reserve for it: the recent maximum."""
        if size >= self._peak or now - self._reached_at >= SHRINK_DELAY_S:
            self._peak = size
            self._reached_at = now
        return self._peak
