"""Meters and sparklines for table rows and cards. Values are shares of 1, or None if unknown."""

from collections.abc import Sequence

from agent.text.formatting import load_share
from agent.views.drawing.cells import load_role
from agent.views.drawing.glyphs import ASCII, UNICODE, Glyphs
from agent.views.drawing.spans import Line

METRICS = ("cpu", "mem", "disk", "net")
"""Roles that have a hue of their own."""
SHADES = 8
"""Number of shades in the gradient of a metric's chart."""
PERCENT_CELLS = 4
MIN_METER_CELLS = 3


def meter(share: float | None, cells: int, role: str, glyphs: Glyphs = UNICODE) -> Line:
    """Returns a bar in the colour of `role`, or in yellow or red when it is nearly full.

    An unknown share is blank, because an empty bar would look like zero."""
    if share is None or cells <= 0:
        return [(" " * cells, "text")]
    full, _, empty = glyphs.bar
    filled = round(min(1.0, max(0.0, share)) * cells)
    if share >= 0.01:
        filled = max(1, filled)
    return [(full * filled, load_role(share, role)), (empty * (cells - filled), "track")]


def percent(share: float | None, role: str = "cpu") -> Line:
    """Returns a right-aligned percentage. For the role `disk` it is rounded up, as by `df`."""
    return [(load_share(role, share).rjust(PERCENT_CELLS), load_role(share))]


def labelled_meter(share: float | None, cells: int, role: str, glyphs: Glyphs = UNICODE) -> Line:
    """Returns a meter followed by its percentage, or only the percentage if `cells` is too small for both."""
    meter_cells = cells - PERCENT_CELLS - 1
    if meter_cells < MIN_METER_CELLS:
        return [(" " * (cells - PERCENT_CELLS), "text"), *percent(share, role)]
    return [*meter(share, meter_cells, role, glyphs), (" ", "text"), *percent(share, role)]


def sparkline(shares: Sequence[float | None], cells: int, role: str, glyphs: Glyphs = UNICODE) -> Line:
    """Draws a one-line graph of `shares`, newest at the right. Each cell shows its peak, and is blank without data."""
    # A full block would merge with the sparkline in the row above.
    levels = glyphs.spark if glyphs is ASCII else glyphs.spark[:-1]
    count = len(shares)
    columns = min(cells, count)
    text = ""
    for column in range(columns):
        samples = shares[column * count // columns : (column + 1) * count // columns]
        known = [sample for sample in samples if sample is not None]
        if known:
            level = int(max(0.0, *known) * len(levels))
            text += levels[min(level, len(levels) - 1)]
        else:
            text += " "
    return [(text.rjust(cells), role)]
