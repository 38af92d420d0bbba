"""Journal entries as `journalctl --output=export` prints them."""

from collections.abc import Mapping


def exported(fields: Mapping[str, bytes]) -> bytes:
    lines = []
    for name, value in fields.items():
        is_text = value.isascii() and value.decode().isprintable()
        separator = b"=" if is_text else b"\n" + len(value).to_bytes(8, "little")
        lines.append(name.encode() + separator + value + b"\n")
    return b"".join(lines) + b"\n"
