"""Masks what seems to be a password, key or token in the URL or body of a monitor."""

from __future__ import annotations

import re

from tui.model.secrets import HIDDEN, RANDOM_CHARS, document_masker, is_secret

TEXT_MAX = 8192
"""Maximum length of a text to be masked. No valid URL or body is longer, so the excess is cut off."""
_NAMED = re.compile(  # name=value, "name": "value", <name>value
    r"""(?<![\w-])([\w-]{1,64})(?=(?:\]|%5D|\\?["'])?\s{0,9}[=:>]=?\s{0,9}"""
    r"""(?:\\?"((?:[^"\\]|\\.)*)"|'([^']*)'|([^\s,&<{}"']+)))"""
)
_KEY_NAME = re.compile(r"(?i)(key|appid|session_?(id)?|jwt)$")
_WORD = re.compile(r"[\w-]{16,}", re.ASCII)
_TOKEN = re.compile(r"(?i)(?<=/api/push/)[\w-]+|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_remove_known_forms = document_masker(())


def masked_text(text: str) -> str:
    """Masks the values in a text that have a name such as `password`, or that look like random tokens."""
    text = text[:TEXT_MAX]
    spans = [match.span() for match in _TOKEN.finditer(text)]
    spans += [match.span() for match in _WORD.finditer(text) if _is_random(match[0])]
    for match in _NAMED.finditer(text):
        name = match[1]
        group = match.lastindex or 0  # Each style of quoting captures the value in a different group.
        value = match[group]
        is_credential = _KEY_NAME.search(name) or is_secret(name, value if value.isalnum() else "")
        if is_credential and value not in ("", "true", "false", "null"):
            spans.append(match.span(group))

    parts = []
    position = 0
    for start, end in sorted(spans):
        if start >= position:
            parts += [text[position:start], HIDDEN]
        position = max(position, end)
    return str(_remove_known_forms("".join(parts) + text[position:]))


def _is_random(word: str) -> bool:
    """Returns True for hex or base64, and False for words and numbers joined by dashes."""
    mixed = [part for part in re.split("[-_]", word) if part and not part.isalpha() and not part.isdigit()]
    return sum(map(len, mixed)) >= RANDOM_CHARS


def masked_url(url: str) -> str:
    """Returns a URL without its login, and without secrets in its path and query."""
    # A password may hold any character, but the `@` of http://host:80/@me is part of the path.
    url = re.sub(r"^(\w+://)?(?:[^/?#]*|[^/?#:\[]*:(?!//|\d*[/?#]).*)@", rf"\1{HIDDEN}@", url[:TEXT_MAX])
    origin, rest = re.split(r"(?<![:/])(?=[/?#])|\Z", url, maxsplit=1)
    if origin.startswith("dns://"):
        return url
    return str(_remove_known_forms(origin + masked_text(rest)))
