"""`qd incident`: writes what happened in the fleet to one file, and shows such a file in the console."""

import sys
import time
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import click

from discovery.errors import LocalError
from discovery.time_units import DAY_MS, HOUR_MS
from tui.cli.common import is_terminal, needs_confirmation, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdGroup
from tui.cli.time_options import time_option
from tui.exit_codes import FAILED, USAGE, Fail
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes
lazy from agent.protocol.settings.config import read_section
lazy from agent.system.files.small_files import write_file
lazy from agent.text.quantities import size_text
lazy from tui.cli.commands.monitor.collect_incident import IncidentCollector
lazy from tui.client.incidents.incident_file import is_known_operator_key, pack, read
lazy from tui.client.incidents.recorded_agent import READ_ONLY, connect
lazy from tui.console.app import QuarterdeckApp
lazy from tui.console.options import ConsoleOptions
lazy from tui.model.fleet.incident import Incident, records, summary

SPAN_MAX_MS = DAY_MS
DEFAULT_SPAN_MS = HOUR_MS


@click.group(cls=QdGroup, invoke_without_command=True)
@time_option("since", "Only entries since this time, at most one day ago", "1h")
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="The file to write. Default: a name with a timestamp.",
)
@scoped("yes")
@click.pass_context
def incident(ctx: click.Context, scope: Scope, since: int | None, output: Path | None) -> None:
    """Save what happened in the fleet to a file: events, changes, commands, logs and loads of all nodes.

    `qd incident open FILE` shows the file in the console, on any machine. You see a summary of the contents before
    the file is written. Your operator key signs the file.

    \b
    Example:
      qd incident --since 40m -o friday.incident
    """
    if ctx.invoked_subcommand is None:
        now_ms = round(time.time() * 1000)
        from_ms = now_ms - DEFAULT_SPAN_MS if since is None else since
        if not 0 < now_ms - from_ms <= SPAN_MAX_MS:
            raise Fail(USAGE, "incident: --since: expected a time in the last 24 hours, such as 40m")
        run_async(_write(scope, from_ms, output))


async def _write(scope: Scope, from_ms: int, output: Path | None) -> None:
    path = output or Path(time.strftime("%Y-%m-%d-%H%M.incident"))
    signer = await scope.signer()
    async with await scope.attach_across() as client:
        recording = await IncidentCollector(client, scope.mesh, from_ms).collect()
    for line in summary(recording):
        print_notice(line)
    if needs_confirmation(scope) and not ask_yes(f"write {path}?"):
        raise Fail(FAILED, "incident: not confirmed; nothing was written")
    data = await pack(recording, signer)
    try:
        if path.exists() and not path.is_file():  # a pipe or device
            path.write_bytes(data)
        else:
            write_file(path.resolve(), data, durable=True)
    except OSError as error:
        raise Fail(FAILED, f"{path}: {error.strerror or error}; specify another file with -o") from error
    if scope.json:
        print_json(
            {"file": str(path), "bytes": len(data), "from_ms": recording.from_ms, "to_ms": recording.to_ms}
        )
    else:
        print_text(f"{path}: {size_text(len(data))}; `qd incident open {path}` shows it")


@incident.command("open")
@click.argument("file", type=click.Path(path_type=Path), metavar="FILE")
@scoped(reach=("home", "json"))
def open_(scope: Scope, file: Path) -> int:
    """Show an incident file in the console. In Events, the keys [ and ] go back and forward in time.

    With --json it prints the whole timeline, oldest first.

    \b
    Example:
      qd incident open friday.incident
    """
    signed = read(file)
    recording = signed.incident
    key = signed.signer.fingerprint if signed.signer else None
    verified = key is not None and is_known_operator_key(scope.home, key)
    for line in recording.missing:
        print_notice(line)
    if scope.json:
        names = sorted({row.name for row in recording.nodes})
        print_json(
            {
                "from_ms": recording.from_ms,
                "to_ms": recording.to_ms,
                "nodes": names,
                "records": records(recording),
                "verified": verified,
            }
        )
        return 0
    if key is None:
        print_notice(f"{file}: not verified: it was changed after it was signed")
    elif verified:
        print_notice(f"{file}: signed by {key}")
    else:
        print_notice(f"{file}: not verified: signed by {key}, which this machine doesn't know")
    if not (is_terminal(sys.stdin) and is_terminal(sys.stdout)):
        raise Fail(USAGE, "incident open: needs a terminal; without one use --json")
    return run_async(_show_in_console(scope, recording, file.name))


async def _show_in_console(scope: Scope, recording: Incident, name: str) -> int:
    """Runs a read-only console on the recorded incident until the user quits."""
    settings = read_section("console", scope.home.config)
    options = ConsoleOptions(
        locator="events",
        read_only=True,
        recorded=name,
        unlocked_by=READ_ONLY,
        theme=settings["theme"],
        glyphs=settings["glyphs"],
        keys=settings["keys"],
    )
    status = await QuarterdeckApp(partial(connect, recording, name), _refuse_op, options).run_async()
    return status if isinstance(status, int) else 0


async def _refuse_op(*_: Any) -> NoReturn:
    raise LocalError("this is a file")
