"""Helpers for styled text. A line is a list of (text, colour role) spans, and the console's theme maps roles to colours."""

from collections.abc import Iterable, Iterator

from agent.text.safe_text import head, width

type Span = tuple[str, str]
"""(text, role). A role is a name in `tui.console.widgets.theme`: a state, `text`, `dim`, `accent`, `warn`, …"""
type Line = list[Span]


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
    """Returns the line truncated or padded to exactly `cells`."""
    used = 0
    result: Line = []
    for text, span_role in line:
        size = width(text)
        if used + size > cells:
            text = head(text, cells - used)
            size = width(text)
            if text:
                result.append((text, span_role))
            used += size
            break
        result.append((text, span_role))
        used += size
    if used < cells:
        result.append((" " * (cells - used), role))
    return result


def merge_spans(line: Iterable[Span]) -> Iterator[Span]:
    """Merges adjacent spans that have the same role. Unstyled whitespace is merged into the preceding span."""
    run_text = ""
    role = ""
    for text, next_role in line:
        if next_role == role or (next_role == "text" and text.isspace()):
            run_text += text
            role = role or next_role
        else:
            if run_text:
                yield run_text, role
            run_text = text
            role = next_role
    if run_text:
        yield run_text, role


def changed_part(old: Line, new: Line, cells: int) -> tuple[int, Line]:
    """Returns (x, spans): the part of the line `new` that differs from `old`, and the column at which to draw it.

    Redrawing only that part saves bandwidth on slow connections.
    """
    prefix = suffix = 0
    max_common = min(len(old), len(new))
    while prefix < max_common and old[prefix] == new[prefix]:
        prefix += 1
    x = line_width(new[:prefix])
    if x >= cells:
        return cells, []
    while suffix < max_common - prefix and old[-1 - suffix] == new[-1 - suffix]:
        suffix += 1
    part = new[prefix : len(new) - suffix]
    size = line_width(part)
    if size == line_width(old[prefix : len(old) - suffix]) and x + size <= cells:
        return x, part
    return x, fit(new[prefix:], cells - x)


def justify(left: Line, right: Line, cells: int, role: str = "text") -> Line:
    """Returns `left` and `right` at the two ends of a line. Without room for both, `right` is dropped."""
    space = cells - line_width(left) - line_width(right)
    if space < 1:
        return fit(left, cells, role)
    return [*left, (" " * space, role), *right]


def fit_pieces(pieces: Iterable[Line], cells: int, separator: Span) -> Line:
    """Returns as many whole pieces as fit into `cells`, in order. No piece is cut."""
    result: Line = []
    used = 0
    for piece in pieces:
        size = line_width(piece) + (width(separator[0]) if result else 0)
        if used + size > cells:
            continue
        if result:
            result.append(separator)
        result.extend(piece)
        used += size
    return result
