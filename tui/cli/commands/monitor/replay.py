"""`qd replay FILE`: runs the reconciler over recorded events, in virtual time."""

import json
import sys
from pathlib import Path
from typing import IO

import click

from tui.cli.common import scoped
from tui.cli.help_layout import QdCommand
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope
lazy from agent.programs.reconciler.replay import BadLine, play, read


@click.command(cls=QdCommand)
@click.argument("file")
@click.option(
    "--admit",
    is_flag=True,
    help="Also simulate the agent's rate limits, and show which actions they delay.",
)
@scoped(reach=("home", "json"))
def replay(scope: Scope, file: str, admit: bool) -> None:
    """Replay the events that `qd agent --record` wrote to FILE. For developers.

    FILE: - reads standard input. Always prints JSON: one line per step with its actions, then the final state.

    \b
    Example:
      qd replay events.jsonl
    """
    try:
        if file == "-":
            recording = read(sys.stdin.buffer)
        else:
            with _open_recording(file) as lines:
                recording = read(lines)
    except BadLine as error:
        raise Fail(
            USAGE, f"{file}: {error}; correct that line, or record again with `qd agent --record`"
        ) from error
    for document in play(recording, admit=admit):
        sys.stdout.write(json.dumps(document, separators=(",", ":")) + "\n")


def _open_recording(file: str) -> IO[bytes]:
    try:
        return Path(file).open("rb")
    except OSError as error:
        raise Fail(
            USAGE, f"{file}: {error.strerror or error}; specify a file written by `qd agent --record`"
        ) from error
