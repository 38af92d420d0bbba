"""Decodes hand-edited text files, which may have a byte-order mark, UTF-16 from Windows, or any line ending.

Read all such files through this module, so that none is rejected because of characters that editors don't show.
"""

from __future__ import annotations

import codecs
import re
import tomllib
from typing import Any, Literal

from discovery.errors import LocalError

_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # starts with the mark of UTF-16, so it must come first
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_POSITION = re.compile(r" \(at (?:line (\d+), column \d+|end of document)\)")
_QUOTES = re.compile("[“”„‟«»‘’‚]")
_INVISIBLE = re.compile(r"[^\S \t\n]|[\u200b-\u200f\u2060\ufeff]")
_BOOLEAN = re.compile(r"[=,\[]\s*(True|TRUE|False|FALSE|Yes|yes|No|no|on|off)\b")
_UNQUOTED_VALUE = re.compile(r"=\s*[A-Za-z_/~][^\"'\[{]*$")
_COLOURS = re.compile(
    r"(?:\x1b|\\x1b)"
    r"(?:\[[0-?]*[ -/]*[@-~]|\][^\x07]{0,500}?(?:\x07|\\x07|(?:\x1b|\\x1b)\\)|[()][0-9A-Za-z]|[=>78c])"
)


def decode_text(data: bytes, errors: Literal["strict", "replace", "surrogateescape"] = "strict") -> str:
    """Decodes a text file, removes its byte-order mark, and converts line endings to `\\n`.

    `errors` is as in `bytes.decode`; use `surrogateescape` for a file that will be written back. Raises ValueError with
    the line number for a legacy code page, which can't be identified from the bytes.
    """
    mark, encoding = next(
        ((mark, name) for mark, name in _BYTE_ORDER_MARKS if data.startswith(mark)), (b"", "utf-8")
    )
    # In UTF-16 without a mark, an ASCII first character has a zero byte.
    if not mark and len(data) > 1 and 0 in data[:2]:
        encoding = "utf-16-le" if data[0] else "utf-16-be"
    if encoding != "utf-8" and errors == "surrogateescape":
        errors = "replace"  # the other encodings don't support surrogateescape
    data = data[len(mark) :]
    try:
        text = data.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        problem = f"a byte that is not {encoding.upper()} ({data[error.start]:#04x})"
        raise ValueError(f"line {line}: {problem}; save the file as UTF-8") from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def strip_colours(text: str) -> str:
    """Removes terminal escape sequences such as colours, links and titles.

    Also recognises the literal text `\\x1b`, which nodes write in place of the Esc character.
    """
    return _COLOURS.sub("", text) if "\x1b" in text or "\\x1b" in text else text


def parse_toml(text: str) -> dict[str, Any]:
    """Parses TOML. Raises LocalError with the line number, and with a hint for common mistakes."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        position = _POSITION.search(str(error))
        lines = text.split("\n")
        last_line_number = len(text.splitlines()) or 1
        number = int(position[1]) if position and position[1] else last_line_number
        reason = str(error)[: position.start()] if position else str(error)
        line = lines[number - 1] if number <= len(lines) else ""
        hint = _syntax_hint(line) or f"{reason}; correct that line"
        raise LocalError(f"line {number}: {_printable(hint)}") from error
    except (ValueError, RecursionError) as error:
        raise LocalError(f"not TOML: {_printable(str(error))}; correct it") from error


def _syntax_hint(line: str) -> str | None:
    """Explains a common TOML mistake in the line, such as a typographic quote. Returns None if none is recognised."""
    if line.startswith("```"):
        return "formatting copied from a web page; delete that line"
    if match := _QUOTES.search(line):
        return f'a typographic quote ({match[0]}); write " in its place'
    if match := _INVISIBLE.search(line):
        return f"an invisible character or an unusual space (U+{ord(match[0]):04X}); type that part again"
    if match := _BOOLEAN.search(line):
        boolean = "true" if match[1].lower() in ("true", "yes", "on") else "false"
        return f"{match[1]} is not a value; write {boolean}"
    if _UNQUOTED_VALUE.search(line):
        return 'text without quotes; write it as "…"'
    return None


def _printable(text: str) -> str:
    return "".join(c if c.isprintable() else "?" for c in text)[:200]
