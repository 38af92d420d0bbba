"""Formats a problem of the fleet as a sentence, or as a few words."""

from __future__ import annotations

from agent.core import formatting
from agent.core.safe_text import elide, shorten_reason, width
from agent.views.overview import NAMES_MAX, ProblemLine, name_list
from agent.views.spans import Line, line_width

REASON_CELLS_MIN = 8
"""Width below which no reason is shown."""


def trouble_sentence(trouble: ProblemLine, cells: int, ellipsis: str = "…") -> Line:
    """Returns `web-3 dead 12s: process gone` or `3 nodes dead: web-3, db-1, +1 more`, in at most `cells`."""
    names, why = trouble.names, trouble.reason
    if not names:
        return [(shorten_reason(trouble.what, cells, ellipsis), trouble.role or "text")]
    known = [ms for ms in trouble.since_ms if ms is not None]
    age = f" {formatting.age(min(known))}" if known and len(names) == 1 else ""
    if len(names) == 1:
        name = elide(names[0], max(12, cells // 2), ellipsis)
        line: Line = [(name, "name"), (f" {trouble.what}".rstrip() + age, trouble.role or "text")]
    else:
        line = [(trouble_words(trouble), trouble.role or "text")]
        why = "; ".join(filter(None, (name_list(names, NAMES_MAX, cells - line_width(line) - 2), why)))
    room = cells - line_width(line) - 2
    full = "; ".join(filter(None, (why, trouble.wait)))
    why = full if width(full) <= room else why
    return (
        [*line, (f": {shorten_reason(why, room, ellipsis)}", "text")]
        if why and room >= REASON_CELLS_MIN
        else line
    )


def trouble_words(trouble: ProblemLine) -> str:
    """Returns a trouble in a few words, for the last line."""
    if not trouble.names:
        return trouble.brief or trouble.what
    if len(trouble.names) == 1:
        return f"{trouble.names[0]} {trouble.what}".rstrip()
    what = "have left" if trouble.what == "left" else trouble.what  # `5 nodes left` would say that 5 remain
    return f"{len(trouble.names)} {trouble.noun} {what}"
