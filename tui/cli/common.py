"""Shared by all commands: common options, output, input, and running async code."""

import asyncio
import functools
import io
import logging
import os
import stat
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, TextIO, cast

import click
import msgspec

from agent.migrations import migrate
from agent.migrations.mac_folders import move_mac_folder
from agent.protocol.settings.config import resolve
from agent.protocol.settings.options import AGENT_OPTIONS, CLIENT_OPTIONS, click_options
from agent.system.home import Home
from agent.system.home.host_home import enter_home, host_home
from agent.text.host_json import with_os_text
from discovery.error_log import log_gathered_errors
from tui.cli.text_arguments import require_text_params
from tui.exit_codes import USAGE, Fail, as_usage_error
from tui.ops.scope import Scope, SharedOptions, print_notice, suggest_mesh
lazy from agent.text.textfiles import decode_text
lazy from tui.client import attach
lazy from tui.keys.known_hosts import KnownHosts

logger = logging.getLogger(__name__)


OPTIONS = {option.name: option for option in (*AGENT_OPTIONS, *CLIENT_OPTIONS)}
COMMON_OPTIONS = ("home", "via", "mesh", "operator_key", "json")
"""The options that commands take by default."""


CONFIRMATION_SKIPPED = "tui.cli.unasked"
"""Key in click's `Context.meta`, set when a confirmation was skipped because there is no terminal."""


def scoped[F: Callable[..., Any]](
    *extra_options: str, reach: tuple[str, ...] = COMMON_OPTIONS, **help_texts: str
) -> Callable[[F], Any]:
    """Adds shared options to a command, and passes their values to it as the argument `scope`.

    `reach` names the connection and output options, and `extra_options` any others. `help_texts` overrides the help of
    individual options. Options given before a subcommand's name also apply to the subcommand.
    """
    options = [
        msgspec.structs.replace(OPTIONS[name], help=help_texts.get(name, OPTIONS[name].help))
        for name in (*extra_options, *reach)
    ]

    def decorate(command: F) -> Any:
        def wrapped(**params: Any) -> Any:
            context = click.get_current_context()
            require_text_params(context)
            parent_params = context.parent.params if context.parent is not None else {}
            flags = {
                option.name: params.pop(option.name) or parent_params.get(option.name) for option in options
            }
            home = Home.open(flags.get("home"))
            if notice := move_mac_folder(home):
                click.echo(notice, err=True)
            if "via" in reach:
                home = _fall_back_to_host_home(home)
            enter_home(home)
            migrate(home.config)
            values = resolve(options, flags, home.config)
            scope = Scope(
                home,
                values.get("via"),
                values.get("mesh"),
                values.get("operator_key"),
                bool(values.get("json")),
                cast(SharedOptions, {name: values[name] for name in extra_options}),
            )
            if scope.mesh is not None and len(home.meshes()) > 1:
                suggest_mesh(scope.mesh)
            context.obj = scope
            status = command(scope=scope, **params)
            if not status and context.meta.get(CONFIRMATION_SKIPPED):
                print_notice("no terminal: continued without confirmation, as with --yes")
            return status

        functools.update_wrapper(wrapped, command)
        return click_options(options)(wrapped)

    return decorate


def _fall_back_to_host_home(home: Home) -> Home:
    """Returns the configuration folder of this host's installed agent if the user hasn't set up their own.

    Otherwise returns `home`. A session that an agent serves over ssh never gets the agent's folder.
    """
    agent_home = host_home(home)
    if agent_home is None:
        return home

    return agent_home if attach.ssh_session_client is None else home


