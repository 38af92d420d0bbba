"""`qd operators`: lists, grants and revokes the keys that can command a mesh."""

import logging
import re
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from agent.protocol.lists.listing import Query
from agent.protocol.lists.operators import OPERATORS, ListedOperator
from discovery.errors import LocalError, RemoteError
from discovery.wording import some_names
from tui.cli.common import needs_confirmation, print_json, print_text, run_async, scoped
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, read_list
from tui.cli.mesh_choice import choose_mesh
from tui.cli.row_selection import ListArguments, RowSelection, own_node
from tui.cli.send_op import print_failure, printed_row, require_yes
from tui.exit_codes import FAILED, OK, USAGE, Fail
from tui.ops.op_result import SUCCESS_RESULTS, OpResult, blank_result
from tui.ops.scope import Scope, format_notice, print_notice, require_mesh
from tui.prompts import Confirmation
lazy from agent.chain.admin.admin_state import parse_grant
lazy from agent.protocol.ops.operator_lines import InvalidLine, portable_line
lazy from agent.text.textfiles import decode_text
lazy from tui.cli.commands.access.stolen import lock_out_key
lazy from tui.client.client import Client
lazy from tui.client.dial.access_sync import login_fingerprints
lazy from tui.model.user_input.time_input import parse_time_ms
lazy from tui.ops.access_change import Spread, send_access_op, spread
lazy from tui.ops.revocation import (
    FINGERPRINT,
    access_in_other_meshes,
    find_key,
    granted_keys,
    items_created_by,
    key_label,
    revocation_fields,
)
lazy from tui.ops.sender import Target

logger = logging.getLogger(__name__)

KEYFILE_MAX_BYTES = 64 * 1024
PUBLIC_KEY_PATTERN = re.compile(r"(^|\s)(ssh|ecdsa|sk)-\S+ AAAA")
"""Matches a public key, as opposed to the name of a key file."""
REVOKE = "operators revoke"

keep_option = click.option(
    "--keep",
    metavar="KEY",
    multiple=True,
    help="With --stolen: don't revoke this key, or the keys to which it granted access. Can be given several times.",
)
since_option = click.option(
    "--since",
    metavar="TIME",
    help="With --stolen: the earliest time of the theft, such as 2026-01-31, 14:00 or 3h. Keys that were granted before "
    "it stay valid, and nodes that a stolen key has admitted since are removed.",
)


def check_theft_options(command: str, stolen: bool, keep: Sequence[str], since: str | None) -> int | None:
    """Validates the options that go with `--stolen`, and returns `--since` as a Unix time in milliseconds."""
    if not stolen and (keep or since is not None):
        option = "--keep" if keep else "--since"
        raise Fail(USAGE, f"{command}: {option} needs --stolen; without it, no other key is revoked")
    if since is None:
        return None
    now_ms = time.time() * 1000
    since_ms = parse_time_ms(since, now_ms)
    if since_ms is None or since_ms > now_ms:
        raise Fail(
            USAGE, f"{command}: --since {since}: not a time in the past; write 2026-01-31, 14:00 or 3h"
        )
    return int(since_ms)


class OperatorsGroup(ListGroup):
    aliases: Mapping[str, str] = {"add": "grant", "remove": "revoke"}


def _hosts_of_key(row: Mapping[str, Any]) -> list[object] | None:
    """Returns [node id, node name] for a key that only one host accepts, or None for a mesh-wide key."""
    return own_node(row) if row.get("node") else None


@click.group(cls=OperatorsGroup)
@scoped(
    "all",
    all="Include keys that only individual hosts accept, such as those in authorized_operators.",
)
@list_arguments(ListArguments(OPERATORS.name, _hosts_of_key, "at_ms"))
@click.pass_context
def operators(ctx: click.Context, scope: Scope, selection: RowSelection) -> None:
    """List the operator keys of a mesh. `grant` and `revoke` change the list.

    \b
    Example:
      qd operators --all
    """
    if ctx.invoked_subcommand is None:
        listing = run_async(read_list(scope, OPERATORS, all=scope.options["all"]))
        listing.rows.sort(key=lambda row: row.node or "")  # the mesh's operators come first
        print_list(scope, OPERATORS, listing, selection)


