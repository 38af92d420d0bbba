"""Finds a job, an order or a spec by its id, or by the beginning or end of it. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from discovery.errors import Refused
from discovery.wording import some_names


def ids_like(text: str, ids: Iterable[str]) -> list[str]:
    """Returns the id that equals the text, or else those that begin or end with it."""
    text, ids = text.upper(), list(ids)
    if text in ids:
        return [text]
    return [each for each in ids if text and (each.startswith(text) or each.endswith(text))]


def find_id(text: str, ids: Iterable[str], noun: str, command: str) -> str:
    """Returns the one id that `text` means. Refused `unknown`, or `ambiguous`. `command` lists the ids."""
    found = ids_like(text, ids)
    if not found:
        raise Refused("unknown", f"{text}: no such {noun}; `{command}` lists them")
    if len(found) > 1:
        raise Refused("ambiguous", f"{text}: {some_names(found)}; specify more characters of the id")
    return found[0]
