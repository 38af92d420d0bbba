"""`qd confirm`, and the option --confirm of the commands whose changes hosts undo by themselves."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Listing, Query
from agent.core.lists.unconfirmed import UNCONFIRMED, ListedUnconfirmed
from agent.core.quantities import DEADLINE_MAX_MS, duration_ms, duration_text
from agent.process.event_log import wall_ms
from discovery.errors import Refused
from discovery.levels import NEW_CONNECTIONS, UNDOING, supports, too_old
from discovery.wording import some_names, span_text
from tui.cli.common import must_confirm, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.send_op import print_failure
from tui.client.all_nodes import list_all_nodes
from tui.exit_codes import FAILED, OK, UNREACHABLE, USAGE, Fail, error_line
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes

if TYPE_CHECKING:
    from agent.core.api.audit import AuditRecord
    from tui.ops.condition import Condition
    from tui.ops.sender import Target

F = TypeVar("F", bound=Callable[..., Any])
KEYS = ("id", "op", "node", "mesh", "what", "by", "left_ms", "result", "reason", "code")
LATELY_MS = 30 * 60_000
QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.DOTALL)
SHELL_OPERATOR = re.compile(r"&&|[;|<>]+")


def _within_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    from agent.core.ops.exec_args import CONFIRM_MIN_MS

    if value is None:
        return None
    try:
        within_ms = duration_ms(value, DEADLINE_MAX_MS)
    except ValueError as error:
        raise Fail(USAGE, f"--confirm {value}: {error}") from error
    if within_ms < CONFIRM_MIN_MS:
        raise Fail(USAGE, f"--confirm {value}: too short; use at least 5s")
    return within_ms


def confirm_option(about: str) -> Callable[[F], F]:
    """Returns the option --confirm, in milliseconds; None if it is not given."""
    return click.option("--confirm", callback=_within_ms, envvar="QD_CONFIRM", metavar="DURATION", help=about)


def command_words(ctx: click.Context, param: click.Parameter, value: str | None) -> list[str] | None:
    """Splits the command of an option as a shell does."""
    try:
        words = None if value is None else shlex.split(value)
    except ValueError as error:
        raise Fail(USAGE, f"--{param.name} {value}: {str(error).lower()}; check the quotes") from error
    if words == []:
        raise Fail(USAGE, f"--{param.name}: no command given")
    if value is not None and (found := SHELL_OPERATOR.search(QUOTED.sub("", value))):
        print_notice(
            f"--{param.name}: runs without a shell, so `{found[0]}` is only an argument; write \"sh -c '…'\" for that"
        )
    return words


def warn_of_old_hosts(condition: Condition | None, targets: Sequence[Target]) -> None:
    """Names the hosts on which `qd confirm` can't tell whether a change has locked them."""
    rows = (target.row for target in targets if condition is not None and target.row is not None)
    if old := [
        row.name for row in rows if supports(row.data, UNDOING) and not supports(row.data, NEW_CONNECTIONS)
    ]:
        print_notice(f"{some_names(old)}: older version, so test a new login manually before you confirm")


def say_unconfirmed(condition: Condition | None, done: bool) -> None:
    """Says what has to be done so that a change stays."""
    if condition is not None and done:
        within = duration_text(condition["within_ms"])
        print_notice(
            f"to keep this, run `qd confirm {condition['id']}` within {within}; otherwise it will be rolled back"
        )


@click.command(cls=QdCommand)
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option(
    "--force",
    is_flag=True,
    help="Keep the changes even if new connections to a host now fail, or the --then command failed.",
)
@scoped("yes", "dry_run", dry_run="List the pending changes without confirming them.")
def confirm(scope: Scope, ids: tuple[str, ...], force: bool) -> int:
    """Keep changes that were made with --confirm. Otherwise the hosts roll them back at the deadline.

    A change is kept only if the host's agent and sshd still accept new connections as before, both from this machine
    and from one other node. A copied file is not kept if its --then command failed.

    ID: the id that the command with --confirm printed. Without ID, all changes that your key has signed are kept.

    \b
    Examples:
      qd confirm k3f9a2xy
      qd confirm --dry-run
    """
    return run_async(_confirm(scope, ids, force))


