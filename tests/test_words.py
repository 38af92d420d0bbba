"""Checks the words of the manual, the help and the console. Code and pages for developers may use more terms, such as
incarnation and replica."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import click

from agent.core.settings.options import AGENT_OPTIONS, CLIENT_OPTIONS, SECTIONS
from agent.views.event_text import KIND_TEXTS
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

ROOT = Path(__file__).parents[1]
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
            for number, line in enumerate(page.read_text(encoding="utf-8").splitlines(), 1):
                yield f"{page.relative_to(ROOT)}:{number}", re.sub(r"`[^`]*`|\]\([^)]*\)", "", line)


def test_texts_use_words_that_readers_know() -> None:
    unclear = re.compile(rf"\b({'|'.join(INSTEAD)})\b", re.IGNORECASE)
    found = {where: match[0] for where, text in operator_texts() if (match := unclear.search(text))}
    assert found == {}, "INSTEAD has words to use"
