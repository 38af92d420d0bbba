"""Moves a cursor over the rows of a page. Where no row is near, the page scrolls."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from agent.views.spans import Line, Span

CONTEXT_LINES = 1
"""Number of lines that stay visible above and below the cursor."""


class RowLine(list[Span]):
    """Holds a line of the row `key`. `x`: the cell at which the row begins, if other text stands before it."""

    def __init__(self, spans: Iterable[Span], key: str, x: int = 0) -> None:
        super().__init__(spans)
        self.key = key
        self.x = x


def row_lines(lines: Iterable[Line], key: str) -> list[Line]:
    """Returns these lines as one row."""
    return [RowLine(line, key) for line in lines]


def row_places(lines: Sequence[Line]) -> dict[str, tuple[int, int]]:
    """Returns (first line, number of lines) of each row by key, from the top."""
    found: dict[str, tuple[int, int]] = {}
    for at, line in enumerate(lines):
        if isinstance(line, RowLine):
            first, count = found.get(line.key, (at, 0))
            found[line.key] = first, count + 1
    return found


def move_cursor(
    lines: Sequence[Line], cursor: str | None, top: int, high: int, key: str
) -> tuple[str | None, int]:
    """Returns (row, first visible line) after a key. The row is None at the start of the page, where ops act
    on the page's own subject."""
    found = row_places(lines)
    keys = list(found)
    last = max(0, len(lines) - high)
    at = keys.index(cursor) if cursor in found else -1
    if key == "first":
        return None, 0
    if key == "last":
        return (keys[-1] if keys else None), last
    if key in ("page_up", "page_down"):
        top = max(0, min(last, top + (high - 1) * (1 if key == "page_down" else -1)))
        seen = [row for row in keys if top <= found[row][0] < top + high]
        return (None if top == 0 else seen[0] if seen else cursor), top
    by = 1 if key == "down" else -1
    if by < 0 and at <= 0:
        return None, max(0, top - 1)
    to = keys[at + by] if 0 <= at + by < len(keys) else None
    if to is None or not top - high < found[to][0] < top + high:
        return cursor, max(0, min(last, top + by))  # scrolls, so that text between two rows can be read
    first, count = found[to]
    if first - CONTEXT_LINES < top:
        top = first - CONTEXT_LINES
    elif first + count + CONTEXT_LINES > top + high:
        top = first + count + CONTEXT_LINES - high
    return to, max(0, min(last, top))