@operators.command("grant")
@click.argument("key", metavar="KEY")
@click.option(
    "--role",
    type=click.Choice(("append", "observe", "operate", "admin")),
    required=True,
    help="`append` can only add records to chains. `observe` can only read. `operate` can also act on nodes, services "
    "and alerts. `admin` can also run commands, copy files, and change the spec, keys and permissions.",
)
@scoped("yes", "timeout")
def grant(scope: Scope, key: str, role: str) -> None:
    """Grant a role to a public key.

    KEY: its file, or the key itself in quotes ('ssh-ed25519 AAAA… ops@laptop').

    \b
    Example:
      qd operators grant ~/.ssh/id_ed25519.pub --role operate
    """
    line = _grant_line(key, role)
    name = line.split()[-1] if PUBLIC_KEY_PATTERN.search(key) else key
    raise click.exceptions.Exit(
        run_async(_grant(choose_mesh(scope), line, f"grant the role {role} to {name}"))
    )


async def _grant(scope: Scope, line: str, change: str) -> int:
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "operators")
        result = await _send(scope, client, "grant_operator", {"line": line}, change)
    return _report(scope, client, result, change)


@operators.command("revoke")
@click.argument("who", metavar="KEY")
@click.option(
    "--from-now",
    is_flag=True,
    help="Accept KEY's commands that are still spreading through the mesh. By default, the revocation cancels "
    "them.",
)
@click.option(
    "--stolen",
    is_flag=True,
    help="Treat KEY as stolen: also revoke any access granted with KEY, and remove the nodes that may be the thief's. "
    "If KEY is your own, a replacement is created first.",
)
@keep_option
@since_option
@scoped("dry_run", "yes", "timeout")
def revoke(
    scope: Scope, who: str, from_now: bool, stolen: bool, keep: tuple[str, ...], since: str | None
) -> None:
    """Revoke KEY's access to one mesh. A revoked key can't be granted access again.

    KEY: any fingerprint, or a name that `qd operators --all` shows. Any of the key's commands that the responding node
    hasn't received yet become invalid on all nodes, even if they arrive later. If that includes the active spec, the
    previous spec becomes active again. Contacts and secrets that the key created, and keys that it granted, are kept
    and listed.

    \b
    Example:
      qd operators revoke ops@laptop
    """
    since_ms = check_theft_options(REVOKE, stolen, keep, since)
    if stolen and from_now:
        raise Fail(USAGE, f"{REVOKE}: --from-now would accept the thief's commands; omit it with --stolen")
    if stolen:
        raise click.exceptions.Exit(run_async(lock_out_key(choose_mesh(scope), who, keep, since_ms)))
    raise click.exceptions.Exit(run_async(_revoke(choose_mesh(scope), who, from_now)))


async def _revoke(scope: Scope, key_name: str, from_now: bool) -> int:
    change = f"revoke all access for {key_name}"
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "operators")
        # A host that was cut off or restored has to catch up first, or it would list an outdated last command.
        access = await client.for_mesh(client.mesh).verify_agent(print_notice)
        key, keys = await _find_key(client, key_name)
        created = await items_created_by(client, key.fingerprint)
        granted = [each for each in granted_keys(keys, {key.fingerprint}) if not each.revoked]
        members = access.state.members.values() if access else ()
        admitted = sorted({member.name for member in members if key.fingerprint in member.keys})
        if scope.options["dry_run"]:
            result = blank_result("revoke_operator", client.name)
        elif key.revoked:
            result = blank_result("revoke_operator", client.name, "done", "the key was already revoked")
        else:
            result = await _send(
                scope, client, "revoke_operator", revocation_fields(key, from_now=from_now), change
            )
        hosts = Spread()
        if result["result"] in SUCCESS_RESULTS:
            is_own_key = key.fingerprint in await login_fingerprints(scope.home, scope.operator_key)
            hosts = await spread(client, is_own_key=is_own_key)
    if hosts.problems:
        result |= {"result": "unknown", "code": "not_kept", "reason": "; ".join(hosts.problems)}
    details = {
        "made": created,
        "granted": [granted_key.fingerprint for granted_key in granted],
        "admitted": admitted,
        "lacking": sorted(host.name for host in hosts.lagging.values()),
    }
    status = _report(scope, client, result, change, details)
    if hosts.silent:
        print_notice(
            f"{some_names(hosts.silent)}: no response; the key works there until the first contact with another "
            "host, or with `qd` on this machine"
        )
    if status == OK:
        await _print_consequences(scope, client.mesh, key, created, granted, admitted)
    return FAILED if hosts.problems else status


