"""Turns rows into sentences, for screen readers and terminals that can't draw. Pure.

A table read aloud is figures without titles. So each line starts with the row's name and says what each
figure is.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from agent.core.formatting import UNKNOWN
from agent.views.glyphs import STATES, UNICODE, UNSEEN
from discovery.wording import counted

if TYPE_CHECKING:
    from agent.core.lists.nodes import ListedNode

COLUMN_WORDS = {
    "mem": "memory",
    "rtt": "round trip",
    "addr": "address",
    "saturation": "full",
    "next": "again",
    "since": "for",
    "status": "says",
}
"""Spoken names of columns whose key isn't clear."""
FIRST_COLUMNS = ("state", "result", "held", "story", "text", "line", "reason")
"""Columns that are said first: what is wrong, and why."""
UNNAMED_COLUMNS = frozenset({*FIRST_COLUMNS, "to", "kind", "notes"}) - {"held"}
"""Columns whose content needs no name."""
_STATE_OF = {UNICODE.state(state): state for state in STATES}
_STATE_COUNT = re.compile(rf"([{''.join(_STATE_OF)}])(\d+)")
_GRAPH = re.compile("[\u2800-\u28ff]|^ *[0-9%]* *│|[┬┴┼]")


def row_sentence(keys: Sequence[str], cells: Sequence[str]) -> str:
    """Returns a row as a sentence: the first cell, then its state and the reason, then every known other one with its
    name."""
    first, *rest = (without_signs(cell) for cell in cells)
    phrases = []
    labelled = sorted(
        zip(keys[1:], rest, strict=True),
        key=lambda cell: FIRST_COLUMNS.index(cell[0]) if cell[0] in FIRST_COLUMNS else len(FIRST_COLUMNS),
    )
    for key, cell in labelled:
        if cell and cell != UNKNOWN:
            word = "" if key in UNNAMED_COLUMNS else COLUMN_WORDS.get(key, key)
            phrases.append(f"{word} {cell}" if word else cell)
    return f"{first}: {', '.join(phrases)}" if phrases else first


def table_sentence(titles: Sequence[str], cells: Sequence[str]) -> str:
    """Returns a row of a printed table as a sentence. A figure in front is named, too."""
    keys = [title.lower() for title in titles]
    sentence = row_sentence(keys, cells)
    return (
        f"{keys[0]} {sentence}"
        if sentence[:1].isdigit() and keys[0] not in ("at", "when", "time")
        else sentence
    )


def without_signs(text: str) -> str:
    """Returns `text` without the signs of states, bars and trends. `●3` becomes `3 alive`. A masked password
    gets asterisks, so that it doesn't look empty."""
    text = text.replace("•••", "***")
    text = _STATE_COUNT.sub(lambda found: f"{found[2]} {_STATE_OF[found[1]]}", text)
    words = (word for word in text.replace("→", "to").split() if any(map(_spoken, word)) or word == UNKNOWN)
    return " ".join("".join(c for c in word if c.isascii() or _spoken(c)) or word for word in words)


def spoken_lines(lines: Iterable[str]) -> Iterator[str]:
    """Yields the lines that a command prints, without graphs, rules, signs and blank lines."""
    axis = False
    for line in lines:
        was_axis, axis = axis, "┬" in line
        if not line.strip() or _GRAPH.search(line) or (was_axis and not any(map(str.isalpha, line))):
            continue
        if all(char.isascii() or _spoken(char) or char == UNKNOWN for char in line):
            yield line
        elif spoken_line := without_signs(line):
            yield spoken_line


def _spoken(char: str) -> bool:
    return unicodedata.category(char)[0] in "LN" or (char.isascii() and char.isprintable())


def describe_meshes(rows: Iterable[ListedNode]) -> list[str]:
    """Returns a line for each mesh: its number of nodes, and their states."""
    meshes: dict[str, list[str]] = {}
    for row in rows:
        meshes.setdefault(row.mesh, []).append(row.state or UNSEEN)
    lines = []
    for mesh, states in sorted(meshes.items()):
        counts = Counter(states)
        summary = ", ".join(f"{counts[state]} {state}" for state in reversed(STATES) if counts[state])
        lines.append(f"mesh {mesh}: {counted(len(states), 'node')}, {summary}")
    return lines or ["no nodes"]
