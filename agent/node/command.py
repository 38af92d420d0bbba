"""The command `qd-agent` (also `qd agent`), which runs a node in the foreground and logs to stderr.

This module never imports the console, and delays slow imports until the options have been validated.
"""

import faulthandler
import gc
import logging
import sys
from collections.abc import Callable, Container, Mapping
from typing import Any
lazy import asyncio
lazy import pkgutil
lazy import resource

import click
from click.core import ParameterSource

from agent.protocol.settings.config import Settings, load
from agent.protocol.settings.options import AGENT_OPTIONS, click_options
from agent.system.files.folder_owner import AGENT_USER, agent_owner_of
from agent.system.home import Home
from agent.system.home.host_home import LOST_KEYS, has_lost_keys
from agent.system.linux import require_linux
from agent.system.runtime import pid1
from agent.system.runtime.startup_interrupt import GC_THRESHOLDS
from agent.text.masking import mask_message
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError
from discovery.text import error_text
lazy from agent.alerts.route.receivers import FOLDER as CONTACTS
lazy from agent.exec.undo_command import undo_overdue
lazy from agent.mesh.admission.keyring import KeyFile
lazy from agent.node.node import Node
lazy from agent.system.install import build_id
lazy from agent.system.runtime import heap
lazy from agent.system.runtime.event_log import EventLog, LineWriter, wall_ms
lazy from agent.text.stack_trace import stack_trace
lazy from agent.text.textfiles import read_editable_file

logger = logging.getLogger(__name__)

USAGE_ERROR = 2
FAILED = 1
INTERRUPTED = 130
OPEN_FILES_LIMIT = 8192
STDERR_FD = 2
HELP = """Run a node of a mesh in the foreground, with its log on stderr.

\b
Example:
  qd agent --mesh lab --kind gateway
"""
"""The command's help text. It can't be a docstring, because deployed hosts run code with the docstrings stripped."""


@click.command("agent", help=HELP, context_settings={"help_option_names": ["-h", "--help"]})
@click_options(AGENT_OPTIONS)
@click.option(
    "--self-check",
    is_flag=True,
    hidden=True,
    help="Load everything needed to start, print the build and exit.",
)
@click.pass_context
def agent(context: click.Context, /, self_check: bool, **flags: Any) -> None:
    on_command_line = {
        name for name in flags if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }
    context.exit(start(flags, self_check=self_check, on_command_line=on_command_line))


def start(flags: Mapping[str, Any], *, self_check: bool = False, on_command_line: Container[str] = ()) -> int:
    """Runs a node with these options, or only checks that it would start. Returns the exit status."""
    home = None
    try:
        require_linux("agent")
        home = _open_home(flags.get("home"))
        if has_lost_keys(home):
            raise LocalError(f"{home.root}: {LOST_KEYS}")
        settings = load(flags, home.config, on_command_line=on_command_line)
        status = check_self(settings, home) if self_check else run(settings, home)
    except QuarterdeckError as error:
        print(f"qd: {error_text(error)}", file=sys.stderr)
        status = USAGE_ERROR
        may_change_host = not self_check and not flags.get("read_only")
        if home is not None and may_change_host:
            _undo_overdue(home)
    return status


def _open_home(path: str | None) -> Home:
    """Returns the agent's folders. Raises LocalError if root would run with the files of a read-only agent."""
    home = Home.open(path)
    if agent_owner_of(home.config) is not None:
        raise LocalError(
            f"{home.config}: was writable for the user {AGENT_USER}, so an agent that runs as root can't trust it; "
            "run `qd deploy` for this host, with --read-only or --no-read-only"
        )
    return home


def _undo_overdue(home: Home) -> None:
    """Rolls back the changes to this host that weren't confirmed by their deadline.

    Called when the agent has failed to start, and so can't roll them back as usual. systemd keeps restarting the agent,
    so this function also runs soon after each later deadline.
    """
    with log_and_ignore(logger, "rolling back overdue changes", OSError):
        for folder in {change.parent for change in home.state.glob("*/*/unconfirmed/*")}:
            asyncio.run(undo_overdue(folder))


def run(settings: Settings, home: Home) -> int:
    """Runs a node until it stops, and returns the exit status. Raises LocalError if the node can't start."""
    pid1.fork_init()
    # systemd's watchdog ends a hung agent with SIGABRT. The stack trace shows where the agent hung.
    faulthandler.enable(STDERR_FD)
    # The imports make little garbage, so collecting during them only slows the start.
    gc.disable()
    heap.use_one_heap()
    build_id.running_build()
    node_class = Node  # loads the agent's modules
    if settings.machine is not None:
        settings = _replace_machine(settings.machine, settings, home)
    gc.freeze()  # without a collection, which would take a tenth of the start and free a few hundred objects
    gc.set_threshold(*GC_THRESHOLDS)  # `qd agent` starts with the higher threshold of a short command
    gc.enable()
    heap.avoid_huge_pages()
    _raise_descriptor_limit()
    try:
        return asyncio.run(node_class(settings, home).run())
    except QuarterdeckError:
        raise
    except Exception as error:
        _log_crash(settings, error)
        raise


def _replace_machine(function: str, settings: Settings, home: Home) -> Settings:
    """Calls `function` ("module:name") to install the simulated `Machine` of `qd demo`, and returns adjusted settings."""
    try:
        install: Callable[[Settings, Home], Settings] = pkgutil.resolve_name(function)
    except (ImportError, AttributeError, ValueError) as error:
        raise LocalError(
            f"machine {function}: {error}; unset QD_MACHINE, which is only for `qd demo`"
        ) from error
    return install(settings, home)


def _log_crash(settings: Settings, error: Exception) -> None:
    """Writes the stack trace of a bug that ends the agent. The node's own log is closed by then, or was never opened."""
    writer = LineWriter()
    log = EventLog(settings.name or "", 0, settings.mesh, form=settings.log, writer=writer)
    log.log("log.error", id=None, logger=__name__, reason="the agent crashed", stack=stack_trace(error))
    writer.close()


def _raise_descriptor_limit() -> None:
    """Raises the limit of open files as far as allowed: a link takes one descriptor, and a daemon takes three."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(OPEN_FILES_LIMIT, hard) if hard != resource.RLIM_INFINITY else OPEN_FILES_LIMIT
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def check_self(settings: Settings, home: Home) -> int:
    """Verifies that the installed code can start with these settings, prints its build id, and returns 0.

    Imports the modules that a start needs, and reads the mesh keys. An update also must not cost the host its operators or
    contacts, so their files have to be UTF-8.
    """
    for path in (home.operators_file, *(home.config / CONTACTS).glob("[!.]*")):
        with log_and_ignore(logger, "checking a file's encoding", OSError):
            if path.is_file():
                read_editable_file(path)
    KeyFile(home.mesh_key_file(settings.mesh), settings.mesh).read(wall_ms())
    Node(settings, home)
    print(build_id.fingerprint())
    return 0


def main() -> None:
    """Runs the command as `qd-agent`, and exits with its status."""
    try:
        sys.exit(agent.main(prog_name="qd-agent", standalone_mode=False))
    except click.ClickException as error:
        click.echo(error_text(f"qd: agent: {error.format_message()}; see `qd-agent --help`"), err=True)
        sys.exit(USAGE_ERROR)
    except click.Abort, KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except Exception as error:
        message = mask_message(str(error))
        print(
            f"qd: agent: {type(error).__name__}: {message}; this is a bug, please report it",
            file=sys.stderr,
        )
        sys.exit(FAILED)
