"""`qd --plain`: a line-based console, for screen readers and dumb terminals.

Nothing moves or is overwritten, and nothing is printed unless the user asks.
"""

import asyncio
import contextlib
import logging
import os
import shlex
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, TextIO, cast

from discovery.error_log import log_error
from discovery.errors import QuarterdeckError
from discovery.wording import counted
from tui.cli.commands.monitor.show import show_view
from tui.cli.common import is_terminal, print_text
from tui.cli.program import COMMANDS, is_locator, load_command
from tui.exit_codes import OK, USAGE, error_line, status_of, text_of
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.lists.list_spec import AnyRow
lazy from agent.views.drawing.plain_text import describe_meshes, row_sentence, spoken_lines
lazy from agent.views.filters.locator import Locator
lazy from agent.views.registry import AnyView
lazy from agent.views.status.overview import without_lasting_notes
lazy from tui.cli.commands.interactive.first_start import first_start, meshes_to_join
lazy from tui.cli.commands.monitor.status import problem_sentence, read_status
lazy from tui.cli.program import main as qd
lazy from tui.cli.text_table import SPOKEN
lazy from tui.client.local.console_node import ConsoleNode, can_join, start_console_nodes, stop_console_nodes
lazy from tui.keys.known_hosts import KnownHosts

logger = logging.getLogger(__name__)

PROMPT = "qd> "
QUIT_COMMANDS = frozenset({"q", "quit", "exit", ":q"})
HELP_COMMANDS = frozenset({"?", "help"})
HELP_TEXT = """\
Type a view, with filters if you like: fleet state:dead, daemons, failures, events, alerts, audit, chains, meshes.
Or type a qd command: node NAME, alerts show ID, logs NODE/NAME, logs for all programs, search TEXT, drain NODE.
Press Enter alone for a summary. Type more for the rest of long output, help for this text, quit to leave."""
PAGE_ROWS = 30
"""Number of rows that are printed before the user has to type `more`."""
type Command = Callable[[list[str]], int]
"""Runs one command of `qd` and returns its exit status."""


def supports_full_screen() -> bool:
    """Returns True if stdin and stdout are a terminal that supports the full-screen console."""
    return (
        is_terminal(sys.stdin)
        and is_terminal(sys.stdout)
        and os.environ.get("TERM") not in (None, "", "dumb")
    )


def run_plain_console(scope: Scope, first_line: str) -> int:
    """Runs the plain console on this machine, with `first_line` as its first input.

    If there is no agent to connect to, starts console nodes for the duration of the session.
    """
    scope = replace(scope, via=scope.via or scope.options["attach"])
    # Each command parses its options again, so the environment makes them all use the same agent.
    for name in ("via", "mesh", "operator_key"):
        value = getattr(scope, name)
        if value is not None:
            os.environ[f"QD_{name.upper()}"] = str(value)
    if scope.home.root is not None:
        os.environ["QD_HOME"] = str(scope.home.root)
    if scope.via is not None or scope.home.running() or KnownHosts(scope.home).meshes():
        return run_prompt_loop(scope, first_line, qd)

    meshes = meshes_to_join(scope.home, scope.mesh)
    if not meshes:
        return first_start(scope.home, partial(run_plain_console, first_line=""))
    meshes = [mesh for mesh in meshes if can_join(scope.home, mesh)]
    if not meshes:
        return run_prompt_loop(scope, first_line, qd)
    logger.debug("no agent is running; starting console nodes in %s meshes", len(meshes))
    nodes = start_console_nodes(scope.home, meshes)
    try:
        asyncio.run(_wait_until_ready(nodes[0]))
        return run_prompt_loop(scope, first_line, qd)
    finally:
        asyncio.run(stop_console_nodes(nodes))


async def _wait_until_ready(node: ConsoleNode) -> None:
    async with await node.connect():
        pass


