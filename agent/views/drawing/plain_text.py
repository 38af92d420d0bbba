"""Converts table rows to sentences, for screen readers and terminals without graphics.

A screen reader reads cells without their headings, so each sentence starts with the row's name and labels every
value.
"""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from agent.text.formatting import UNKNOWN
from agent.views.drawing.glyphs import STATES, UNICODE, UNSEEN
from discovery.wording import counted
lazy from agent.protocol.lists.nodes import ListedNode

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
"""Columns that come first in a sentence, because they state the problem and its reason."""
UNNAMED_COLUMNS = frozenset({*FIRST_COLUMNS, "to", "kind", "notes"}) - {"held"}
"""Columns whose values are clear without a label."""
_STATE_OF = {UNICODE.state(state): state for state in STATES}
_STATE_COUNT = re.compile(rf"([{''.join(_STATE_OF)}])(\d+)")
_GRAPH = re.compile("[\u2800-\u28ff]|^ *[0-9%]* *│|[┬┴┼]")


def row_sentence(keys: Sequence[str], cells: Sequence[str]) -> str:
    """Formats a row as a sentence: the first cell, the state and reason, and then the other values with labels."""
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
    """Formats a row of a printed table as a sentence. The first cell is labelled too if it is a number."""
    keys = [title.lower() for title in titles]
    sentence = row_sentence(keys, cells)
    starts_with_number = sentence[:1].isdigit() and keys[0] not in ("at", "when", "time")
    return f"{keys[0]} {sentence}" if starts_with_number else sentence


def without_signs(text: str) -> str:
    """Removes icons, bars and sparklines from `text`. A count such as `●3` becomes `3 alive`."""
    text = text.replace("•••", "***")  # otherwise a masked password would appear empty
    text = _STATE_COUNT.sub(lambda match: f"{match[2]} {_STATE_OF[match[1]]}", text)
    words = []
    for word in text.replace("→", "to").split():
        if word == UNKNOWN:
            words.append(word)
        elif any(map(_is_speakable, word)):
            words.append("".join(char for char in word if char.isascii() or _is_speakable(char)))
    return " ".join(words)


def spoken_lines(lines: Iterable[str]) -> Iterator[str]:
    """Filters a command's output for a screen reader, removing graphs, rules, icons and blank lines."""
    follows_axis = False
    for line in lines:
        is_tick_labels = follows_axis and not any(map(str.isalpha, line))
        follows_axis = "┬" in line
        if not line.strip() or _GRAPH.search(line) or is_tick_labels:
            continue
        if not all(char.isascii() or _is_speakable(char) or char == UNKNOWN for char in line):
            line = without_signs(line)
        if line:
            yield line


def _is_speakable(char: str) -> bool:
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
