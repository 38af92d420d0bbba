"""`qd confirm`, and the --confirm option, which makes hosts roll a change back unless it is confirmed in time."""

import re
import shlex
from collections.abc import Callable, Container, Sequence
from typing import Any

import click

from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.unconfirmed import UNCONFIRMED, ListedUnconfirmed
from agent.system.runtime.event_log import wall_ms
from agent.text.quantities import DEADLINE_MAX_MS, duration_ms, duration_text
from discovery.errors import Refused
from discovery.time_units import MINUTE_MS
from discovery.wording import some_names, span_text
from tui.cli.common import needs_confirmation, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.send_op import print_failure
from tui.client.all_nodes import list_all_nodes
from tui.exit_codes import FAILED, OK, UNREACHABLE, USAGE, Fail, as_usage_error, error_line
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes, dialogue
lazy from agent.protocol.api.audit import AuditRecord
lazy from agent.protocol.ops.exec_args import CONFIRM_MIN_MS
lazy from agent.text.formatting import countdown
lazy from agent.views.lists.audit import AuditRow
lazy from tui.cli.mesh_client import attach_to_meshes
lazy from tui.client.client import Client
lazy from tui.ops.condition import Condition
lazy from tui.ops.confirm import confirm_changes, signed_by

JSON_KEYS = ("id", "op", "node", "mesh", "what", "by", "left_ms", "result", "reason", "code")
RECENT_ROLLBACK_MS = 30 * MINUTE_MS
ROLLBACKS_SHOWN = 5
QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.DOTALL)
SHELL_OPERATOR = re.compile(r"&&|[;|<>]+|`|\$\(|&(?=\s|\Z)")


def _parse_confirm_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    if value is None:
        return None
    with as_usage_error(f"--confirm {value}"):
        within_ms = duration_ms(value, DEADLINE_MAX_MS)
    if within_ms < CONFIRM_MIN_MS:
        raise Fail(USAGE, f"--confirm {value}: too short; use at least 5s")
    return within_ms


def confirm_option[F: Callable[..., Any]](help_text: str) -> Callable[[F], F]:
    """Returns a decorator that adds --confirm. The option's value is in milliseconds, or None if it is omitted."""
    return click.option("--confirm", callback=_parse_confirm_ms, metavar="DURATION", help=help_text)


def parse_command_option(ctx: click.Context, param: click.Parameter, value: str | None) -> list[str] | None:
    """Splits an option's command line into argv. Refuses shell operators, because the command runs without a shell."""
    if value is None:
        return None
    try:
        argv = shlex.split(value)
    except ValueError as error:
        raise Fail(USAGE, f"--{param.name} {value}: {str(error).lower()}; check the quotes") from error
    if not argv:
        raise Fail(USAGE, f"--{param.name}: no command given")
    operator = SHELL_OPERATOR.search(QUOTED.sub("x", value))
    if operator:
        example = "…" if set(value) & set("\"'$`\\") else value
        raise Fail(
            USAGE,
            f"--{param.name}: runs without a shell, so `{operator[0]}` won't work; write \"sh -c '{example}'\"",
        )
    return argv


def remind_to_confirm(condition: Condition | None, is_pending: bool) -> None:
    """Prints the `qd confirm` command that prevents the rollback, if a change with --confirm is pending."""
    if condition is not None and is_pending:
        within = duration_text(condition["within_ms"])
        print_notice(
            f"to keep this, run `qd confirm {condition['id']}` within {within}; otherwise it will be rolled back"
        )


@click.command(cls=QdCommand)
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option(
    "--force",
    is_flag=True,
    help="Keep the changes even if they block new connections to sshd or the agent.",
)
@scoped("yes", "dry_run", dry_run="List the pending changes without confirming them.")
def confirm(scope: Scope, ids: tuple[str, ...], force: bool) -> int:
    """Keep changes that were made with --confirm. Otherwise the hosts roll them back at the deadline.

    A change is kept only if the host's agent and sshd still accept new connections as before, both from this machine
    and from one other node.

    ID: the id that the command with --confirm printed. Without ID, all changes that your key has signed are kept.

    \b
    Examples:
      qd confirm k3f9a2xy
      qd confirm --dry-run
    """
    return run_async(_confirm(scope, ids, force))


async def _confirm(scope: Scope, ids: Sequence[str], force: bool) -> int:
    async with await attach_to_meshes(scope) as client:
        listing = await _read_pending(client, ids)
        _print_gaps(listing)  # Print these first, because an unknown id may be pending on one of those hosts.
        pending = listing.rows
        if scope.options["dry_run"]:
            return _print_pending(scope, pending)

        signer = await scope.signer()
        unreachable = listing.missing.names
        selected = _select_changes(pending, ids, signed_by(pending, signer))
        if not selected:
            for line in _recent_rollback_lines((await client.audit())["rows"], wall_ms()):
                print_notice(line)
        elif needs_confirmation(scope):
            _ask_to_keep(selected)
        rows = await confirm_changes(client, selected, signer, force=force, home=scope.home)

    if scope.json:
        print_json([{key: row.get(key) for key in JSON_KEYS} for row in rows])
    else:
        _print_results(rows)
    if unreachable:
        text = f"confirm {some_names(unreachable)}: nothing was confirmed there; run `qd confirm` again before the deadline"
        print_notice(error_line(text, UNREACHABLE, "confirm"))
    return max([*map(exit_status, rows), UNREACHABLE if unreachable else OK])


