"""`qd --plain`: the console as a conversation in lines of text, for screen readers and for terminals that can't draw.

Nothing moves or is overwritten, and nothing is printed unless the user asks.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import logging
import os
import shlex
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TextIO, cast

from discovery.error_log import log_error
from discovery.errors import QuarterdeckError
from discovery.wording import counted
from tui.cli.commands.monitor.show import show_view
from tui.cli.common import is_terminal, print_text
from tui.cli.program import COMMANDS, is_locator
from tui.exit_codes import OK, USAGE, error_line, status_of, text_of
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from agent.views.locator import Locator
    from agent.views.registry import AnyView
    from tui.client.console_node import ConsoleNode

logger = logging.getLogger(__name__)

PROMPT = "qd> "
LEAVE = frozenset({"q", "quit", "exit", ":q"})
HELP = frozenset({"?", "help"})
HELP_TEXT = """\
Type a view, with filters if you like: fleet state:dead, daemons, failures, events, alerts, audit, chains, meshes.
Or type a qd command: node NAME, alerts show ID, logs NODE/NAME, logs for all programs, search TEXT, drain NODE.
Press Enter alone for a summary. Type more for the rest of long output, help for this text, quit to leave."""
PAGE = 30
"""Rows that are said at once."""
Command = Callable[[list[str]], int]
"""Runs one command of `qd` and returns its exit status."""


def drawable() -> bool:
    """Returns True if the terminal can draw a screen."""
    return (
        is_terminal(sys.stdin)
        and is_terminal(sys.stdout)
        and os.environ.get("TERM") not in (None, "", "dumb")
    )


def run_here(scope: Scope, first: str) -> int:
    """Runs the conversation with an agent of this home or the one that was named. If none runs, starts a console node
    for this time. Every command asks the same agent."""
    from tui.cli.commands.interactive.first_start import first_start, meshes_to_join
    from tui.cli.program import main as qd
    from tui.client.console_node import start_console_nodes, stop_console_nodes
    from tui.keys.known_hosts import KnownHosts

    scope = replace(scope, via=scope.via or scope.options["attach"])
    for name in ("via", "mesh", "operator_key"):
        if (value := getattr(scope, name)) is not None:
            os.environ[f"QD_{name.upper()}"] = str(value)
    if scope.home.root is not None:
        os.environ["QD_HOME"] = str(scope.home.root)
    if scope.via is not None or scope.home.running() or KnownHosts(scope.home).meshes():
        return converse(scope, first, qd)
    if not (meshes := meshes_to_join(scope.home, scope.mesh)):
        return first_start(scope.home, partial(run_here, first=""))
    nodes = start_console_nodes(scope.home, meshes)
    try:
        asyncio.run(_answers(nodes[0]))
        return converse(scope, first, qd)
    finally:
        asyncio.run(stop_console_nodes(nodes))


async def _answers(node: ConsoleNode) -> None:
    async with await node.connect():
        pass


class SpokenOutput:
    """Standard output of a command, without what only eyes can read."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._begun = ""
        """The line that isn't complete yet."""

    def write(self, text: str) -> int:
        from agent.views.plain_text import spoken_lines

        *lines, self._begun = (self._begun + text).split("\n")
        self._stream.write("".join(f"{line}\n" for line in spoken_lines(lines)))
        return len(text)

    def flush(self) -> None:
        self._stream.write(self._begun)
        self._begun = ""
        self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class Rows:
    """Says a long view in parts."""

    def __init__(self) -> None:
        self._rest: list[str] = []

    def begin(self, spec: AnyView, found: list[dict[str, object]], locator: Locator, me: str) -> str:
        """Returns the first rows of a view as sentences; of events the newest."""
        from agent.views.plain_text import row_sentence

        items = spec.select_rows(found, locator)
        if spec.name in ("events", "logs") and not locator.sort:
            items.reverse()
        titles, rows = spec.row_texts(items, me=me, explained=True, wall_ms=time.time() * 1000)
        keys = {column.title or column.key.upper(): column.key for column in spec.columns}
        shown = [keys.get(title, "reason") for title in titles]
        self._rest = [row_sentence(shown, row) for row in rows]
        return self.more() if rows else "nothing to show"

    def more(self) -> str:
        """Returns the next rows."""
        page, self._rest = self._rest[:PAGE], self._rest[PAGE:]
        rest = [f"{len(self._rest)} more; type more to hear them"] if self._rest else []
        return "\n".join([*page, *rest]) or "no more output"


def converse(scope: Scope, first: str, command: Command) -> int:
    """Describes the state of the fleet, then answers until the user leaves or the input ends."""
    rows = Rows()
    _answer(scope, first, command, rows)
    print_text(HELP_TEXT)
    while True:
        sys.stdout.write(PROMPT)
        sys.stdout.flush()
        try:
            line = sys.stdin.readline()
        except KeyboardInterrupt:
            print_text("")
            continue
        if not line or line.strip() in LEAVE:
            if not line:
                print_text("")
            return OK
        try:
            _answer(scope, line.strip(), command, rows)
        except KeyboardInterrupt:
            print_text("")


def _answer(scope: Scope, text: str, command: Command, rows: Rows) -> None:
    """Answers one line of input. An error is answered with a line, too."""
    try:
        if text in HELP:
            print_text(HELP_TEXT)
        elif text == "more":
            print_text(rows.more())
        elif not text:
            asyncio.run(_print_state(scope))
        elif is_locator(text.split()[0]) and not _has_arguments(text.split()):
            asyncio.run(show_view(scope, text, rows.begin))
        else:
            words = shlex.split(text)
            if words[0] == "logs" and not any(word.startswith("-") for word in words):
                words += ["--limit", str(PAGE)]
            from tui.cli.text_table import SPOKEN

            spoken, token = SpokenOutput(sys.stdout), SPOKEN.set(True)
            try:
                with contextlib.redirect_stdout(cast(TextIO, spoken)):
                    command(words)
            finally:
                SPOKEN.reset(token)
                spoken.flush()
    except (QuarterdeckError, ValueError) as error:
        print_notice(
            error_line(
                text_of(error), status_of(error) if isinstance(error, QuarterdeckError) else USAGE, None
            )
        )
    except Exception as error:
        log_error(logger, "command", error)
        print_notice(f"qd: unexpected {type(error).__name__}: {error}; this is a bug in Quarterdeck")


def _has_arguments(words: list[str]) -> bool:
    """Returns True if a word that names both a view and a command is followed by something that only the command
    takes."""
    first, *rest = words
    named = first == "logs" and not any(":" in word for word in rest)
    if first in COMMANDS and rest:
        module, _, name = COMMANDS[first][0].partition(":")
        named = named or rest[0] in getattr(getattr(importlib.import_module(module), name), "commands", ())
    return first in COMMANDS and (named or any(word.startswith("-") for word in rest))


async def _print_state(scope: Scope) -> None:
    """Prints how many nodes there are and everything that is wrong, worst first."""
    from agent.views.overview import without_lasting_notes
    from agent.views.plain_text import describe_meshes
    from tui.cli.commands.monitor.status import read_status, sentence

    status = await read_status(scope)
    wrong = list(map(sentence, without_lasting_notes(status.troubles)))
    if firing := status.fleet.firing:
        wrong.insert(0, f"{counted(firing, 'alert')} firing; type alerts to see them")
    meshes = describe_meshes(row.fields for row in status.fleet.rows.values())
    print_text("\n".join([*meshes, *(wrong or ["nothing is wrong"])]))
