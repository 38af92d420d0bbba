"""Reads and trims programs and shared libraries in the 64-bit ELF format. Pure."""

import re
import struct

MAGIC = b"\x7fELF"
MACHINES = {62: "x86_64", 183: "aarch64"}
"""Architecture names by the `e_machine` number in an ELF header."""
_LIBRARY_NAME = re.compile(rb"lib[\w.+-]*\.so[\w.]*(?=\0)")
_SEGMENT_TABLE = struct.Struct("<32xQ14xHH")
"""`e_phoff`, `e_phentsize` and `e_phnum` of the file's header."""
_SEGMENT_PLACE = struct.Struct("<8xQ16xQ")
"""`p_offset` and `p_filesz` of a segment's header."""
_SECTION_TABLE_FIELDS = (slice(40, 48), slice(60, 64))
"""`e_shoff`, and `e_shnum` with `e_shstrndx`."""


def architecture(content: bytes) -> str | None:
    """Returns the architecture of a binary; None if that is unsupported, or the file is no binary."""
    return MACHINES.get(int.from_bytes(content[18:20], "little")) if content.startswith(MAGIC) else None


def library_names(content: bytes) -> set[str]:
    """Returns the file names of the shared libraries that a binary mentions."""
    return {name.decode() for name in _LIBRARY_NAME.findall(content)} if content.startswith(MAGIC) else set()


def without_debug_symbols(content: bytes) -> bytes:
    """Cuts off the part of a binary that is never loaded, if it has debug symbols. Returns other files unchanged.

    The symbols can be five times as large as the code, and the operator's machine may have no `strip` for the host.
    """
    if architecture(content) is None or b"\0.debug_info\0" not in content:
        return content
    table, entry_bytes, count = _SEGMENT_TABLE.unpack_from(content)
    table_end = table + count * entry_bytes
    places = (_SEGMENT_PLACE.unpack_from(content, entry) for entry in range(table, table_end, entry_bytes))
    trimmed = bytearray(content[: max(table_end, *(start + size for start, size in places))])
    for field in _SECTION_TABLE_FIELDS:
        trimmed[field] = bytes(field.stop - field.start)
    return bytes(trimmed)
