"""Decodes and parses the text files that users edit."""

import re
import tomllib
from pathlib import Path
from typing import Any, Literal

from discovery.errors import LocalError
from discovery.text import clean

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
    """Decodes a UTF-8 file, removes its byte order mark, and converts line endings to `\\n`.

    Raises ValueError for another encoding. With `errors`, as in `bytes.decode`, single invalid bytes are accepted, so
    that a comment can't disable a list of keys or URLs.
    """
    advice = "save the file as UTF-8, or convert it with `iconv -f ENCODING -t UTF-8`"
    if b"\0" in data:
        raise ValueError(f"not UTF-8 text (it has zero bytes, as UTF-16 does); {advice}")
    try:
        text = data.decode("utf-8-sig", errors)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        byte = error.object[error.start]
        raise ValueError(f"line {line}: a byte that is not UTF-8 ({byte:#04x}); {advice}") from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_editable_file(path: Path) -> str:
    """Reads a file that will be written back with `surrogateescape`. Raises LocalError if it isn't UTF-8 text."""
    try:
        return decode_text(path.read_bytes(), "surrogateescape")
    except ValueError as error:
        raise LocalError(f"{path}: {error}") from error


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
        raise LocalError(f"line {number}: {clean(hint, escape=True)[:200]}") from error
    except (ValueError, RecursionError) as error:
        raise LocalError(f"not TOML: {clean(error, escape=True)[:200]}; correct it") from error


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