async def _confirm(scope: Scope, ids: Sequence[str], force: bool) -> int:
    from tui.cli.mesh_client import attach_to_meshes
    from tui.ops.confirm import confirm_changes, signed_by

    async with await attach_to_meshes(scope) as client:
        found = await client.fetch(UNCONFIRMED)
        meshes = {change.mesh for change in found.typed_rows() if not ids or change.id in ids}
        if meshes and found.more_by_mesh:
            # Silent hosts of a mesh in which nothing waits are no reason to fail.
            found = Listing.join(*[await client.fetch(UNCONFIRMED, Query(mesh=mesh)) for mesh in meshes])
        meshes = meshes or {client.mesh}
        waiting = found.rows
        missing = found.missing
        # A host that was away before a change was made doesn't have it.
        ages = [change.age_ms or 0 for change in found.typed_rows() if not ids or change.id in ids]
        missing.silent |= {
            row.name
            for row in await list_all_nodes(client)
            if row.mesh in meshes
            and row.state in ("dead", "leaving")
            and row.kind != "console"
            and (row.since_ms or 0) < max(ages, default=DEADLINE_MAX_MS)
        }
        for line in missing.without(missing.old).lines():  # first: a change that is not found may wait there
            print_notice(f"{line}; pending changes there will be rolled back")
        for note in found.notes:
            if note.node not in missing.silent:
                print_notice(f"{note.node}: {note.text}")
        if missing.old:
            print_notice(too_old(*missing.old, to="roll back a change automatically"))
        if scope.options["dry_run"]:
            return _list(scope, waiting)
        signer = await scope.signer()
        unreached = missing.without(missing.old).names
        chosen = _chosen(waiting, ids, signed_by(waiting, signer))
        if not chosen:
            for line in _undone_lately((await client.audit())["rows"], wall_ms()):
                print_notice(line)
        if chosen and must_confirm(scope.options["yes"], scope.json):
            for line in _lines(chosen):
                print_notice(line)
            if not ask_yes("keep these changes?"):
                raise Fail(
                    FAILED,
                    "confirm: nothing was confirmed; the changes will be rolled back at their deadline",
                )
        rows = await confirm_changes(client, chosen, signer, force=force, home=scope.home)
    if scope.json:
        print_json([{key: row.get(key) for key in KEYS} for row in rows])
    else:
        _tell(rows)
    if unreached:
        text = f"confirm {some_names(unreached)}: nothing was confirmed there; run `qd confirm` again before the deadline"
        print_notice(error_line(text, UNREACHABLE, "confirm"))
    return max([*map(exit_status, rows), UNREACHABLE if unreached else OK])


def _chosen(waiting: Sequence[Row], ids: Sequence[str], own: Sequence[Row]) -> list[Row]:
    """Returns the changes to confirm. Refused `unknown` for an id that none has."""
    changes = UNCONFIRMED.typed_rows(waiting)
    known = {change.id for change in changes}
    for text in ids:
        if text not in known:
            hint = "`qd confirm --dry-run` lists pending changes, and `qd audit` shows rollbacks"
            raise Refused("unknown", f"{text}: no such change is awaiting confirmation; {hint}")
    named = [row for row, change in zip(waiting, changes, strict=True) if change.id in ids]
    chosen = named if ids else list(own)
    if not chosen:
        others = ", ".join(sorted(known))
        print_notice(
            f"none of your changes is awaiting confirmation; changes by others: {others}"
            if others
            else "nothing is awaiting confirmation; `qd audit` shows what was rolled back"
        )
    return chosen


def _undone_lately(audit: Sequence[AuditRecord], now_ms: int) -> list[str]:
    """Describes the last changes for which a confirmation comes too late."""
    from agent.views.audit import AuditRow, with_names

    recent = [row for row in audit if row["op"] == "undo" and now_ms - row["at_ms"] < LATELY_MS]
    undos = [AuditRow(row, 0.0) for row in with_names(recent, {})]
    return [
        f"too late for {row.target}, {span_text(max(0, now_ms - (row.at_ms or 0)))} ago: {row.reason}"
        for row in undos[-5:]
    ]


def _list(scope: Scope, waiting: Sequence[Row]) -> int:
    if scope.json:
        print_json([{key: row.get(key) for key in KEYS} for row in waiting])
    else:
        print_text("\n".join(_lines(waiting)) or "nothing is awaiting confirmation")
    return OK


def _lines(rows: Sequence[Row]) -> list[str]:
    """Describes each change on one line, with the nodes on which it waits."""
    from agent.core.formatting import countdown

    groups: dict[tuple[str, str, str, str | None], list[ListedUnconfirmed]] = {}
    for change in UNCONFIRMED.typed_rows(rows):
        groups.setdefault((change.id, change.op, change.what or "", change.by), []).append(change)
    lines = []
    for (change_id, op, what, by), changes in groups.items():
        nodes = ", ".join(sorted(str(change.node) for change in changes))
        left = countdown(min(change.left_ms or 0 for change in changes))
        lines.append(f"{change_id}  {op} {what or '(hidden)'}, on {nodes}, by {by}: {left} left")
    return lines


def _tell(rows: Sequence[Row]) -> None:
    kept: dict[str, list[str]] = {}
    for row, change in zip(rows, UNCONFIRMED.typed_rows(rows), strict=True):
        if row["result"] == "done":
            kept.setdefault(f"{change.op} {change.what or change.id}", []).append(str(change.node))
        else:
            print_failure("confirm", str(change.node), row)
    for what, nodes in kept.items():
        print_text(f"{what}: kept on {', '.join(sorted(nodes))}")
