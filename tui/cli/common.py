"""Shared by all commands: common options, output, input, and running async code."""

from __future__ import annotations

import asyncio
import functools
import io
import logging
import os
import stat
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, TextIO, TypeVar, cast

import click
import msgspec

from agent.core.settings.config import resolve
from agent.core.settings.options import AGENT_OPTIONS, CLIENT_OPTIONS, click_options
from agent.process.home import Home
from agent.process.host_text import with_host_text
from discovery.error_log import log_gathered_errors
from tui.cli.text_arguments import require_text_params
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, SharedOptions, print_notice, suggest_mesh

logger = logging.getLogger(__name__)

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

OPTIONS = {option.name: option for option in (*AGENT_OPTIONS, *CLIENT_OPTIONS)}
REACH = ("home", "via", "mesh", "operator_key", "json")


UNASKED = "tui.cli.unasked"
"""Set in the context of a command that would have asked, but had no terminal."""


def scoped(*more: str, reach: tuple[str, ...] = REACH, **about: str) -> Callable[[F], Any]:
    """Decorates a command: it takes the common options, and the further ones named here, as one argument `scope`.
    Options in front of a subcommand's name count for the subcommand too. `about` has the help of options that mean
    something special for this command."""
    options = [
        msgspec.structs.replace(OPTIONS[name], help=about.get(name, OPTIONS[name].help))
        for name in (*more, *reach)
    ]

    def decorate(command: F) -> Any:
        def wrapped(**given: Any) -> Any:
            require_text_params(click.get_current_context())
            above = click.get_current_context().parent
            before = above.params if above is not None else {}
            flags = {option.name: given.pop(option.name) or before.get(option.name) for option in options}
            home = Home.open(flags.get("home"))
            if "via" in reach:
                home = _or_home_of_host(home)
            values = resolve(options, flags, home.config)
            scope = Scope(
                home,
                values.get("via"),
                values.get("mesh"),
                values.get("operator_key"),
                bool(values.get("json")),
                cast(SharedOptions, {name: values[name] for name in more}),
            )
            if scope.mesh is not None and len(home.meshes()) > 1:
                suggest_mesh(scope.mesh)
            status = command(scope=scope, **given)
            if not status and click.get_current_context().meta.get(UNASKED):
                print_notice("no terminal: continued without confirmation, as with --yes")
            return status

        functools.update_wrapper(wrapped, command)
        return click_options(options)(wrapped)

    return decorate


def _or_home_of_host(home: Home) -> Home:
    """Returns the home of the host's own agent if root has none, but never to users of the console over ssh."""
    from agent.process.home.host_home import host_home

    if (found := host_home(home)) is None:
        return home
    from tui.client import attach

    return found if attach.given_client is None else home


def run_async(work: Coroutine[Any, Any, T]) -> T:
    """Runs an async command to its end. Raises BrokenPipeError when the reader of its output is gone."""
    return asyncio.run(_while_read(work))


async def _while_read(work: Coroutine[Any, Any, T]) -> T:
    """Cancels the work when stdout is closed by its reader: a command that follows something may write nothing for
    hours."""
    task = asyncio.ensure_future(work)
    unread = False

    def gone() -> None:
        nonlocal unread
        unread = True
        task.cancel()
        if pipe is not None:
            loop.remove_reader(pipe)

    loop, pipe = asyncio.get_running_loop(), _piped_to()
    if pipe is not None:
        loop.add_reader(pipe, gone)
    try:
        return await task
    except asyncio.CancelledError:
        if unread:
            raise BrokenPipeError("stdout was closed by its reader") from None
        raise
    finally:
        if pipe is not None:
            loop.remove_reader(pipe)


def _piped_to() -> int | None:
    """Returns the descriptor of stdout if it is a pipe. It becomes readable when the reader is gone."""
    try:
        fd = sys.stdout.fileno()
        return fd if stat.S_ISFIFO(os.fstat(fd).st_mode) else None
    except (OSError, ValueError, AttributeError):
        return None