class SpokenOutput:
    """A wrapper of stdout that removes graphics, which a screen reader can't read aloud."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._partial_line = ""

    def write(self, text: str) -> int:
        *lines, self._partial_line = (self._partial_line + text).split("\n")
        self._stream.write("".join(f"{line}\n" for line in spoken_lines(lines)))
        return len(text)

    def flush(self) -> None:
        self._stream.write(self._partial_line)
        self._partial_line = ""
        self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class RowPager:
    """Formats each row of a table as a sentence for screen readers, and returns them one page at a time."""

    def __init__(self) -> None:
        self._rest: list[str] = []

    def begin(self, spec: AnyView, documents: list[AnyRow], locator: Locator, me: str) -> str:
        """Loads the rows of a view, and returns the first page. Events and logs start with the newest by default."""
        items = spec.select_rows(documents, locator)
        if spec.name in ("events", "logs") and not locator.sort:
            items.reverse()
        titles, rows = spec.row_texts(items, me=me, explained=True, wall_ms=time.time() * 1000)
        keys = {column.title or column.key.upper(): column.key for column in spec.columns}
        column_keys = [keys.get(title, "reason") for title in titles]
        self._rest = [row_sentence(column_keys, row) for row in rows]
        return self.more() if rows else "nothing to show"

    def more(self) -> str:
        """Returns the next page, followed by the number of remaining rows."""
        lines = self._rest[:PAGE_ROWS]
        self._rest = self._rest[PAGE_ROWS:]
        if self._rest:
            lines.append(f"{len(self._rest)} more; type more to hear them")
        return "\n".join(lines) or "no more output"


def run_prompt_loop(scope: Scope, first_line: str, command: Command) -> int:
    """Handles `first_line`, and then prompts for more lines until the user quits or the input ends.

    An empty `first_line` prints the summary of the fleet.
    """
    pager = RowPager()
    _handle_line(scope, first_line, command, pager)
    print_text(HELP_TEXT)
    while True:
        sys.stdout.write(PROMPT)
        sys.stdout.flush()
        try:
            line = sys.stdin.readline()
        except KeyboardInterrupt:
            print_text("")
            continue
        if not line:
            print_text("")
            return OK
        if line.strip() in QUIT_COMMANDS:
            return OK
        try:
            _handle_line(scope, line.strip(), command, pager)
        except KeyboardInterrupt:
            print_text("")


def _handle_line(scope: Scope, text: str, command: Command, pager: RowPager) -> None:
    """Runs one line of input. Prints any error as one line instead of raising it."""
    try:
        if text in HELP_COMMANDS:
            print_text(HELP_TEXT)
        elif text == "more":
            print_text(pager.more())
        elif not text:
            asyncio.run(_print_summary(scope))
        elif is_locator(text.split()[0]) and not _is_command_call(text.split()):
            asyncio.run(show_view(scope, text, pager.begin))
        else:
            _run_command(command, shlex.split(text))
    except (QuarterdeckError, ValueError) as error:
        status = status_of(error) if isinstance(error, QuarterdeckError) else USAGE
        print_notice(error_line(text_of(error), status, None))
    except Exception as error:
        log_error(logger, "command", error)
        print_notice(f"qd: unexpected {type(error).__name__}: {error}; this is a bug in Quarterdeck")


def _run_command(command: Command, argv: list[str]) -> None:
    """Runs a `qd` command with its output adapted for screen readers. Limits `logs` without options to one page."""
    if argv[0] == "logs" and not any(arg.startswith("-") for arg in argv):
        argv = [*argv, "--limit", str(PAGE_ROWS)]
    output = SpokenOutput(sys.stdout)
    token = SPOKEN.set(True)
    try:
        with contextlib.redirect_stdout(cast(TextIO, output)):
            command(argv)
    finally:
        SPOKEN.reset(token)
        output.flush()


def _is_command_call(argv: list[str]) -> bool:
    """Returns True if an input line should run a command, although its first word is also the name of a view.

    That is the case if the line has an option or a subcommand, or is `logs` without a filter.
    """
    name, *args = argv
    if name not in COMMANDS:
        return False
    if name == "logs" and not any(":" in arg for arg in args):
        return True
    if not args:
        return False
    is_subcommand = args[0] in getattr(load_command(name), "commands", ())
    return is_subcommand or any(arg.startswith("-") for arg in args)


async def _print_summary(scope: Scope) -> None:
    """Prints the node counts of each mesh, and then all problems, worst first."""
    status = await read_status(scope)
    problems = list(map(problem_sentence, without_lasting_notes(status.problems, status.fleet.rows.values())))
    firing = status.fleet.firing
    if firing:
        problems.insert(0, f"{counted(firing, 'alert')} firing; type alerts to see them")
    meshes = describe_meshes(row.fields for row in status.fleet.rows.values())
    print_text("\n".join([*meshes, *(problems or ["nothing is wrong"])]))