async def _read_pending(client: Client, ids: Sequence[str]) -> Listing[ListedUnconfirmed]:
    """Fetches the changes that hosts will roll back unless `qd confirm` is run.

    A host that went offline after a change was made may have that change too, so it is reported as not responding. If
    `ids` is given, only those changes count.
    """
    listing = await client.fetch(UNCONFIRMED)
    meshes = {change.mesh for change in listing.rows if not ids or change.id in ids}
    if meshes and listing.more_by_mesh:
        # Query only these meshes again, so that unresponsive hosts of other meshes don't fail the command.
        listing = Listing.join(*[await client.fetch(UNCONFIRMED, Query(mesh=mesh)) for mesh in meshes])

    # A host that went offline before a change was made can't have that change.
    ages = [change.age_ms or 0 for change in listing.rows if not ids or change.id in ids]
    oldest_age_ms = max(ages, default=DEADLINE_MAX_MS)
    listing.missing.silent |= await _recently_offline_hosts(client, meshes or {client.mesh}, oldest_age_ms)
    return listing


async def _recently_offline_hosts(client: Client, meshes: Container[str | None], within_ms: int) -> set[str]:
    """Returns the names of the hosts in `meshes` that went offline less than `within_ms` ago."""
    names = set()
    for row in await list_all_nodes(client):
        is_offline_host = row.state in ("dead", "leaving") and row.kind != "console"
        if row.mesh in meshes and is_offline_host and (row.since_ms or 0) < within_ms:
            names.add(row.name)
    return names


def _print_gaps(listing: Listing[ListedUnconfirmed]) -> None:
    """Warns of the hosts whose pending changes couldn't be listed."""
    missing = listing.missing
    for line in missing.lines():
        print_notice(f"{line}; pending changes there will be rolled back")
    for note in listing.notes:
        if note.node not in missing.silent:
            print_notice(f"{note.node}: {note.text}")


def _ask_to_keep(changes: Sequence[ListedUnconfirmed]) -> None:
    """Lists the changes and prompts the user. Raises Fail if the user declines."""
    with dialogue():
        for line in _change_lines(changes):
            print_notice(line)
    if not ask_yes("keep these changes?"):
        raise Fail(
            FAILED, "confirm: nothing was confirmed; the changes will be rolled back at their deadline"
        )


def _select_changes(
    pending: Sequence[ListedUnconfirmed], ids: Sequence[str], own: Sequence[ListedUnconfirmed]
) -> list[ListedUnconfirmed]:
    """Returns the pending changes with these ids, or `own` if `ids` is empty. Raises Refused if an id isn't pending."""
    pending_ids = {change.id for change in pending}
    for text in ids:
        if text not in pending_ids:
            hint = "`qd confirm --dry-run` lists pending changes, and `qd audit` shows rollbacks"
            raise Refused("unknown", f"{text}: no such change is awaiting confirmation; {hint}")
    selected = [change for change in pending if change.id in ids] if ids else list(own)
    if not selected:
        others = ", ".join(sorted(pending_ids))
        if others:
            print_notice(f"none of your changes is awaiting confirmation; changes by others: {others}")
        else:
            print_notice("nothing is awaiting confirmation; `qd audit` shows what was rolled back")
    return selected


def _recent_rollback_lines(audit: Sequence[AuditRecord], now_ms: int) -> list[str]:
    """Returns a line for each of the latest rollbacks, to explain why nothing is left to confirm."""
    recent = [row for row in audit if row["op"] == "undo" and now_ms - row["at_ms"] < RECENT_ROLLBACK_MS]
    undos = [AuditRow(row, 0.0) for row in recent]
    return [
        f"too late for {row.target}, {span_text(max(0, now_ms - (row.at_ms or 0)))} ago: {row.reason}"
        for row in undos[-ROLLBACKS_SHOWN:]
    ]


def _print_pending(scope: Scope, pending: Sequence[ListedUnconfirmed]) -> int:
    if scope.json:
        print_json([{key: row.data.get(key) for key in JSON_KEYS} for row in pending])
    else:
        print_text("\n".join(_change_lines(pending)) or "nothing is awaiting confirmation")
    return OK


def _change_lines(rows: Sequence[ListedUnconfirmed]) -> list[str]:
    """Returns one line per pending change, with its nodes and the time until its rollback."""
    groups: dict[tuple[str, str, str, str | None], list[ListedUnconfirmed]] = {}
    for change in rows:
        groups.setdefault((change.id, change.op, change.what or "", change.by), []).append(change)
    lines = []
    for (change_id, op, description, operator), changes in groups.items():
        nodes = ", ".join(sorted(str(change.node) for change in changes))
        time_left = countdown(min(change.left_ms or 0 for change in changes))
        lines.append(
            f"{change_id}  {op} {description or '(hidden)'}, on {nodes}, by {operator}: {time_left} left"
        )
    return lines


def _print_results(rows: Sequence[Row]) -> None:
    nodes_by_change: dict[str, list[str]] = {}
    for change in UNCONFIRMED.decode(rows):
        if change.data["result"] == "done":
            nodes_by_change.setdefault(f"{change.op} {change.what or change.id}", []).append(str(change.node))
        else:
            print_failure("confirm", str(change.node), change.data)
    for description, nodes in nodes_by_change.items():
        print_text(f"{description}: kept on {', '.join(sorted(nodes))}")
