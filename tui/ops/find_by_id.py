"""Finds a job, an order or a spec by its full id, or by a prefix or suffix of the id. Pure."""

from collections.abc import Iterable

from discovery.errors import Refused
from discovery.wording import some_names


def ids_like(text: str, ids: Iterable[str]) -> list[str]:
    """Returns the id that equals `text`, or else all ids that have `text` as a prefix or suffix."""
    text = text.upper()
    ids = list(ids)
    if text in ids:
        return [text]
    return [each for each in ids if text and (each.startswith(text) or each.endswith(text))]


def find_id(text: str, ids: Iterable[str], noun: str, command: str) -> str:
    """Returns the only id that matches `text`. Raises Refused `unknown` or `ambiguous` otherwise.

    `noun` names the kind of object in the error, and `command` is the suggested command for listing the ids.
    """
    matches = ids_like(text, ids)
    if not matches:
        raise Refused("unknown", f"{text}: no such {noun}; `{command}` lists them")
    if len(matches) > 1:
        raise Refused("ambiguous", f"{text}: {some_names(matches)}; specify more characters of the id")
    return matches[0]
