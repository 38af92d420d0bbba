"""Reads custom commands from the console's config, and substitutes a row's values into them.

A command is an argv and runs without a shell. The values come from other machines, so they are restricted. A value must
not turn an argument into an option, and must not be part of a script. Within a longer argument, or in an ssh command,
it must not contain shell metacharacters.
"""

import logging
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import PurePath
from typing import Any

from agent.views.registry import VIEW_SYNONYMS
from discovery.errors import LocalError

logger = logging.getLogger(__name__)


FIELD = re.compile(r"\{([a-z_]+(?:\.[^{}\s]+)?)\}")
INTERPRETER = re.compile(r"(?:[a-z]*sh|fish|python[\d.]*|perl|ruby|node)")
"""Programs that run the word after `-c` or `-e` as code."""
CODE_OPTION = re.compile(r"-[A-Za-z]*[ce]")
SHELL_SAFE = re.compile(r"[A-Za-z0-9._:@/+%=,-]+")
"""Matches text without shell metacharacters."""
KEYS = ("key", "title", "views", "program", "wait")
COMMANDS_MAX = 64
LIST_ITEMS_MAX = 256


@dataclass(frozen=True)
class CustomCommand:
    """A validated `[[command]]` entry of the console's config."""

    key: str
    title: str
    views: frozenset[str]
    program: tuple[str, ...]
    wait: bool = True
    """True if the output stays on the terminal until Enter is pressed."""


type Fields = Mapping[str, Iterable[str]]
"""Field names of a row, by view."""
type KeyInUse = Callable[[str, frozenset[str]], str]
"""A function that returns the action to which a key is bound in the given views; empty if the key is free."""


def read_commands(
    entries: object, fields: Fields, key_in_use: KeyInUse
) -> tuple[list[CustomCommand], list[str]]:
    """Parses the `[[command]]` entries. Returns (valid commands, an error message for each invalid entry)."""
    if not isinstance(entries, list):
        return [], ["command: not a list of tables; use [[command]]"]
    commands: list[CustomCommand] = []
    errors: list[str] = []
    for number, entry in enumerate(entries[:COMMANDS_MAX], 1):
        try:
            command = _read_command(entry, fields)
            binding = key_in_use(command.key, command.views) or _conflicting_title(command, commands)
            if binding:
                raise LocalError(f"key {command.key!r} is bound to {binding}; choose another key")
        except LocalError as error:
            logger.debug("skipping custom command %s, which is invalid", number)
            name = entry.get("title") if isinstance(entry, dict) else None
            errors.append(f"command {name if isinstance(name, str) and name else number}: {error}")
        else:
            commands.append(command)
    if len(entries) > COMMANDS_MAX:
        errors.append(f"command: {len(entries)} entries; only the first {COMMANDS_MAX} are used")
    return commands, errors


def _conflicting_title(command: CustomCommand, others: Sequence[CustomCommand]) -> str:
    """Returns the title of another command that has the same shortcut key in the same view; empty if there is none."""
    for other in others:
        if other.key == command.key and other.views & command.views:
            return other.title
    return ""


def _read_command(entry: object, fields: Fields) -> CustomCommand:
    if not isinstance(entry, dict):
        raise LocalError("not a table; put it under [[command]]")
    for name in entry:
        _check_choice("key", name, KEYS)

    key = _required_string(entry, "key")
    title = _required_string(entry, "title")
    wait = entry.get("wait", True)
    if not isinstance(wait, bool):
        raise LocalError("wait: not a boolean; use true or false")
    views = [VIEW_SYNONYMS.get(view, view) for view in _required_strings(entry, "views", 'views = ["fleet"]')]
    for view in views:
        _check_choice("view", view, fields)

    program = _required_strings(entry, "program", 'program = ["ping", "{host}"]; no shell is involved')
    _check_program(program)
    for view in views:
        _check_fields(program, view, set(fields[view]))
    return CustomCommand(key, title, frozenset(views), tuple(program), wait)


def _check_choice(noun: str, value: object, choices: Collection[str]) -> None:
    """Raises LocalError with a suggestion if `value` isn't one of the choices."""
    if value not in choices:
        similar = get_close_matches(str(value), choices, 1)
        fix = f"did you mean {similar[0]}?" if similar else f"valid {noun}s: {', '.join(choices)}"
        raise LocalError(f"unknown {noun} {value!r}; {fix}")


def _check_fields(program: Sequence[str], view: str, field_names: Collection[str]) -> None:
    """Raises LocalError if the program uses a field that the rows of `view` lack."""
    for argument in program:
        for name in FIELD.findall(argument):
            if name not in field_names and not name.startswith("tag."):
                similar = get_close_matches(name, field_names, 1)
                fix = f"did you mean {{{similar[0]}}}?" if similar else "the help of that view (?) lists them"
                raise LocalError(f"a row of {view} has no {{{name}}}; {fix}")


def _check_program(program: Sequence[str]) -> None:
    """Raises LocalError if a placeholder such as `{host}` is in the program's name or in an inline script.

    The placeholder's value comes from another machine, and would be run as code.
    """
    if FIELD.search(program[0]):
        raise LocalError("program: its first word can't be a field; use the name of a program")
    base_names = [PurePath(argument).name for argument in program]
    for index, argument in enumerate(program[2:], 2):
        if (
            FIELD.search(argument)
            and CODE_OPTION.fullmatch(program[index - 1])
            and any(map(INTERPRETER.fullmatch, base_names[: index - 1]))
        ):
            raise LocalError(
                "program: a field inside a script would be run as code; pass it as an argument: "
                '["sh", "-c", \'ping "$1"\', "sh", "{host}"]'
            )


def _required_string(entry: Mapping[str, Any], name: str) -> str:
    value = entry.get(name)
    if not isinstance(value, str) or not value.strip() or not value.isprintable():
        raise LocalError(f'{name}: missing or not a string; use {name} = "…"')
    return value


def _required_strings(entry: Mapping[str, Any], name: str, example: str) -> list[str]:
    value = entry.get(name)
    if (
        not isinstance(value, list)
        or not 0 < len(value) <= LIST_ITEMS_MAX
        or not all(isinstance(word, str) and "\0" not in word for word in value)
        or not value[0]
    ):
        raise LocalError(f"{name}: not a list of strings; use {example}")
    return value


def fill_program(program: Sequence[str], values: Mapping[str, str]) -> list[str]:
    """Returns the argv with each field replaced by the row's value.

    Raises LocalError if a value is unknown, would act as an option, or could be interpreted by a shell.
    """
    argv = []
    uses_ssh = any(PurePath(argument).name == "ssh" for argument in program)
    for template in program:
        for name in FIELD.findall(template):
            value = values.get(name)
            if not value:
                raise LocalError(f"{{{name}}} of this row is not known")
            if (uses_ssh or template != f"{{{name}}}") and not SHELL_SAFE.fullmatch(value):
                risk = "the remote shell would" if uses_ssh else "inside a longer argument, a shell could"
                raise LocalError(f"{{{name}}} of this row is {value!r}: {risk} interpret it")
        argument = FIELD.sub(lambda field: values[field[1]], template)
        leading_field = FIELD.match(template)
        if leading_field and argument.startswith("-"):
            name = leading_field[1]
            raise LocalError(
                f"{{{name}}} of this row is {values[name]!r}: {program[0]} would treat it as an option"
            )
        argv.append(argument)
    return argv
