"""Stores paths as valid Unicode, so that a file whose name is not UTF-8 can be found again. Pure."""

import re

_BYTE = re.compile("[\udc80-\udcff]")
_BYTE_BASE = 0xDC00
_STORED_BYTE = re.compile("///([89a-f][0-9a-f])")


def encode_path(path: str) -> str:
    """Encodes a path as valid Unicode. A non-UTF-8 byte is written like `///e9`, which no normalised path contains.

    The form `\\xe9` would be ambiguous, because the names of systemd units can contain it.
    """
    return path if path.isascii() else _BYTE.sub(lambda match: f"///{ord(match[0]) - _BYTE_BASE:02x}", path)


def decode_path(stored: str) -> str:
    return _STORED_BYTE.sub(lambda match: chr(_BYTE_BASE + int(match[1], 16)), stored)