STDIN = "-"


def read_input(path: str, most_bytes: int, what: str, too_large: str) -> bytes:
    """Reads a file, or standard input for `-`. Raises a usage error if it can't be read or is too large."""
    try:
        if path == STDIN:
            data = sys.stdin.buffer.read(most_bytes + 1) if sys.stdin is not None else b""
        else:
            with Path(path).expanduser().open("rb") as file:
                data = file.read(most_bytes + 1)
    except OSError as error:
        raise Fail(USAGE, f"{path}: {error.strerror or error}; specify a readable {what}") from error
    if len(data) > most_bytes:
        raise Fail(USAGE, f"{path}: larger than {most_bytes} bytes{too_large}")
    return data


def read_text(path: str, most_bytes: int, what: str, too_large: str) -> str:
    """Reads a file like `read_input` and decodes the text, whatever editor saved it."""
    from agent.process.system.textfiles import decode_text

    data = read_input(path, most_bytes, what, too_large)
    try:
        return decode_text(data)
    except ValueError as error:
        raise Fail(USAGE, f"{path}: {error}") from error


def print_text(text: str) -> None:
    """Prints text for people on stdout. Removes colours unless a terminal shows them and NO_COLOR is unset."""
    click.echo(text, color=use_colours())


async def cancel_tasks(activity: str, *tasks: asyncio.Task[None] | None) -> None:
    """Cancels the tasks and waits for them. Logs their errors, which must not replace the caller's own error."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    results = await asyncio.gather(*started, return_exceptions=True)
    log_gathered_errors(logger, activity, results)


def print_json(value: object) -> None:
    """Prints the one JSON document of a command."""
    json_out().write(msgspec.json.format(_json(value), indent=2).decode() + "\n")


def print_json_line(value: Any) -> None:
    """Prints one JSON object on a line of its own and flushes it."""
    stdout = json_out()
    stdout.write(_json(value).decode() + "\n")
    stdout.flush()


def _json(value: Any) -> bytes:
    try:
        return msgspec.json.encode(value)
    except UnicodeEncodeError:  # the name of a file on this machine
        return msgspec.json.encode(with_host_text(value))


def json_out() -> TextIO:
    """Returns stdout in UTF-8, whatever the terminal's encoding. BrokenPipeError if stdout was closed before the
    start."""
    if sys.stdout is None:
        raise BrokenPipeError("stdout is closed")
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.lower() != "utf-8":
        sys.stdout.reconfigure(encoding="utf-8")
    return sys.stdout


def use_colours() -> bool:
    """Returns True if stdout is a terminal and colours are wanted."""
    return is_terminal(sys.stdout) and not os.environ.get("NO_COLOR")


def is_terminal(stream: Any) -> bool:
    """Returns True if the stream is an open terminal."""
    try:
        return stream is not None and bool(stream.isatty())
    except ValueError:
        return False


def on_terminal() -> bool:
    """Returns True if both stdin and stderr are a terminal, so that a person can be asked. Otherwise stdin is never
    read for an answer, and a line at the end says that nobody was asked."""
    if is_terminal(sys.stdin) and is_terminal(sys.stderr):
        return True
    if (context := click.get_current_context(silent=True)) is not None:
        context.meta[UNASKED] = True
    return False


def must_confirm(yes: bool, as_json: bool) -> bool:
    """Returns True if a person has to confirm before something is sent."""
    return not (yes or as_json) and on_terminal()


def complete_node_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    """Completes a NODE with the names of this home's running nodes and known hosts, without a network request."""
    from tui.keys.known_hosts import KnownHosts

    try:
        home = Home.open(ctx.params.get("home"))
        names = {*(e.name for e in home.running()), *(h.name for h in KnownHosts(home).all() if h.listed)}
        return sorted(name for name in names if name.startswith(incomplete))
    except Exception:  # no error may disturb the shell
        logger.debug("completion failed", exc_info=True)
        return []
