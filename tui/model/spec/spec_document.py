"""Changes single entries in the text of a spec, and leaves all other lines as they are. Pure.

tomlkit edits one section at a time. Given a whole file, it would regroup interleaved tables (`[[check]]`, `[[alert]]`,
`[[check]]`), and delete the comments above an entry together with the preceding entry.
"""

import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import tomlkit

from agent.text.textfiles import parse_toml
from tui.model.spec.check_entries import Value, key_lines

EMPTY_SPEC = "daemon = []  # the spec is empty; delete this line when you add an entry\n"
"""Agents refuse a spec without any table, because an empty file is usually an accident."""
_POSSIBLE_HEADER = re.compile(r"^[ \t]*\[", re.MULTILINE)


@dataclass
class _Section:
    """A TOML table header, such as `[[check]]`, and the keys below it. A file's first section has no header."""

    body: str
    trailer: str
    """The comments and blank lines before the next header."""
    table: str = ""
    starts_entry: bool = False
    """True for `[[check]]`, False for `[check.headers]`."""


class SpecDocument:
    """The text of a valid spec. An entry is addressed by its table and its index in that table."""

    def __init__(self, text: str) -> None:
        self._newline = "\r\n" if "\r\n" in text else "\n"
        text = text.replace("\r\n", "\n")
        if text and not text.endswith("\n"):
            text += "\n"
        self._sections = _split(text)

    def text(self) -> str:
        text = self._raw_text()
        if not parse_toml(text):
            text += EMPTY_SPEC
        return text.replace("\n", self._newline)

    def append(self, table: str, keys: Mapping[str, Value], comments: Iterable[str] = ()) -> None:
        """Adds an entry at the end of the file, or of the table's inline array."""
        root = self._sections[0]
        root.body = root.body.replace(EMPTY_SPEC, "")
        with _edit_section(root) as document:
            name = _spelling(table, document)
            if document.get(name):
                document[name].append(tomlkit.value(f"{{ {', '.join(key_lines(keys))} }}"))
                return
        _delete_key(root, table)  # TOML forbids `[[check]]` after `check = []`
        text = self._raw_text()
        header = f"[[{_spelling(table, (section.table for section in self._sections))}]]"
        lines = [*(f"# {comment}" for comment in comments), header, *key_lines(keys)]
        if text and not text.endswith("\n\n"):
            text += "\n"
        self._sections = _split(text + "\n".join(lines) + "\n")

    def remove(self, table: str, index: int) -> None:
        """Deletes an entry. The comments above and below stay, as they may describe other entries too."""
        sections = self._entry_sections(table, index)
        if not sections:
            with _edit_section(self._sections[0]) as document:
                del document[_spelling(table, document)][index]
            return
        for position in reversed(sections):
            removed = self._sections.pop(position)
            previous = self._sections[position - 1]
            is_last = position == len(self._sections) and not removed.trailer
            follows_blank_line = (previous.body + previous.trailer).endswith("\n\n")
            if follows_blank_line and (is_last or removed.trailer.startswith("\n")):
                previous.trailer = previous.trailer.removesuffix("\n")
            previous.trailer += removed.trailer

    def set_key(self, table: str, index: int, key: str, value: Value) -> None:
        with self._entry(table, index) as entry:
            entry[_spelling(key, entry)] = value

    def reset_key(self, table: str, index: int, key: str, default: Value) -> None:
        """Resets an entry's key by deleting it. A key with a comment is set to `default`, which keeps the comment."""
        with self._entry(table, index) as entry:
            name = _spelling(key, entry)
            if entry.item(name).trivia.comment:
                entry[name] = default
            else:
                del entry[name]

    def extend_list(self, table: str, index: int, key: str, values: Iterable[str]) -> None:
        with self._entry(table, index) as entry:
            name = _spelling(key, entry)
            if name in entry:
                entry[name].extend(values)
            else:
                entry[name] = list(values)

    @contextmanager
    def _entry(self, table: str, index: int) -> Iterator[Any]:
        sections = self._entry_sections(table, index)
        if sections:
            with _edit_section(self._sections[sections[0]]) as document:
                yield document[_spelling(table, document)][0]
        else:
            with _edit_section(self._sections[0]) as document:
                yield document[_spelling(table, document)][index]

    def _entry_sections(self, table: str, index: int) -> list[int]:
        """Returns the positions of an entry's section and its sub-tables; none if the table is an inline array."""
        entries: list[list[int]] = []
        for position, section in enumerate(self._sections):
            if section.table.lower() != table:
                continue
            if section.starts_entry:
                entries.append([])
            entries[-1].append(position)
        return entries[index] if entries else []

    def _raw_text(self) -> str:
        return "".join(section.body + section.trailer for section in self._sections)


@contextmanager
def _edit_section(section: _Section) -> Iterator[Any]:
    document = tomlkit.parse(section.body)
    yield document
    section.body = document.as_string()


def _delete_key(root: _Section, key: str) -> None:
    """Deletes a top-level key, if present, and keeps its comment."""
    with _edit_section(root) as document:
        name = _spelling(key, document)
        if name not in document:
            return
        comment = document[name].trivia.comment
        del document[name]
    if comment:
        root.body += f"{comment}\n"


def _spelling(key: str, written: Iterable[str]) -> str:
    """Returns `key` with the capitalisation that the file uses, because the spec parser ignores case."""
    return next((name for name in written if name.lower() == key), key)


def _try_parse(text: str) -> dict[str, Any] | None:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return None


def _split(text: str) -> list[_Section]:
    sections: list[_Section] = []
    start = 0
    for end in (*(match.start() for match in _POSSIBLE_HEADER.finditer(text)), len(text)):
        content = _try_parse(text[start:end])
        if content is None:
            continue  # the bracket is inside a multi-line string or array
        section = _split_trailer(text[start:end])
        if sections:
            [(section.table, value)] = content.items()
            section.starts_entry = isinstance(value, list)
        sections.append(section)
        start = end
    return sections


def _split_trailer(text: str) -> _Section:
    """Splits the text of a TOML section into its body, and the comments and blank lines that follow the body."""
    lines = [f"{line}\n" for line in text.split("\n")[:-1]]
    end = len(lines)
    while end and lines[end - 1].strip()[:1] in ("", "#"):
        end -= 1
    # The last lines of a multi-line string can look like comments.
    while _try_parse("".join(lines[:end])) is None:
        end += 1
    return _Section("".join(lines[:end]), "".join(lines[end:]))
