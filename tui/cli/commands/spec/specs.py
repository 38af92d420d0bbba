"""`qd specs`: lists, prints and compares the specs that were applied to a mesh."""

import logging
import sys
lazy from difflib import unified_diff

import click
lazy import msgspec

from agent.protocol.lists.specs import SPECS, ListedSpec
from discovery.errors import LocalError
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, read_list
from tui.cli.row_selection import ListArguments, RowSelection, whole_mesh
from tui.client.dial.reconnect import retry_on_lost_link
from tui.client.meshes.mesh_requests import request_from_meshes
from tui.ops.find_by_id import ids_like
from tui.ops.scope import Scope, print_notice
from tui.ops.spec_history import SpecHistory, read_history
lazy from agent.spec.diff import diff_specs
lazy from agent.spec.parser import read_spec
lazy from agent.text.formatting import age
lazy from discovery.text import clean
lazy from tui.client.client import Client
lazy from tui.model.spec.spec_change import text_lines

logger = logging.getLogger(__name__)

DIFF_COLOURS = {"+": "green", "-": "red", "@": "cyan"}


@click.group(cls=ListGroup)
@scoped()
@list_arguments(ListArguments(SPECS.name, whole_mesh, "at_ms"))
@click.pass_context
def specs(ctx: click.Context, scope: Scope, selection: RowSelection) -> None:
    """List the specs that were applied to a mesh, newest first. `qd apply --restore ID` rolls back to one.

    The list contains the last 1,000 specs.

    \b
    Example:
      qd specs
    """
    if ctx.invoked_subcommand is None:
        print_list(
            scope, SPECS, run_async(read_list(scope, SPECS)), selection, empty="no spec has been applied"
        )


@specs.command("show")
@click.argument("spec", metavar="ID")
@scoped()
def show(scope: Scope, spec: str) -> None:
    """Print a spec as it was applied, with its comments.

    ID: an id from `qd specs`, or a prefix or suffix of one.

    \b
    Example:
      qd specs show 01K5RZ2M >fleet.toml
    """
    run_async(_show(scope, spec))


@retry_on_lost_link
async def _show(scope: Scope, name: str) -> None:
    async with await scope.attach_across() as client:
        history = await _history_with(scope, client, name)
        spec = history.find(name)
        text = await history.text(spec)
    if scope.json:
        print_json(
            {
                "mesh": history.mesh,
                "id": spec.id,
                "at_ms": spec.at_ms,
                "by": spec.by,
                "in_force": spec.in_force,
                "spec": _spec_json(text),
                "text": text,
            }
        )
        return
    print_notice(f"mesh {history.mesh}: {describe(history, spec)}")
    print_spec(text)


async def _history_with(scope: Scope, client: Client, name: str) -> SpecHistory:
    """Returns the spec history of the first mesh that has a spec with the id `name`, or else that of the first mesh."""
    meshes = [scope.mesh] if scope.mesh is not None else await client.mesh_names()

    async def read(mesh: str) -> SpecHistory:
        return await read_history(await client.in_mesh(mesh), mesh)

    histories = list((await request_from_meshes(meshes, read)).results.values())
    matching = (each for each in histories if ids_like(name, (spec.id for spec in each.specs)))
    return next(matching, histories[0])


@specs.command("diff")
@click.argument("spec", metavar="ID")
@click.argument("other", metavar="[ID]", required=False)
@scoped()
def diff(scope: Scope, spec: str, other: str | None) -> None:
    """Compare a spec with the previous one, or compare two specs.

    \b
    Example:
      qd specs diff 01K5RZ2M
    """
    run_async(_diff(scope, spec, other))


@retry_on_lost_link
async def _diff(scope: Scope, name: str, other: str | None) -> None:
    async with await scope.attach_across() as client:
        history = await _history_with(scope, client, name)
        spec = history.find(name)
        if other is None:
            old = history.before(spec)
            new = spec
        else:
            old = spec
            new = history.find(other)
        before = await history.text(old)
        after = await history.text(new)

    old_label = "no spec" if old is None else old.id
    lines = list(unified_diff(before.splitlines(), after.splitlines(), old_label, new.id, lineterm=""))
    if scope.json:
        print_json(
            {
                "mesh": history.mesh,
                "from": None if old is None else old.id,
                "to": new.id,
                **_entry_changes(before, after),
                "text": "".join(f"{line}\n" for line in lines),
            }
        )
        return
    print_notice(f"from: {'no spec' if old is None else describe(history, old)}")
    print_notice(f"to:   {describe(history, new)}")
    if not lines:
        print_notice("no difference: the same text")
    elif is_terminal(sys.stdout):
        styled = [
            click.style(clean(line.replace("\t", "    ")), fg=DIFF_COLOURS.get(line[:1])) for line in lines
        ]
        print_text("\n".join(styled))
    else:
        print_text("\n".join(lines))


def describe(history: SpecHistory, spec: ListedSpec) -> str:
    """Returns a line with the spec's id, author and age, which also marks the active spec."""
    suffix = ", active" if spec.in_force else ""
    return f"{spec.id} by {spec.by}, {age(history.wall_ms - spec.at_ms)} ago{suffix}"


def print_spec(text: str) -> None:
    """Prints the text of a spec. Removes control characters on a terminal, but not in piped output."""
    if is_terminal(sys.stdout):
        print_text("\n".join(text_lines(text)))
    else:
        click.echo(text, nl=not text.endswith("\n"))


def _spec_json(text: str) -> object:
    """Returns the spec as JSON; None if this version can't read it."""
    try:
        return msgspec.to_builtins(read_spec(text, already_applied=True))
    except LocalError:
        logger.debug("this version can't parse the spec; returning only its text")
        return None


def _entry_changes(before: str, after: str) -> dict[str, object]:
    """Returns the added, removed, changed and unchanged entries. Each value is None if a spec can't be parsed."""
    keys = ("added", "removed", "changed", "unchanged")
    try:
        changes = diff_specs(
            read_spec(before, already_applied=True), read_spec(after, already_applied=True)
        ).document()
    except LocalError:
        logger.debug("this version can't parse both specs; comparing only their texts")
        return dict.fromkeys(keys)
    return {key: changes[key] for key in keys}