async def _find_key(client: Client, key_name: str) -> tuple[ListedOperator, list[ListedOperator]]:
    """Returns (key, keys): the key with this name or fingerprint, and all listed keys.

    The keys that only one host accepts are fetched only if no active operator of the mesh has the name.
    """
    keys = (await client.fetch(OPERATORS, Query(mesh=client.mesh))).rows
    if not FINGERPRINT.fullmatch(key_name) and all(key.comment != key_name or key.revoked for key in keys):
        logger.debug("no operator of the mesh has the name; querying the hosts' local keys")
        keys = (await client.fetch(OPERATORS, Query(mesh=client.mesh, all=True))).rows
    key = find_key(keys, key_name, REVOKE)
    if key.revoked and key_name != key.fingerprint:
        raise Fail(
            USAGE,
            f"{REVOKE}: {key_name}: no such key in the mesh; {key.fingerprint} had that name and is revoked",
        )
    return key, keys


async def _print_consequences(
    scope: Scope,
    mesh: str,
    key: ListedOperator,
    created: Mapping[str, list[str]],
    granted: Sequence[ListedOperator],
    admitted: Sequence[str],
) -> None:
    """Prints what revoking `key` doesn't undo, including the key's access to other meshes.

    `created` has the names of the objects that the key created, by kind. `granted` has the keys to which it gave a
    role, and `admitted` the names of the nodes that it admitted.
    """
    lines = []
    for kind, names in created.items():
        listed = ", ".join(names)
        if kind == "patch":
            lines.append(
                f"[[patch]] entries created by this key: {listed}; an admin has to apply the spec again"
            )
        elif names:
            lines.append(
                f"{kind} created by this key remain active: {listed}; replace or remove them with `qd {kind}`"
            )
    if granted:
        lines.append(f"keys that this key granted keep their roles: {', '.join(map(key_label, granted))}")
    if admitted:
        lines.append(f"nodes that this key admitted stay members: {', '.join(admitted)}")
    if lines and not scope.json:
        print_text("\n".join(map(format_notice, lines)))
    print_notice(
        "if the key was stolen, also lock out the machine that stores it: "
        f"`qd operators revoke {key.fingerprint} --stolen`"
    )
    if scope.via is not None:
        return
    for _, other, access in await access_in_other_meshes(scope, mesh, {key.fingerprint}):
        print_notice(
            f"the key {access} in mesh {other}; run `qd operators revoke {key.fingerprint} --mesh {other}`"
        )


async def _send(scope: Scope, client: Client, verb: str, args: Mapping[str, object], change: str) -> OpResult:
    """Signs a change to the mesh's operators, and sends it to the connected agent to commit.

    `change` describes the change in the confirmation prompt.
    """
    if needs_confirmation(scope):
        require_yes(Confirmation(verb.replace("_", " "), f"{change} in mesh {client.mesh}?"))
    result = await send_access_op(client, await scope.signer(), verb, args, scope.timeout_s)
    return Target.agent(client).named_in(result)


def _report(
    scope: Scope, client: Client, result: OpResult, change: str, details: Mapping[str, object] | None = None
) -> int:
    """Prints the result of a change, and returns the exit status. `details` are further keys for `--json`."""
    is_dry_run = result["result"] is None
    status = OK if is_dry_run else print_failure(str(result["op"]).replace("_", " "), client.name, result)
    if scope.json:
        print_json([{**printed_row(result), **(details or {}), **({"dry_run": True} if is_dry_run else {})}])
    elif is_dry_run:
        print_text(f"would {change} in mesh {client.mesh}; nothing was sent")
    elif status == OK:
        print_text(f"{change} in mesh {client.mesh}: done")
    return status


def _grant_line(key: str, role: str) -> str:
    """Returns the `authorized_keys` line for a public key, given as a path or as text. Keeps the key's options."""
    text = key
    source = "the key given"
    if not PUBLIC_KEY_PATTERN.search(key):
        source = key
        try:
            with Path(key).open("rb") as file:
                text = decode_text(file.read(KEYFILE_MAX_BYTES), "replace")
        except OSError as error:
            raise Fail(
                USAGE, f"operators grant: {key}: {error.strerror}; specify a public key file"
            ) from error
        except ValueError as error:
            raise Fail(USAGE, f"operators grant: {key}: {error}") from error

    lines = [line.strip() for line in text.splitlines() if line.strip() and not line.strip().startswith("#")]
    if len(lines) != 1 or "PRIVATE KEY" in text:
        raise Fail(USAGE, f"operators grant: {source}: not a public key; specify the .pub file")
    try:
        line = portable_line(lines[0], role)
        grant, parsed = parse_grant(line)
    except (InvalidLine, RemoteError, LocalError) as error:
        raise Fail(USAGE, f"operators grant: {source}: {error}") from error
    if parsed.expires_s is not None and parsed.expires_s <= time.time():
        raise Fail(
            USAGE,
            f"operators grant: {source}: the key of {grant.comment} has expired; give it a later expiry-time",
        )
    return line
