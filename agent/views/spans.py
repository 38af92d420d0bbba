"""Builds lines of text pieces with a colour role each. Screens map roles to colours; text tables drop them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from agent.core.safe_text import head, width

Span = tuple[str, str]
"""(text, role). A role is a name in `tui.console.theme`: a state, `text`, `dim`, `accent`, `warn`, …"""
Line = list[Span]


def line_text(line: Iterable[Span]) -> str:
    """Returns the text of a line."""
    return "".join(text for text, _ in line)


def line_width(line: Iterable[Span]) -> int:
    """Returns the width of a line in cells."""
    cells = 0
    for text, _ in line:
        cells += width(text)
    return cells


def fit(line: Line, cells: int, role: str = "text") -> Line:
    """Returns `line`, cut or filled to exactly `cells`."""
    used = 0
    out: Line = []
    for text, span_role in line:
        size = width(text)
        if used + size > cells:
            text = head(text, cells - used)
            size = width(text)
            if text:
                out.append((text, span_role))
            used += size
            break
        out.append((text, span_role))
        used += size
    if used < cells:
        out.append((" " * (cells - used), role))
    return out


def merge_spans(line: Iterable[Span]) -> Iterator[Span]:
    """Yields the line in as few pieces as possible: neighbours of one role are joined, and blanks join the
    piece before them."""
    run_text, role = "", ""
    for text, next_role in line:
        if next_role == role or (next_role == "text" and text.isspace()):
            run_text += text
            role = role or next_role
        else:
            if run_text:
                yield run_text, role
            run_text, role = text, next_role
    if run_text:
        yield run_text, role


def changed_part(old: Line, new: Line, cells: int) -> tuple[int, Line]:
    """Returns (x, pieces) to draw to turn one line into another, so that a slow connection carries no more
    than that."""
    head = tail = 0
    most = min(len(old), len(new))
    while head < most and old[head] == new[head]:
        head += 1
    x = line_width(new[:head])
    if x >= cells:
        return cells, []
    while tail < most - head and old[-1 - tail] == new[-1 - tail]:
        tail += 1
    part = new[head : len(new) - tail]
    size = line_width(part)
    if size == line_width(old[head : len(old) - tail]) and x + size <= cells:
        return x, part
    return x, fit(new[head:], cells - x)


def justify(left: Line, right: Line, cells: int, role: str = "text") -> Line:
    """Returns `left` and `right` at the two ends of a line. Without room for both, `right` is dropped."""
    space = cells - line_width(left) - line_width(right)
    if space < 1:
        return fit(left, cells, role)
    return [*left, (" " * space, role), *right]


def fit_pieces(pieces: Iterable[Line], cells: int, separator: Span) -> Line:
    """Returns as many whole pieces as fit into `cells`, in order. No piece is cut."""
    out: Line = []
    used = 0
    for piece in pieces:
        size = line_width(piece) + (width(separator[0]) if out else 0)
        if used + size > cells:
            continue
        if out:
            out.append(separator)
        out.extend(piece)
        used += size
    return out
