"""Formats the troubles of a fleet as a few lines, each with the key of its view. Those that began since the user last
looked are marked as new."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from agent.core import formatting
from agent.core.safe_text import elide, shorten, shorten_reason, width
from agent.views.glyphs import RANK, UNICODE, Glyphs
from agent.views.overview import NAMES_MAX, TroubleLine, name_list
from agent.views.spans import Line, fit, line_text, line_width

LINES_MAX = 5
REASON_CELLS_MIN = 8
"""Width below which no reason is shown."""
INDENT = "   "


def trouble_sentence(trouble: TroubleLine, cells: int, ellipsis: str = "…") -> Line:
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


def trouble_words(trouble: TroubleLine) -> str:
    """Returns a trouble in a few words, for the last line."""
    if not trouble.names:
        return trouble.brief or trouble.what
    if len(trouble.names) == 1:
        return f"{trouble.names[0]} {trouble.what}".rstrip()
    what = "have left" if trouble.what == "left" else trouble.what  # `5 nodes left` would say that 5 remain
    return f"{len(trouble.names)} {trouble.noun} {what}"


def trouble_lines(
    troubles: Sequence[TroubleLine],
    cells: int,
    most: int = LINES_MAX,
    *,
    looked_ms: float | None = None,
    key_of: Callable[[str], str] = str,
    glyphs: Glyphs = UNICODE,
) -> list[tuple[Line, TroubleLine]]:
    """Returns at most `most` lines, each with its trouble; further troubles are named in the last one. While lines are
    left over, a reason that doesn't fit gets a line of its own.

    `looked_ms`: time since the user last looked. `key_of`: returns the key of a view.
    """
    shown = list(troubles if len(troubles) <= most else troubles[: most - 1])
    spare = most - len(troubles)
    out = []
    for trouble in shown:
        sign: Line = [
            (f" {glyphs.state(trouble.role) if trouble.role in RANK else '!'} ", trouble.role or "hot")
        ]
        fresh = trouble.count_new(looked_ms)
        new = "" if not fresh else "new" if fresh == len(trouble.since_ms) else f"{fresh} new"
        key = key_of(trouble.view) if trouble.view else ""
        tail: Line = [(f"  {new}", "accent")] if new else []
        tail += [("  ", "text"), (key or " ", "key"), (" ", "text")]
        room = cells - line_width(sign) - line_width(tail)
        sentence = trouble_sentence(trouble, room, glyphs.ellipsis)
        below: list[Line] = []
        if spare > 0 and trouble.reason not in line_text(sentence):
            spare -= 1
            sentence = trouble_sentence(replace(trouble, reason=""), room, glyphs.ellipsis)
            reason = shorten_reason(trouble.reason, cells - len(INDENT) - 1, glyphs.ellipsis)
            below = [[(INDENT + reason, "text")]]
        out += [(line, trouble) for line in ([*sign, *fit(sentence, room), *tail], *below)]
    if rest := troubles[len(shown) :]:
        names = shorten(f"and {', '.join(map(trouble_words, rest))}", cells - 4, glyphs.ellipsis)
        out.append(([(INDENT + names, "text")], rest[0]))
    return out
