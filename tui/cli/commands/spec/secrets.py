"""`qd secrets`, and the functions for entering and removing secret values, which `qd contacts` also uses."""

import re
import sys
from collections.abc import Awaitable, Callable

import click

from agent.protocol.lists.secrets import SECRETS
from agent.protocol.ops.secret_args import NAME_PATTERN, NAME_RULE, VALUE_MAX_BYTES
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped
from tui.cli.completion import secret_names
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, read_list
from tui.cli.mesh_choice import choose_mesh
from tui.cli.mesh_client import connect_to_mesh
from tui.cli.row_selection import ListArguments, RowSelection, whole_mesh
from tui.cli.send_op import print_failure, printed_row, send_op
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_text
lazy from tui.client.client import Client
lazy from tui.ops.op_result import OpResult
lazy from tui.ops.sender import Target
lazy from tui.ops.store_value import store_value


@click.group(cls=ListGroup)
@scoped()
@list_arguments(ListArguments(SECRETS.name, whole_mesh, "at_ms"))
@click.pass_context
def secrets(ctx: click.Context, scope: Scope, selection: RowSelection) -> None:
    """List the names of the mesh's secrets. No command prints a value.

    A daemon receives a secret as an environment variable, with `secrets = { DB_PASSWORD = "db" }` in the spec.

    \b
    Example:
      qd secrets
    """
    if ctx.invoked_subcommand is None:
        print_list(scope, SECRETS, run_async(read_list(scope, SECRETS)), selection, empty="no secrets")


@secrets.command("set", context_settings={"allow_extra_args": True})
@click.argument("name")
@scoped("yes", "timeout")
def set_(scope: Scope, name: str) -> int:
    """Store the secret NAME in the mesh, or replace it. A daemon gets the new value at its next start.

    The value is read from standard input, or from a prompt on a terminal. The limit is 8 KiB, and one trailing
    newline is removed.

    \b
    Example:
      qd secrets set db < password.txt
    """
    if click.get_current_context().args:
        raise Fail(
            USAGE,
            "secrets set: a value on the command line stays in your history; type or pipe it in",
        )
    check_name("secrets set", name)
    return run_async(_set(choose_mesh(scope), name, read_value(f"secrets set {name}", "value")))


async def _set(scope: Scope, name: str, value: bytes) -> int:
    async with await connect_to_mesh(scope) as client:
        signer = await scope.signer()
        result = await store_value(
            client, signer, "set_secret", {"name": name}, value, scope.timeout_s, print_notice
        )
    return print_outcome(scope, "secrets set", name, result, f"secret {name}: stored in mesh {client.mesh}")


@secrets.command("remove")
@click.argument("name", shell_complete=secret_names)
@scoped("yes", "timeout")
def remove(scope: Scope, name: str) -> int:
    """Delete the secret NAME on every host. A daemon that needs it keeps running, but can't start again.

    \b
    Example:
      qd secrets remove db
    """
    return run_async(remove_stored_value(choose_mesh(scope), "secret", name))


def check_name(command: str, name: str) -> None:
    """Raises a usage error for an invalid name. The message omits the name, which may be a misplaced secret."""
    if not re.fullmatch(NAME_PATTERN, name):
        raise Fail(USAGE, f"{command}: NAME is invalid; {NAME_RULE}")


def read_value(command: str, noun: str) -> bytes:
    """Reads a secret from a hidden prompt, or from piped input without its trailing newline."""
    if is_terminal(sys.stdin):
        entered = ask_text(noun, default="", hide_input=True)
        return checked_value(command, noun, str(entered).encode("utf-8", "surrogateescape"))
    # Allow for CRLF, and one more byte to detect a value that is too large.
    data = sys.stdin.buffer.read(VALUE_MAX_BYTES + 3) if sys.stdin is not None else b""
    return checked_value(command, noun, re.sub(rb"\r?\n\Z", b"", data))


def checked_value(command: str, noun: str, value: bytes) -> bytes:
    """Returns the value. Raises a usage error if it is empty, is too large, or contains a NUL byte."""
    if not value:
        raise Fail(USAGE, f"{command}: the {noun} is empty; pass it on standard input")
    if len(value) > VALUE_MAX_BYTES:
        raise Fail(
            USAGE, f"{command}: the {noun} is larger than 8 KiB; use at most {VALUE_MAX_BYTES:,} bytes"
        )
    if b"\0" in value:
        raise Fail(
            USAGE,
            f"{command}: the {noun} has a NUL byte, which environment variables can't hold; "
            "encode it, for example with base64",
        )
    return value


async def remove_stored_value(
    scope: Scope,
    noun: str,
    name: str,
    find_warnings: Callable[[Client, str], Awaitable[list[str]]] | None = None,
) -> int:
    """Removes a secret or a contact, depending on `noun`. First prints the warnings of `find_warnings`, even with --yes."""
    command = f"{noun}s remove"
    check_name(command, name)
    async with await connect_to_mesh(scope) as client:
        warnings = await find_warnings(client, name) if find_warnings else []
        for warning in warnings:
            print_notice(f"! {warning}")
        question = f"remove the {noun} {name} from mesh {client.mesh}?"
        (result,) = await send_op(scope, f"remove_{noun}", [(Target.agent(client), {"name": name})], question)
    return print_outcome(scope, command, name, result, f"{noun} {name}: removed from mesh {client.mesh}")


def print_outcome(scope: Scope, command: str, name: str, result: OpResult, success_text: str) -> int:
    """Prints `success_text` or the op's error, and returns the exit status."""
    status = print_failure(command, name, result)
    if scope.json:
        print_json([{**printed_row(result), "name": name}])
    elif not status:
        print_text(success_text)
    if not status and result["reason"]:
        print_notice(result["reason"])
    return status
