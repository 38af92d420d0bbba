"""Makes text from hosts, peers and users safe to show, send and store. Pure.

A byte that is not UTF-8 is shown as an escape such as `\\xe9`. Decode a host's bytes where you read them, with
`decode(errors="backslashreplace")`, and pass names that Python has already decoded through `os_text`.
"""

import os
import re
import unicodedata

_UNSAFE_CATEGORIES = frozenset({"Cc", "Cf", "Co", "Cn", "Zl", "Zp"})
"""Control, format (such as bidirectional overrides), private and unassigned characters, and line separators."""
_SURROGATE = re.compile("[\ud800-\udfff]")
_QUOTED_BYTE = re.compile(r"\\udc([89a-f][0-9a-f])")


def clean(value: object, *, escape: bool = False) -> str:
    """Returns `value` as one line that can't move the cursor, change colours or reverse the text direction.

    Tabs and line breaks become spaces, and other unsafe characters are removed. Use `escape` where the reader has to
    see them, as in logs or rejected input: they are then written like `\\x1b`, and a tab as four spaces.
    """
    if value is None:
        return ""
    text = value if isinstance(value, str) else str(value)
    if text.isprintable():
        return text
    chars = []
    for char in os_text(text):
        if unicodedata.category(char) not in _UNSAFE_CATEGORIES:
            chars.append(char)
        elif escape:
            chars.append(_escape(char))
        elif char in "\t\n\r":
            chars.append(" ")
    return "".join(chars)


def _escape(char: str) -> str:
    if char == "\t":
        return "    "
    return f"\\x{ord(char):02x}" if char.isascii() else char.encode("ascii", "backslashreplace").decode()


def os_text(name: str | os.PathLike[str]) -> str:
    """Converts a file name, user name or argument to valid Unicode.

    Python represents a byte that is not UTF-8 as a lone surrogate, which msgspec and SQLite reject. Keep that form only
    to pass the name back to the operating system.
    """
    text = os.fspath(name)
    return text if text.isascii() else _SURROGATE.sub(_escape_surrogate, text)


def _escape_surrogate(match: re.Match[str]) -> str:
    return _QUOTED_BYTE.sub(r"\\x\1", f"\\u{ord(match[0]):04x}")


def error_text(error: object) -> str:
    """Like `os_text`, for an error whose message quotes a file name: `'caf\\udce9'` becomes `'caf\\xe9'`."""
    return _QUOTED_BYTE.sub(r"\\x\1", os_text(str(error)))
