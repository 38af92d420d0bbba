"""Locates an error in a spec file: its entry, its key, and its line, which the TOML parser doesn't record. Pure."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from agent.spec.alert_rules import excerpt
from discovery.errors import LocalError
from discovery.wording import with_advice


class InvalidKey(LocalError):
    """An error in the value of one key of a spec entry. The parser uses `key` to add the line number."""

    def __init__(self, text: str, key: str) -> None:
        super().__init__(text)
        self.key = key


@contextmanager
def checking(label: str, key: str) -> Iterator[None]:
    """Re-raises a ValueError or LocalError in the `with` block as InvalidKey. `label` names the entry: `check shop`."""
    try:
        yield
    except (ValueError, LocalError) as error:
        problem = with_advice(excerpt(str(error), 320), "correct it")
        raise InvalidKey(f"{label}: `{key}`: {problem}", key) from error


def with_line(message: str, text: str, table: str, number: int, key: str = "") -> str:
    """Prefixes an error about a spec entry with its line number. `key` defaults to the error's first word in backticks."""
    quoted = re.search(r"`(\w+)", message)
    if not key and quoted:
        key = quoted[1]
    return f"line {line_of(text, table, number, key)}: {message}"


def line_of(text: str, table: str, number: int, key: str = "") -> int:
    """Returns the line number of `key` in the `number`th entry of a table. Lines and entries count from 1.

    Falls back to the entry's heading if the key is absent, and to the start of the array for inline entries.
    """
    heading = re.compile(rf"\s*\[\[?\s*([\"']?){re.escape(table)}\1\s*\]", re.IGNORECASE)
    lines = text.split("\n")
    starts = [index for index, line in enumerate(lines) if heading.match(line)]
    if number > len(starts):
        return next((index for index, line in enumerate(lines, 1) if _assigns_key(line, table)), 1)
    start = starts[number - 1]
    for index in range(start + 1, len(lines)):
        if re.match(r"\s*\[\[", lines[index]):
            break
        opens_inner_table = lines[index].strip().lower().startswith(f"[{table}.{key}]")
        if key and (opens_inner_table or _assigns_key(lines[index], key)):
            return index + 1
    return start + 1


def _assigns_key(line: str, key: str) -> bool:
    return re.match(rf"\s*([\"']?){re.escape(key)}\1\s*[=.]", line, re.IGNORECASE) is not None
