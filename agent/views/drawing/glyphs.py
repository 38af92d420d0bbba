"""Defines the console's icons and drawing characters, with an ASCII set for terminals that draw them double-width."""

from collections.abc import Sequence
from functools import lru_cache

import msgspec

UNSEEN = "unseen"
"""The state shown for a node whose real state is unknown because its mesh is unreachable."""
STATES = ("dead", "degraded", "draining", "updating", "leaving", UNSEEN, "joining", "alive")
"""Node states, worst first. This is the fleet's default sort order."""
RANK = {state: index for index, state in enumerate(STATES)}
PROBLEM = "problem"
"""Icon and colour role for a running host that has a problem, such as a failed service or a full disk."""


class Glyphs(msgspec.Struct, frozen=True):
    """A set of icons and drawing characters. Each is one cell wide, except `ellipsis`."""

    name: str
    states: dict[str, str]
    spark: str
    """The eight characters of a sparkline, lowest first."""
    bar: tuple[str, str, str]
    """The characters for a full, a half-full and an empty cell of a bar."""
    mark: str
    bullet: str
    separator: str
    rule: str
    ellipsis: str
    arrow: str
    up: str
    down: str
    box: str
    """Corners top left, top right, bottom left, bottom right; then horizontal and vertical line."""
    tree: str
    """Tree-drawing characters: branch, last branch, vertical line and horizontal line."""
    relayed: str
    """The line character for a connection through a relay."""
    lease: str
    """The icon for the node that publishes a mesh."""
    daemons: dict[str, str]
    """The icon for each service state."""

    def state(self, state: str) -> str:
        return self.states.get(state, "?")

    def daemon(self, state: str) -> str:
        return self.daemons.get(state, "?")


UNICODE = Glyphs(
    name="unicode",
    states={
        "joining": "○",
        "alive": "●",
        "degraded": "◐",
        "updating": "↻",
        "draining": "▽",
        "leaving": "←",
        "dead": "✕",
        PROBLEM: "!",
        UNSEEN: "?",
    },
    spark="▁▂▃▄▅▆▇█",
    bar=("━", "╸", "─"),
    mark="✓",
    bullet="▪",
    separator="·",
    rule="─",
    ellipsis="…",
    arrow="→",
    up="▲",
    down="▼",
    box="╭╮╰╯─│",
    tree="├╰│─",
    relayed="┄",
    lease="⚑",
    daemons={
        "starting": "○",
        "running": "●",
        "stopping": "▽",
        "stopped": "□",
        "backing_off": "↻",
        "restarting": "↻",
        "crash_looping": "✕",
        "failed": "✕",
    },
)

ASCII = Glyphs(
    name="ascii",
    states={
        "joining": "o",
        "alive": "*",
        "degraded": "!",
        "updating": "@",
        "draining": "v",
        "leaving": "<",
        "dead": "x",
        PROBLEM: "#",
        UNSEEN: "?",
    },
    spark="_.:-=+*#",
    bar=("#", "=", "."),
    mark="+",
    bullet="|",
    separator="|",
    rule="-",
    ellipsis="..",
    arrow=">",
    up="^",
    down="v",
    box="++++-|",
    tree="|`|-",
    relayed=".",
    lease="L",
    daemons={
        "starting": "o",
        "running": "*",
        "stopping": "v",
        "stopped": "-",
        "backing_off": "@",
        "restarting": "@",
        "crash_looping": "x",
        "failed": "x",
    },
)

GLYPH_SETS = {"unicode": UNICODE, "ascii": ASCII}
ASCII_REPLACEMENTS = str.maketrans("–…→·×↑↓⚑┄○●◐↻▽←✕□", "-~>|xAVL.o*!@v<x-")
"""Translation table from the Unicode symbols in running text to ASCII."""


def spark(history: Sequence[int | None], cells: int, glyphs: Glyphs = UNICODE) -> str:
    """Returns a sparkline of samples in permille, newest at the right. Unknown samples are blank.

    Each cell shows the highest of its samples, not their mean, so that no spike is lost.
    """
    if cells <= 0 or not history:
        return " " * cells
    per_cell = -(-len(history) // cells)  # rounded up
    # Cached, because a row is drawn every second and only its last cell changes.
    older = _levels(tuple(history[:-per_cell]), per_cell, glyphs.spark)
    newest = _level(history[-per_cell:], glyphs.spark)
    return (older + newest).rjust(cells)


@lru_cache(1024)
def _levels(history: Sequence[int | None], per_cell: int, characters: str) -> str:
    return "".join(
        _level(history[max(0, end - per_cell) : end], characters)
        for end in range(len(history) % per_cell or per_cell, len(history) + 1, per_cell)
    )


def _level(samples: Sequence[int | None], characters: str) -> str:
    values = [value for value in samples if value is not None]
    return characters[min(7, max(0, *values) * 8 // 1001)] if values else " "


def bar(value: float | None, cells: int, glyphs: Glyphs = UNICODE) -> tuple[str, str]:
    """Returns (filled part, empty part) of a bar `cells` wide, for a value from 0 to 1. None gives an empty bar."""
    full, half, empty = glyphs.bar
    halves = round(max(0.0, min(1.0, value or 0.0)) * cells * 2)
    filled = full * (halves // 2) + (half if halves % 2 else "")
    return filled, empty * (cells - len(filled))
