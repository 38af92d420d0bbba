"""Reads the user's own commands from the console's config, and fills them with values of a row.

A program is a list of words and runs without a shell. Values come from other machines, so they are
restricted: none may start a word and act as an option, none goes into a script and runs as code, and inside a
longer word or behind ssh only characters without a meaning for shells are allowed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import PurePath
from typing import Any

from agent.views.registry import SECOND_NAMES
from discovery.errors import LocalError

FIELD = re.compile(r"\{([a-z_]+(?:\.[^{}\s]+)?)\}")
INTERPRETER = re.compile(r"(?:[a-z]*sh|fish|python[\d.]*|perl|ruby|node)")
"""Programs that run the word after `-c` or `-e` as code."""
CODE_OPTION = re.compile(r"-[A-Za-z]*[ce]")
SHELL_SAFE = re.compile(r"[A-Za-z0-9._:@/+%=,-]+")
"""Text without any meaning for a shell."""
KEYS = ("key", "title", "views", "program", "wait")
COMMANDS_MAX = 64
WORDS_MAX = 256


@dataclass(frozen=True)
class OwnCommand:
    """Holds one valid command."""

    key: str
    title: str
    views: frozenset[str]
    program: tuple[str, ...]
    wait: bool = True
    """True if the output stays on the terminal until Enter is pressed."""


Fields = Mapping[str, Iterable[str]]
"""Field names of a row, by view."""
KeyInUse = Callable[[str, frozenset[str]], str]
"""Returns the use that a key already has in these views; empty if it is free."""


def read_commands(entries: object, fields: Fields, taken: KeyInUse) -> tuple[list[OwnCommand], list[str]]:
    """Returns the commands of `[[command]]`, and an error line for each invalid entry: what, why, what to do."""
    if not isinstance(entries, list):
        return [], ["command: not a list of tables; use [[command]]"]
    found: list[OwnCommand] = []
    wrong: list[str] = []
    for at, entry in enumerate(entries[:COMMANDS_MAX], 1):
        try:
            made = _read(entry, fields)
            there = taken(made.key, made.views) or next(
                (c.title for c in found if c.key == made.key and c.views & made.views), ""
            )
            if there:
                raise LocalError(f"key {made.key!r} is bound to {there}; choose another key")
        except LocalError as error:
            name = entry.get("title") if isinstance(entry, dict) else None
            wrong.append(f"command {name if isinstance(name, str) and name else at}: {error}")
        else:
            found.append(made)
    if len(entries) > COMMANDS_MAX:
        wrong.append(f"command: {len(entries)} entries; only the first {COMMANDS_MAX} are used")
    return found, wrong


def _read(entry: object, fields: Fields) -> OwnCommand:
    if not isinstance(entry, dict):
        raise LocalError("not a table; put it under [[command]]")
    for key in entry:
        if key not in KEYS:
            near = get_close_matches(str(key), KEYS, 1)
            raise LocalError(
                f"unknown key {key!r}; "
                + (f"did you mean {near[0]}?" if near else f"valid keys: {', '.join(KEYS)}")
            )
    key, title = (_text(entry, name) for name in ("key", "title"))
    wait = entry.get("wait", True)
    if not isinstance(wait, bool):
        raise LocalError("wait: not a boolean; use true or false")
    views = [SECOND_NAMES.get(view, view) for view in _words(entry, "views", 'views = ["fleet"]')]
    for view in views:
        if view not in fields:
            near = get_close_matches(view, fields, 1)
            raise LocalError(
                f"unknown view {view!r}; "
                + (f"did you mean {near[0]}?" if near else f"valid views: {', '.join(fields)}")
            )
    program = _words(entry, "program", 'program = ["ping", "{host}"]; no shell is involved')
    _check_program(program)
    for view in views:
        known = set(fields[view])
        for name in (name for word in program for name in FIELD.findall(word)):
            if name not in known and not name.startswith("tag."):
                near = get_close_matches(name, known, 1)
                fix = f"did you mean {{{near[0]}}}?" if near else "the help of that view (?) lists them"
                raise LocalError(f"a row of {view} has no {{{name}}}; {fix}")
    return OwnCommand(key, title, frozenset(views), tuple(program), wait)


def _check_program(program: Sequence[str]) -> None:
    """Raises LocalError if a value from a row could decide what runs."""
    if FIELD.search(program[0]):
        raise LocalError("program: its first word can't be a field; use the name of a program")
    called = [PurePath(word).name for word in program]
    for at, word in enumerate(program[2:], 2):
        if (
            FIELD.search(word)
            and CODE_OPTION.fullmatch(program[at - 1])
            and any(map(INTERPRETER.fullmatch, called[: at - 1]))
        ):
            raise LocalError(
                "program: a field inside a script would be run as code; pass it as an argument: "
                '["sh", "-c", \'ping "$1"\', "sh", "{host}"]'
            )


def _text(entry: Mapping[str, Any], name: str) -> str:
    value = entry.get(name)
    if not isinstance(value, str) or not value.strip() or not value.isprintable():
        raise LocalError(f'{name}: missing or not a string; use {name} = "…"')
    return value


def _words(entry: Mapping[str, Any], name: str, example: str) -> list[str]:
    value = entry.get(name)
    if (
        not isinstance(value, list)
        or not 0 < len(value) <= WORDS_MAX
        or not all(isinstance(word, str) and "\0" not in word for word in value)
        or not value[0]
    ):
        raise LocalError(f"{name}: not a list of strings; use {example}")
    return value


def fill_program(program: Sequence[str], values: Mapping[str, str]) -> list[str]:
    """Returns the program's words with the row's values in place of the fields.

    Raises LocalError if a value is unknown, would act as an option, or could be interpreted by a shell behind
    ssh.
    """
    words = []
    remote = any(PurePath(word).name == "ssh" for word in program)
    for template in program:
        for name in FIELD.findall(template):
            if not (value := values.get(name)):
                raise LocalError(f"{{{name}}} of this row is not known")
            if (remote or template != f"{{{name}}}") and not SHELL_SAFE.fullmatch(value):
                who = "the remote shell would" if remote else "inside a longer argument, a shell could"
                raise LocalError(f"{{{name}}} of this row is {value!r}: {who} interpret it")
        word = FIELD.sub(lambda found: values[found[1]], template)
        if (first := FIELD.match(template)) and word.startswith("-"):
            raise LocalError(
                f"{{{first[1]}}} of this row is {values[first[1]]!r}: {program[0]} would treat it as an option"
            )
        words.append(word)
    return words
