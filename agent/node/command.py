"""Command `qd-agent` (= `qd agent`): runs a node in the foreground, with its log on stderr.

This never imports the console, and nothing that loads slowly before the options are checked.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import sys
from typing import Any

import click

from agent.core.settings.config import Settings, load
from agent.core.settings.options import AGENT_OPTIONS, click_options
from agent.process import pid1
from agent.process.home import Home
from agent.process.home.host_home import LOST_KEYS, has_lost_keys
from agent.process.host_text import error_text
from agent.process.linux import require_linux
from discovery.errors import LocalError, QuarterdeckError

USAGE_ERROR = 2
FAILED = 1
DESCRIPTORS = 8192
LATE_LIBRARIES = ("zeroconf.asyncio", "dbus_fast.aio", "encodings.idna")
"""Libraries that most agents load after their start."""
HELP = """Run a node of a mesh in the foreground, with its log on stderr.

\b
Example:
  qd agent --mesh lab --kind gateway
"""
"""No docstring, because the archive of modules has none."""


@click.command("agent", help=HELP, context_settings={"help_option_names": ["-h", "--help"]})
@click_options(AGENT_OPTIONS)
@click.option(
    "--self-check",
    is_flag=True,
    hidden=True,
    help="Load everything that a start needs, print the build and exit.",
)
@click.pass_context
def agent(context: click.Context, /, self_check: bool, **flags: Any) -> None:
    home = None
    try:
        require_linux("agent")
        home = Home.open(flags.get("home"))
        if has_lost_keys(home):
            raise LocalError(f"{home.root}: {LOST_KEYS}")
        settings = load(flags, home.config)
        status = check_self(settings, home) if self_check else run(settings, home)
    except QuarterdeckError as why:
        click.echo(error_text(f"qd: {why}"), err=True)
        status = USAGE_ERROR
        if home is not None and not self_check:
            _undo_overdue(home)
    context.exit(status)


def _undo_overdue(home: Home) -> None:
    """Undoes unconfirmed changes after a start that failed. systemd repeats the start, so this comes at their deadline."""
    with contextlib.suppress(OSError):
        for folder in {change.parent for change in home.state.glob("*/*/unconfirmed/*")}:
            import asyncio

            from agent.exec.undo_command import undo_overdue

            asyncio.run(undo_overdue(folder))


def run(settings: Settings, home: Home) -> int:
    """Runs a node to its end; returns the exit status. Raises LocalError if the node can't start."""
    pid1.fork_init()
    # Nothing that the imports make is garbage.
    gc.disable()
    import asyncio

    from agent.process import build_id, heap

    heap.use_one_heap()
    build_id.running_build()
    from agent.node.node import Node

    gc.freeze()
    gc.enable()
    heap.put_bursts_on_heap()
    _raise_descriptor_limit()
    return asyncio.run(Node(settings, home).run())


def _raise_descriptor_limit() -> None:
    """Raises the limit of open files as far as allowed: a link takes one descriptor, and a daemon takes three."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(DESCRIPTORS, hard) if hard != resource.RLIM_INFINITY else DESCRIPTORS
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def check_self(settings: Settings, home: Home) -> int:
    """Checks that the code on disk starts with these settings: imports everything, and reads keys and state. Writes the
    archive of modules for that start."""
    from agent.mesh.admission.keyring import KeyFile
    from agent.node.node import Node
    from agent.process import build_id
    from agent.process.event_log import wall_ms

    KeyFile(home.mesh_key_file(settings.mesh), settings.mesh).read(wall_ms())
    Node(settings, home)
    write_code_archive()
    click.echo(build_id.fingerprint())
    return 0


def write_code_archive() -> None:
    """Writes the archive of modules ahead of a start. Else each agent that starts without one compiles it, and keeps
    5 MB more for life."""
    from agent.process import build_id

    build_id.running_build()
    importlib.import_module("agent.node.node")
    for library in LATE_LIBRARIES:  # an agent runs without them, too
        with contextlib.suppress(Exception):
            importlib.import_module(library)
    build_id.keep_code()


def main() -> None:
    """Runs the command as `qd-agent`."""
    try:
        sys.exit(agent.main(prog_name="qd-agent", standalone_mode=False) or 0)
    except click.ClickException as why:
        click.echo(error_text(f"qd: agent: {why.format_message()}; see `qd-agent --help`"), err=True)
        sys.exit(USAGE_ERROR)
    except (KeyboardInterrupt, click.Abort):
        sys.exit(130)
    except Exception as why:
        click.echo(f"qd: agent: {type(why).__name__}: {why}; this is a defect, please report it", err=True)
        sys.exit(FAILED)
