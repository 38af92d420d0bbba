"""Finds what looks like a password, in specs and in any text, and removes it from what is passed on. Pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import pairwise
from typing import Any
from urllib.parse import unquote

from agent.core.formatting import mappings
from agent.process.masking import SECRET_MIN_CHARS
from agent.process.passwords import FORMS, WORDS, hide
from agent.process.passwords import HIDDEN as HIDDEN

RANDOM_CHARS = 12
"""Length from which a value with letters and digits counts as a secret, whatever its name."""
_SECRET_NAME = re.compile(rf"(?:{WORDS}|hook|(?<![a-z])(?:auth|key|dsn|pw))(?![a-z])", re.IGNORECASE)
_SWITCH = re.compile(r"true|false|none|null", re.IGNORECASE)


def secrets_of(spec: Mapping[str, Any]) -> set[str]:
    """Returns the values in a spec that are secrets: in variables, commands and URLs, and addresses of receivers."""
    found = set(_written_secrets(spec))
    for daemon in mappings(spec.get("daemon")):
        env = daemon.get("env")
        if isinstance(env, Mapping):
            found |= {str(value) for name, value in env.items() if is_secret(str(name), str(value))}
    for alert in mappings(spec.get("alert")):
        receivers = alert.get("to")
        found |= {str(to) for to in (receivers if isinstance(receivers, list) else ()) if "://" in str(to)}
    # A log has a key line by line, and the password of a URL as the program has decoded it.
    found |= {line for value in found for line in value.splitlines() if len(line) >= RANDOM_CHARS}
    return _long_enough({*found, *map(unquote, found)})


def _long_enough(values: Iterable[str]) -> set[str]:
    return {value for value in values if len(value) >= SECRET_MIN_CHARS and not _SWITCH.fullmatch(value)}


def _written_secrets(value: object) -> Iterator[str]:
    """Yields the secrets in all texts and commands of a document."""
    if isinstance(value, str):
        yield from (found[1].strip("\"'") for form in FORMS for found in form.finditer(value))
    elif isinstance(value, Mapping):
        for item in value.values():
            yield from _written_secrets(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _written_secrets(item)
        if all(isinstance(word, str) for word in value):
            yield from _written_secrets(shlex.join(value))
            for flag, word in pairwise(value):
                if re.fullmatch(r"-[\w-]+", flag) and is_secret(flag, "") and not word.startswith("-"):
                    yield word


def is_secret(name: str, value: str) -> bool:
    """Returns True if a variable holds a secret, by its name or by the look of its value."""
    if _SECRET_NAME.search(name) or any(form.search(value) for form in FORMS[:2]):
        return True
    words = re.split("[/?&]", value)[3:] if "://" in value else [value]
    return any(
        len(word) >= RANDOM_CHARS and re.fullmatch(r"(?=.*[A-Za-z])(?=.*\d)[\w+=.~-]+", word)
        for word in words
    )


def remover(secrets: Iterable[str]) -> Callable[[Any], Any]:
    """Returns a function that copies a document without these secrets, and without what looks like a password in its
    texts and commands."""
    known = sorted(secrets, key=len, reverse=True)
    forms = (re.compile(f"({'|'.join(map(re.escape, known))})"), *FORMS) if known else FORMS

    def remove(value: Any) -> Any:
        if isinstance(value, str) and len(value) >= SECRET_MIN_CHARS:
            for form in forms:
                value = form.sub(hide, value)
        elif isinstance(value, Mapping):
            return {key: remove(item) for key, item in value.items()}
        elif isinstance(value, list | tuple):
            if value and all(isinstance(word, str) for word in value):
                for secret in _long_enough(_written_secrets(value)):
                    value = [word.replace(secret, HIDDEN) for word in value]
            return [remove(item) for item in value]
        return value

    return remove
