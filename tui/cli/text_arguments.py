"""Rejects arguments that are not valid UTF-8, because nodes accept only text. Local file names are exempt."""

import re
from collections.abc import Iterable

import click

from discovery.text import os_text
from tui.exit_codes import USAGE, Fail

NOT_TEXT = "not UTF-8, and nodes accept only text"
_LOCAL_METAVAR = re.compile(r"FILE|DIR|PATH|\.toml|OPTION")
"""Matches the metavars of parameters that are used only locally: paths and ssh options."""


def is_text(name: str) -> bool:
    """Returns False if a file name or an argument has bytes that are not UTF-8."""
    return os_text(name) == name


def require_text(words: Iterable[object], advice: str = "write it in UTF-8") -> None:
    """Raises a usage error for the first string that is not valid UTF-8."""
    for word in words:
        if isinstance(word, str) and not is_text(word):
            raise Fail(USAGE, f"{os_text(word)}: {NOT_TEXT}; {advice}")


def require_text_params(ctx: click.Context) -> None:
    """Raises a usage error if a parameter is not valid UTF-8, except for local paths and pass-through arguments."""
    for param in ctx.command.params:
        is_local = _LOCAL_METAVAR.search(param.metavar or param.human_readable_name)
        if param.type is not click.UNPROCESSED and not is_local:
            value = ctx.params.get(param.name or "")
            require_text(value if isinstance(value, list | tuple) else [value])
