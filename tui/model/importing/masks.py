"""Masks what seems to be a password, key or token in the URL or body of a monitor."""

from __future__ import annotations

import re

from tui.model.secrets import HIDDEN, RANDOM_CHARS, is_secret, remover

TEXT_MAX = 8192
"""Characters that are searched, which no valid URL or body exceeds. The rest of a text is cut off."""
_NAMED = re.compile(  # name=value, "name": "value", <name>value
    r"""(?<![\w-])([\w-]{1,64})(?=(?:\]|%5D|\\?["'])?\s{0,9}[=:>]=?\s{0,9}"""
    r"""(?:\\?"((?:[^"\\]|\\.)*)"|'([^']*)'|([^\s,&<{}"']+)))"""
)
_KEY_NAME = re.compile(r"(?i)(key|appid|session_?(id)?|jwt)$")
_WORD = re.compile(r"[\w-]{16,}", re.ASCII)
_TOKEN = re.compile(r"(?i)(?<=/api/push/)[\w-]+|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_remove_known_forms = remover(())


def masked_text(text: str) -> str:
    """Returns a text without values whose name or look is that of a secret."""
    text = text[:TEXT_MAX]
    spans = [found.span() for found in _TOKEN.finditer(text)]
    spans += [found.span() for found in _WORD.finditer(text) if _is_random(found[0])]
    for found in _NAMED.finditer(text):
        name, value = found[1], found[group := found.lastindex or 0]
        is_one = _KEY_NAME.search(name) or is_secret(name, value if value.isalnum() else "")
        if is_one and value not in ("", "true", "false", "null"):
            spans.append(found.span(group))
    parts, done = [], 0
    for start, end in sorted(spans):
        if start >= done:
            parts += [text[done:start], HIDDEN]
        done = max(done, end)
    return str(_remove_known_forms("".join(parts) + text[done:]))


def _is_random(word: str) -> bool:
    """Returns True for hex or base64, and False for words and numbers joined by dashes."""
    mixed = [part for part in re.split("[-_]", word) if part and not part.isalpha() and not part.isdigit()]
    return sum(map(len, mixed)) >= RANDOM_CHARS


def masked_url(url: str) -> str:
    """Returns a URL without its login, and without secrets in its path and query."""
    # A password may hold any character, but the `@` of http://host:80/@me begins no host.
    url = re.sub(r"^(\w+://)?(?:[^/?#]*|[^/?#:\[]*:(?!//|\d*[/?#]).*)@", rf"\1{HIDDEN}@", url[:TEXT_MAX])
    origin, rest = re.split(r"(?<![:/])(?=[/?#])|\Z", url, maxsplit=1)
    if origin.startswith("dns://"):
        return url
    return str(_remove_known_forms(origin + masked_text(rest)))
