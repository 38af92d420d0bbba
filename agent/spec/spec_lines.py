"""Finds the line of a spec file in which an entry or one of its keys stands. The TOML parser keeps no lines. Pure."""

from __future__ import annotations

import re


def with_line(message: str, text: str, table: str, number: int, key: str = "") -> str:
    """Prefixes a message about an entry with its line. `key` defaults to the message's first word in backticks."""
    quoted = re.search(r"`(\w+)", message)
    if not key and quoted:
        key = quoted[1]
    return f"line {line_of(text, table, number, key)}: {message}"


def line_of(text: str, table: str, number: int, key: str = "") -> int:
    """Returns the line of a key in the entry of this number, or that of the entry if it has no such key. Both count from 1.
    For entries that are written inline it is the line at which their array begins."""
    heading = re.compile(rf"\s*\[\[?\s*([\"']?){re.escape(table)}\1\s*\]", re.IGNORECASE)
    lines = text.split("\n")
    starts = [at for at, line in enumerate(lines) if heading.match(line)]
    if number > len(starts):
        return next((at for at, line in enumerate(lines, 1) if _sets(line, table)), 1)
    start = starts[number - 1]
    for at in range(start + 1, len(lines)):
        if re.match(r"\s*\[\[", lines[at]):
            break
        opens_inner_table = lines[at].strip().lower().startswith(f"[{table}.{key}]")
        if key and (opens_inner_table or _sets(lines[at], key)):
            return at + 1
    return start + 1


def _sets(line: str, key: str) -> bool:
    return re.match(rf"\s*([\"']?){re.escape(key)}\1\s*[=.]", line, re.IGNORECASE) is not None
