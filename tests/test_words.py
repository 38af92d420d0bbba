"""Checks the words of the manual, the help, the console and the messages. Code and pages for developers may use more
terms, such as incarnation and replica."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from agent.protocol.settings.options import AGENT_OPTIONS, CLIENT_OPTIONS, SECTIONS
from agent.views.events.event_text import KIND_TEXTS
from agent.views.registry import VIEWS
from tui.cli.program import program
from tui.console.keymap import ACTIONS

INSTEAD = {
    "vacant": "no node publishes it",
    "under-?held": "short of copies",
    "(?<!health )gate": "it waits",
    "wire( version)?": "protocol",
    "incarnation": "start",
    "epoch": "takeovers",
    "tombstone|evict(ed|ion)?": "removed from the list",
    "dispatch(ed|es)?": "started",
    "roster": "operators of the mesh",
    "replica": "copy",
    "fold(ed|s)?": "read",
    "anti-entropy": "compares",
    "blast radius": "what would happen",
    "speaks? for": "publishes",
    "nobody|somebody|everybody": "no node, the contact, all contacts",
    "he|him|his": "they, the user",
    "anew|begun|of late|goes on": "again, started, recently, continues",
    "(is|are) meant": "selected",
    "op": "command",
    "(was|were|is|are) told|tells": "reported, sent, shows",
    "(out of|in) sight": "unreachable, reachable",
    "(the|its) code on": "the installed version",
    "shared logs?": "chain",
    "(this|one|the) home": "configuration folder, this machine",
}
"""Words that readers don't know or have to read twice, each with a replacement."""

INSTEAD_IN_MESSAGES = {
    "is well": "is healthy",
    "are well": "are healthy",
    "in trouble": "has a problem",
    "of trouble": "of problems",
    "nobody would": "no contact would",
    "is in force": "is active, is firing",
    "spec in force": "active spec",
    "out of reach": "unreachable",
    "out of sight": "unreachable",
    "did not answer": "did not respond",
    "by hand": "manually",
    "went back": "rolled back",
    "own line": "uplink",
    "anew": "again",
}
"""Phrases that no string in the source may contain, each with a replacement."""

ROOT = Path(__file__).parents[1]
COMMAND_OUTPUT = re.compile(r"```console\n.*?```", re.DOTALL)
FOR_DEVELOPERS = {"architecture.md", "design.md", "node-loop.md", "wire.md"}


def operator_texts() -> Iterator[tuple[str, str]]:
    """Yields (place, text) for every text of the console, the help and the manual."""
    for action in ACTIONS:
        yield f"key {action.id}", f"{action.label} {action.about}"
    for view in VIEWS.values():
        yield f"view {view.name}", view.about
        for column in (*view.columns, *view.hidden):
            yield f"column {view.name}.{column.key}", column.about
    for option in (*AGENT_OPTIONS, *CLIENT_OPTIONS, *(o for options in SECTIONS.values() for o in options)):
        yield f"setting {option.name}", option.help
    for kind, words in KIND_TEXTS.items():
        yield f"event {kind}", words
    context = click.Context(program)
    for name in program.list_commands(context):
        command = program.get_command(context, name)
        assert command is not None
        yield f"qd {name}", command.help or ""
        for param in command.params:
            yield f"qd {name} {param.name}", getattr(param, "help", None) or ""
    for page in (ROOT / "README.md", ROOT / "CHANGELOG.md", *(ROOT / "docs").rglob("*.md")):
        if page.name not in FOR_DEVELOPERS:
            # Recorded output has released column names, such as OP. Blank lines keep the numbering.
            text = COMMAND_OUTPUT.sub(lambda block: "\n" * block[0].count("\n"), page.read_text("utf-8"))
            for number, line in enumerate(text.splitlines(), 1):
                yield f"{page.relative_to(ROOT)}:{number}", re.sub(r"`[^`]*`|\]\([^)]*\)", "", line)


def test_texts_use_words_that_readers_know() -> None:
    unclear = re.compile(rf"\b({'|'.join(INSTEAD)})\b", re.IGNORECASE)
    found = {where: match[0] for where, text in operator_texts() if (match := unclear.search(text))}
    assert found == {}, "INSTEAD has words to use"


def unclear_phrases(source: str) -> list[tuple[int, str]]:
    """Returns (line, phrase) for each unclear phrase in a module's string literals, except docstrings."""
    lowered = source.lower()
    suspects = [phrase for phrase in INSTEAD_IN_MESSAGES if phrase in lowered]
    if not suspects:  # parsing every module would take seconds
        return []
    unclear = re.compile(rf"\b({'|'.join(suspects)})\b")
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    found = []
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            found += [(node.lineno, phrase) for phrase in unclear.findall(node.value.lower())]
    return found


def test_phrases_are_found_in_messages_but_not_in_comments() -> None:
    source = '"""All is well."""\nsay(f"{name}: Out of reach")  # by hand\nsay("unknown line")\n'
    assert unclear_phrases(source) == [(2, "out of reach")]


@pytest.mark.slow
@pytest.mark.parametrize("package", ["agent", "discovery", "tui"])
def test_messages_use_standard_terms(package: str) -> None:
    found = [
        f"{path.relative_to(ROOT)}:{line}: replace {phrase!r} with {INSTEAD_IN_MESSAGES[phrase]!r}"
        for path in sorted((ROOT / package).rglob("*.py"))
        for line, phrase in unclear_phrases(path.read_text(encoding="utf-8"))
    ]
    assert not found, "\n".join(found)
