"""Formats the command lines of units, containers and cron jobs without the values of environment variables. Pure."""

import re
import shlex
from collections.abc import Iterable, Sequence

from agent.text import HIDDEN
from agent.text.masking import Masked, Source, mask

VALUE_MIN_CHARS = 8
"""A variable's value is recognised in a command only from this length, because shorter ones are ordinary words."""
_NAME = r"(?<![\w/?.-])(?:-e)?[A-Za-z_]\w*="
_WORD = r"""(?:"(?:\\.|[^"\\])*"?|'[^']*'?|\$\([^)]*\)?|`[^`]*`?|\\.|[^\s;])+"""
"""One word of a shell command, which ends at a space outside quotes and substitutions."""
_ASSIGNMENT = re.compile(rf"""(?=(["']){_NAME}){_WORD}|{_NAME}{_WORD}""", re.DOTALL)
_ASSIGNMENT_ARGUMENT = re.compile(r"(?:-e|--env=|--setenv=)?[A-Za-z_]\w*=")


def variable_names(environment: Iterable[str]) -> tuple[str, ...]:
    """Returns the names in a list of `NAME=VALUE`."""
    return tuple(dict.fromkeys(entry.partition("=")[0] for entry in environment))


def shell_text(command: str, environment: Iterable[str] = ()) -> Masked:
    """Returns a shell command with its secrets masked, and with the value of each `NAME=VALUE` hidden.

    If the command contains the value of a variable in `environment`, as after Compose's substitution, that value is
    replaced by `$NAME`. Paths are exempt, because `SHELL=/bin/bash` would garble `/usr/bin/bash`.
    """
    variables = [entry.partition("=") for entry in environment]
    for name, _, value in sorted(variables, key=lambda variable: -len(variable[2])):
        if len(value) >= VALUE_MIN_CHARS and not value.startswith("/"):
            command = command.replace(value, f"${name}")
    return mask(Source.COMMAND_LINE, _ASSIGNMENT.sub(_hide_value, command))


def argv_text(argv: Sequence[str], environment: Iterable[str] = ()) -> Masked:
    """Returns a list of arguments as a shell command, with its secrets masked as in `shell_text`."""
    words = []
    for argument in argv:
        assignment = _ASSIGNMENT_ARGUMENT.match(argument)
        if assignment:
            words.append(assignment[0] + HIDDEN)
        else:
            # Quoting comes last, because it would split a secret that contains a quote.
            word = shell_text(argument, environment)
            words.append(shlex.quote(word) if re.search(r"\s|^$", word) else word)
    return mask(Source.COMMAND_LINE, " ".join(words))


def _hide_value(assignment: re.Match[str]) -> str:
    name, _, _ = assignment[0].partition("=")
    closing_quote = assignment[1] or ""
    return f"{name}={HIDDEN}{closing_quote}"
