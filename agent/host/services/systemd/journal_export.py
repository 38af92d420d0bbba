"""Parses `journalctl --output=export`, which journalctl prints twice as fast as JSON. Pure.

See https://systemd.io/JOURNAL_EXPORT_FORMATS/. A field is a line `NAME=text`. If its value has a line break or isn't
printable, it is the line `NAME`, the length in 8 bytes, the value and a line break. An empty line ends an entry.
"""

import re

type Fields = dict[str, str]
"""A journal entry: the value of each field by its name."""

ENTRY_MAX_BYTES = 1 << 20
_TEXT_FIELDS = re.compile(rb"(?:[^=\n]*=.*\n)*")
_BINARY_HEAD = re.compile(rb"(.+)\n((?s:.){8})")


class ExportParser:
    """Splits a byte stream into journal entries. An entry over ENTRY_MAX_BYTES is never held, and becomes None."""

    def __init__(self) -> None:
        self._unparsed = b""
        self._bytes_to_skip = 0
        self._fields: Fields = {}
        self._size = 0

    def feed(self, data: bytes) -> list[Fields | None]:
        """Returns the entries that `data` completes."""
        buffer = self._unparsed + data[self._bytes_to_skip :]
        self._bytes_to_skip = max(0, self._bytes_to_skip - len(data))
        entries: list[Fields | None] = []
        position = 0
        while True:
            if not self._size:
                position = _read_text_entries(buffer, position, entries)
            position = self._read_text_fields(buffer, position)
            if buffer.startswith(b"\n", position):
                entries.append(self._fields if self._size <= ENTRY_MAX_BYTES else None)
                self._fields = {}
                self._size = 0
                position += 1
            elif end := self._read_binary_field(buffer, position):
                position = end
            else:
                break
        self._unparsed = buffer[position:]
        if len(self._unparsed) > ENTRY_MAX_BYTES and b"\n" not in self._unparsed:
            self._size += len(self._unparsed)
            self._unparsed = b"TOO_LONG="  # The rest of the line still has to be read as a text field.
        return entries

    def _read_text_fields(self, buffer: bytes, start: int) -> int:
        """Reads the complete text fields at `start`, and returns the position after them."""
        match = _TEXT_FIELDS.match(buffer, start)
        assert match is not None
        self._size += len(match[0])
        if self._size <= ENTRY_MAX_BYTES:
            for line in match[0].decode(errors="backslashreplace").split("\n")[:-1]:
                name, _, value = line.partition("=")
                self._fields[name] = value
        return match.end()

    def _read_binary_field(self, buffer: bytes, start: int) -> int | None:
        """Reads or skips the binary field at `start`. Returns the position after it, or None if more data is needed."""
        head = _BINARY_HEAD.match(buffer, start)
        if head is None:
            return None
        end = head.end() + int.from_bytes(head[2], "little") + 1
        if self._size + end - start > ENTRY_MAX_BYTES:
            self._bytes_to_skip = max(0, end - len(buffer))
        elif end <= len(buffer):
            name = head[1].decode(errors="backslashreplace")
            self._fields[name] = buffer[head.end() : end - 1].decode(errors="backslashreplace")
        else:
            return None
        self._size += end - start
        return min(end, len(buffer))


def _read_text_entries(buffer: bytes, start: int, entries: list[Fields | None]) -> int:
    """Appends the complete entries at `start` that have only text fields, and returns the position after them.

    Nearly all entries are like this, and reading them whole takes half the time.
    """
    while start < (end := buffer.find(b"\n\n", start)) < start + ENTRY_MAX_BYTES:
        fields = {}
        for line in buffer[start:end].decode(errors="backslashreplace").split("\n"):
            name, equals, value = line.partition("=")
            if not equals:
                return start
            fields[name] = value
        entries.append(fields)
        start = end + 2
    return start
