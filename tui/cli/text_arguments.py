"""Arguments that are not UTF-8. They may name files of this machine; all that goes to a node has to be text."""

from __future__ import annotations

import re
from collections.abc import Iterable

import click

from agent.process.host_text import host_text, is_text
from tui.exit_codes import USAGE, Fail

NOT_TEXT = "not UTF-8, and nodes accept only text"
_STAYS_HERE = re.compile(r"FILE|DIR|PATH|\.toml|OPTION")
"""Names by which the help shows a path on this machine, or an option of ssh."""


def require_text(words: Iterable[object], cure: str = "write it in UTF-8") -> None:
    """Fails at the first word that is not UTF-8."""
    for word in words:
        if isinstance(word, str) and not is_text(word):
            raise Fail(USAGE, f"{host_text(word)}: {NOT_TEXT}; {cure}")


def require_text_params(ctx: click.Context) -> None:
    """Fails if a value of a command is not UTF-8, unless it is a local path or goes to another program as it is."""
    for param in ctx.command.params:
        if param.type is not click.UNPROCESSED and not _STAYS_HERE.search(
            param.metavar or param.human_readable_name
        ):
            value = ctx.params.get(param.name or "")
            require_text(value if isinstance(value, list | tuple) else [value])