def run_async[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a command's coroutine to completion. Raises BrokenPipeError if the reader of stdout closes the pipe."""
    return asyncio.run(_cancel_on_broken_pipe(work))


async def _cancel_on_broken_pipe[T](work: Coroutine[Any, Any, T]) -> T:
    """Awaits `work`, and cancels it if the reader of stdout closes the pipe.

    A command that follows a log may write nothing for hours, so it can't rely on a write error.
    """
    task = asyncio.ensure_future(work)
    is_pipe_broken = False

    def on_pipe_closed() -> None:
        nonlocal is_pipe_broken
        is_pipe_broken = True
        task.cancel()
        if pipe is not None:
            loop.remove_reader(pipe)

    loop = asyncio.get_running_loop()
    pipe = _stdout_pipe_fd()
    if pipe is not None:
        loop.add_reader(pipe, on_pipe_closed)
    try:
        return await task
    except asyncio.CancelledError:
        if is_pipe_broken:
            raise BrokenPipeError("stdout was closed by its reader") from None
        raise
    finally:
        if pipe is not None:
            loop.remove_reader(pipe)


def _stdout_pipe_fd() -> int | None:
    """Returns stdout's file descriptor if it is a pipe, or None. The descriptor polls as readable once the reader exits."""
    try:
        fd = sys.stdout.fileno()
        return fd if stat.S_ISFIFO(os.fstat(fd).st_mode) else None
    except OSError, ValueError, AttributeError:
        return None


STDIN = "-"


def read_input(path: str, max_bytes: int, file_kind: str, size_hint: str) -> bytes:
    """Reads a file, or standard input for `-`. Raises a usage error if it can't be read or is too large."""
    try:
        if path == STDIN:
            data = sys.stdin.buffer.read(max_bytes + 1) if sys.stdin is not None else b""
        else:
            with Path(path).expanduser().open("rb") as file:
                data = file.read(max_bytes + 1)
    except OSError as error:
        raise Fail(USAGE, f"{path}: {error.strerror or error}; specify a readable {file_kind}") from error
    if len(data) > max_bytes:
        raise Fail(USAGE, f"{path}: larger than {max_bytes} bytes{size_hint}")
    return data


def read_text(path: str, max_bytes: int, file_kind: str, size_hint: str) -> str:
    """Reads a UTF-8 file, or stdin for `-`. Raises a usage error if that fails."""
    data = read_input(path, max_bytes, file_kind, size_hint)
    with as_usage_error(path):
        return decode_text(data)


def print_text(text: str) -> None:
    """Prints human-readable text on stdout. Colours are stripped unless stdout is a terminal and NO_COLOR is unset."""
    click.echo(text, color=use_colours())


async def cancel_tasks(activity: str, *tasks: asyncio.Task[None] | None) -> None:
    """Cancels the tasks and waits for them. Logs their errors, which must not replace the caller's own error."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    results = await asyncio.gather(*started, return_exceptions=True)
    log_gathered_errors(logger, activity, results)


def print_json(value: object) -> None:
    json_out().write(msgspec.json.format(_encode_json(value), indent=2).decode() + "\n")


def print_json_line(*values: Any) -> None:
    """Prints each value as JSON on a line of its own, and then flushes."""
    stdout = json_out()
    stdout.write(b"".join(_encode_json(value) + b"\n" for value in values).decode())
    stdout.flush()


def _encode_json(value: Any) -> bytes:
    try:
        return msgspec.json.encode(value)
    except UnicodeEncodeError:  # a local file name that is not UTF-8
        return msgspec.json.encode(with_os_text(value))


def json_out() -> TextIO:
    """Returns stdout, switched to UTF-8. Raises BrokenPipeError if the process was started with stdout closed."""
    if sys.stdout is None:
        raise BrokenPipeError("stdout is closed")
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.lower() != "utf-8":
        sys.stdout.reconfigure(encoding="utf-8")
    return sys.stdout


def use_colours() -> bool:
    """Returns True if stdout is a terminal and NO_COLOR is unset."""
    return is_terminal(sys.stdout) and not os.environ.get("NO_COLOR")


def is_terminal(stream: Any) -> bool:
    try:
        return stream is not None and bool(stream.isatty())
    except ValueError:
        return False


def on_terminal() -> bool:
    """Returns True if stdin is a terminal, so that the user can be prompted.

    If it isn't, also sets a flag in the click context, so that the command ends with a notice that the confirmation
    was skipped.
    """
    if is_terminal(sys.stdin):
        return True
    context = click.get_current_context(silent=True)
    if context is not None:
        context.meta[CONFIRMATION_SKIPPED] = True
    return False


def is_interactive(scope: Scope) -> bool:
    """Returns True if the command may ask questions: it was typed at a terminal, without `--yes` or `--json`."""
    return is_terminal(sys.stdin) and not scope.json and not scope.options.get("yes")


def needs_confirmation(scope: Scope) -> bool:
    """Returns True if the user must be prompted for confirmation: on a terminal, without `--yes` or `--json`."""
    return not (scope.options.get("yes") or scope.json) and on_terminal()


def complete_node_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    """Returns shell completions for a NODE argument: local nodes and stored hosts. Makes no network request."""
    try:
        home = enter_home(Home.open(ctx.params.get("home")))
        names = {entry.name for entry in home.running()}
        names |= {host.name for host in KnownHosts(home).all() if host.listed}
        return sorted(name for name in names if name.startswith(incomplete))
    except Exception:  # no error may disturb the shell
        logger.debug("completion failed", exc_info=True)
        return []
