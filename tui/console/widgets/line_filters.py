"""The line filter of ASCII mode. It covers everything on screen, including Textual's borders and stock widgets."""

import unicodedata
from functools import lru_cache

from rich.segment import Segment
from textual.color import Color
from textual.filter import LineFilter

from agent.text.safe_text import char_width
from agent.views.drawing.glyphs import ASCII_REPLACEMENTS

_SYMBOLS = {
    "-": "─┄┈╌╴╶—−▔",
    "=": "━═╸╺",
    "|": "│┃║┆┊╎╵╷▮▪",
    "#": "┏┓┗┛■█",
    ".": "·▯░",
    ">": "›»▶▸►❯↳≥",
    "<": "‹«◀◂◄≤",
    "^": "▲▴↑",
    "v": "▼▾↓",
    "*": "•◆★◉",
    "+": "✓✔",
    "x": "✗✘",
    "!": "⚠",
    "~": "≈",
    "'": "‘’",
    '"': "“”",
    " ": "°",
}
_REPLACEMENTS = {chr(symbol): chr(plain) for symbol, plain in ASCII_REPLACEMENTS.items()}
_REPLACEMENTS |= {symbol: plain for plain, symbols in _SYMBOLS.items() for symbol in symbols}
_BOX_DRAWING = range(0x2500, 0x2580)
_BLOCKS = range(0x2580, 0x25A0)


@lru_cache(1024)
def _replace(character: str) -> str:
    if character in _REPLACEMENTS:
        return _REPLACEMENTS[character]
    if ord(character) in _BOX_DRAWING:
        return "+"
    if ord(character) in _BLOCKS:
        return " "  # the partial cells at the ends of scrollbars and buttons
    if not character.isascii() and unicodedata.category(character).startswith("S"):
        return "?" * char_width(character)
    return character


def to_ascii(text: str) -> str:
    """Replaces each symbol by ASCII of the same width. Letters are kept, so that names and logs stay readable."""
    if text.isascii():
        return text
    return "".join(map(_replace, text))


class AsciiFilter(LineFilter):
    """Applies `to_ascii` to every line that Textual draws."""

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:
        return [Segment(to_ascii(text), style, control) for text, style, control in segments]
