"""Writes `[[check]]` entries as TOML that can be appended to a spec, for `qd import` and `qd suggest`. Pure."""

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from discovery.text import clean

type Value = str | int | bool | Sequence[Value] | Mapping[str, Value]

HEADER = """\
# Add these checks to your spec. Don't apply them alone: `qd apply` removes whatever its file lacks.
#   qd apply --show >fleet.toml
#   append this text to fleet.toml
#   qd apply fleet.toml
"""
NAME_MAX = 64
_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}


@dataclass(frozen=True)
class Entry:
    """One `[[check]]` entry to be written. Its strings are untrusted, and are escaped on output."""

    name: str
    """A valid and unique check name."""
    keys: Mapping[str, Value]
    """The other keys, in their order. Without any, only the comments are written."""
    notes: Sequence[str] = ()
    """Comments above the entry, one line each."""
    off: str = ""
    """The reason why the entry is commented out; empty if it is not."""


class UniqueNames:
    """Generates valid names that are unique among each other and among the names in `taken`."""

    def __init__(self, taken: Iterable[str] = ()) -> None:
        self._taken = set(taken)

    def new(self, title: str) -> str:
        """Returns `my-shop` for `My Shop`, and `my-shop-2` the next time."""
        letters = unicodedata.normalize("NFKD", title[: 4 * NAME_MAX].casefold())
        plain = "".join(char for char in letters if not unicodedata.combining(char))
        stem = "-".join(re.findall(r"[a-z0-9._]+", plain)).strip("._-") or "check"
        name = stem[:NAME_MAX]
        number = 1
        while name in self._taken:
            number += 1
            name = f"{stem[: NAME_MAX - len(str(number)) - 1]}-{number}"
        self._taken.add(name)
        return name


def spec_text(entries: Iterable[Entry]) -> str:
    """Returns the text of a spec file with a header comment and the `[[check]]` entries. It ends with a newline."""
    return "\n".join([HEADER, *map(entry_text, entries)])


def for_mesh(text: str, mesh: str | None) -> str:
    """Adds `--mesh` to the `qd apply` examples in the header comment of a generated spec, if `mesh` is given."""
    if mesh is None:
        return text
    return text.replace(HEADER, HEADER.replace("#   qd apply ", f"#   qd apply --mesh {mesh} "), 1)


def entry_text(entry: Entry) -> str:
    """Returns a `[[check]]` entry as TOML, with its notes as comments above it, and one line per key."""
    lines = [f"# {clean(note)}" for note in entry.notes]
    if entry.off:
        lines.append(f"# {'Commented out' if entry.keys else 'Left out'}: {clean(entry.off)}")
    if entry.keys:
        table = ["[[check]]", *key_lines({"name": entry.name, **entry.keys})]
        lines += [f"# {line}" for line in table] if entry.off else table
    return "".join(f"{line}\n" for line in lines)


def key_lines(table: Mapping[str, Value]) -> list[str]:
    """Returns a TOML line `key = value` for each item."""
    return [
        f"{key if re.fullmatch(r'[A-Za-z0-9_-]+', key) else _toml_value(key)} = {_toml_value(value)}"
        for key, value in table.items()
    ]


def _toml_value(value: Value) -> str:
    if isinstance(value, str):
        return f'"{"".join(map(_escape_char, value))}"'
    if isinstance(value, int):
        return str(value).lower()  # also true and false
    if isinstance(value, Mapping):
        return f"{{ {', '.join(key_lines(value))} }}"
    return f"[{', '.join(map(_toml_value, value))}]"


def _escape_char(char: str) -> str:
    """Escapes a character if TOML forbids it in a string, or if it isn't printable."""
    if char in _ESCAPES or char.isprintable():
        return _ESCAPES.get(char, char)
    code = 0xFFFD if unicodedata.category(char) == "Cs" else ord(char)  # TOML can't hold a lone surrogate
    return f"\\u{code:04X}" if code <= 0xFFFF else f"\\U{code:08X}"
