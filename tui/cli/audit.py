"""`qd audit` and `qd operators`: what was done, and who may do what."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agent.core.lists.contacts import CONTACTS
from agent.core.lists.listing import Listing
from agent.core.lists.operators import OPERATORS, ListedOperator
from agent.core.lists.secrets import SECRETS
from agent.core.lists.specs import SPECS
from discovery import levels
from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError
from discovery.wording import counted
from tui.cli.common import document, out, run, scoped
from tui.cli.help_layout import QdCommand, QdGroup
from tui.cli.lists import print_list, read_list, say_missing
from tui.cli.mesh_choice import choose_mesh, is_for_script, mesh_choices, say_omitted
from tui.cli.send_op import print_failure, printed_row, send_op
from tui.client.reconnect import retry_on_lost_link
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, say

if TYPE_CHECKING:
    from agent.core.api.audit import AuditRecord
    from tui.client.client import Client

KEYFILE_MAX_BYTES = 64 * 1024
KEY_ITSELF = re.compile(r"(^|\s)(ssh|ecdsa|sk)-\S+ AAAA")
"""Matches a public key, as opposed to the name of a key file."""


# --- audit


@click.command(cls=QdCommand)
@click.option(
    "--export",
    "place",
    metavar="DIR",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write each signed command to this folder, so that ssh-keygen can verify it.",
)
@scoped()
def audit(scope: Scope, place: Path | None) -> None:
    """List the signed commands of a mesh, and those that were refused, oldest first.

    \b
    Example:
      qd audit
    """
    run(_audit(scope, place))


@retry_on_lost_link
async def _audit(scope: Scope, place: Path | None) -> None:
    async with await scope.attach() as client:
        _of_mesh(client, scope.mesh, "audit")
        rows, gaps = await read_audit(scope, client, with_bytes=place is not None)
    for line in gaps.missing.lines():
        say(f"{line}; what was run, copied or refused there may be missing")
    say_missing(Listing(notes=gaps.notes))
    if place is not None:
        from agent.chain.admin.audit_rows import export

        count = export(rows, place)
        say(
            f"{counted(count, 'signed command')} of {len(rows)} rows written to {place}; see {place / 'README'}"
        )
    if scope.json:
        document([_json_row(row) for row in rows])
    elif place is None:
        out(audit_table(rows, with_mesh=bool(mesh_choices(scope)) and not is_for_script(scope)))


async def read_audit(
    scope: Scope, client: Client, mesh: str | None = None, *, with_bytes: bool = False
) -> tuple[list[AuditRecord], Listing]:
    """Returns the signed commands of all meshes, oldest first, and a listing that says which are missing.

    A script or an export gets one mesh, as in 0.5.0.
    """
    from tui.client.mesh_requests import ask_meshes

    meshes = await client.mesh_names()
    covers_several = mesh is None and len(meshes) != 1
    if not covers_several or with_bytes or is_for_script(scope):
        if covers_several:
            say_omitted(scope, client.mesh)
        log = await client.audit(mesh, with_bytes=with_bytes)
        return log["rows"], Listing.join(log)
    responses = await ask_meshes(meshes, client.audit)
    gaps = Listing.join(*responses.results.values(), Listing(missing=responses.missing()))
    rows: list[AuditRecord] = [
        {**row, "mesh": name} for name, log in responses.results.items() for row in log["rows"]
    ]
    return sorted(rows, key=lambda row: row.get("at_ms") or 0), gaps


def _json_row(row: AuditRecord) -> dict[str, object]:
    """Returns a record as `--json` prints it: with every documented key, and without the signed bytes."""
    from agent.chain.admin.audit_rows import COLUMNS
    from agent.views.command_outcome import exit_status

    keys = (key for key in (*COLUMNS, *row, "subject") if key not in ("message", "signature"))
    return {key: row.get(key) for key in keys} | {"status": exit_status(row)}


def audit_table(rows: Sequence[AuditRecord], with_mesh: bool = False) -> str:
    """Formats audit rows for people."""
    from agent.core.formatting import UNKNOWN, date, number
    from agent.views.command_outcome import failure_text
    from tui.cli.text_table import table

    if not rows:
        return "nothing recorded"
    verified = {True: "verified", False: "NOT VERIFIED", None: UNKNOWN}
    titles = ["AT", "OP", "TARGET", "OPERATOR", "RESULT", "SIGNATURE", "REASON"]
    if with_mesh:
        titles.insert(1, "MESH")
    lines = []
    for row in rows:
        cells = [
            date(number(row.get("at_ms"))),
            str(row.get("op") or UNKNOWN),
            str(row.get("target") or UNKNOWN),
            str(row.get("operator") or UNKNOWN),
            failure_text(row) or str(row.get("result") or UNKNOWN),
            verified.get(row.get("verified"), UNKNOWN),
            ": ".join(str(text) for text in (row.get("subject"), row.get("reason")) if text),
        ]
        if with_mesh:
            cells.insert(1, str(row.get("mesh") or UNKNOWN))
        lines.append(cells)
    return table(titles, lines)


# --- operators


@click.group(cls=QdGroup, invoke_without_command=True)
@scoped()
@click.pass_context
def operators(ctx: click.Context, scope: Scope) -> None:
    """List the operator keys of a mesh. `grant` and `revoke` change the list.

    \b
    Example:
      qd operators
    """
    if ctx.invoked_subcommand is None:
        print_list(scope, OPERATORS, run(read_list(scope, OPERATORS)))


@operators.command("grant")
@click.argument("key", metavar="KEY")
@click.option(
    "--role",
    type=click.Choice(("append", "observe", "operate", "admin")),
    required=True,
    help="append: only add records to chains, for programs. observe: read-only. operate: also act on nodes, "
    "services and alerts. admin: also run commands, copy files, and change the spec, keys and permissions.",
)
@scoped("yes", "timeout")
def grant(scope: Scope, key: str, role: str) -> None:
    """Grant the public key KEY a role in the mesh.

    KEY: its file, or the key itself in quotes ('ssh-ed25519 AAAA… ops@laptop').

    \b
    Example:
      qd operators grant ~/.ssh/id_ed25519.pub --role operate
    """
    line = _grant_line(key, role)
    change = f"grant the role {role} to {key if KEY_ITSELF.search(key) is None else line.split()[-1]} in"
    raise click.exceptions.Exit(run(_change(choose_mesh(scope), "grant_operator", {"line": line}, change)))


@operators.command("revoke")
@click.argument("who", metavar="KEY")
@click.option("--from-now", is_flag=True, help="Everything that KEY has signed so far stays valid.")
@scoped("yes", "timeout")
def revoke(scope: Scope, who: str, from_now: bool) -> None:
    """Revoke KEY's access to one mesh. A revoked key can't be granted access again.

    KEY: its fingerprint, or its name as `qd operators` shows it. Any of the key's commands that the responding node
    hasn't received yet become invalid on all nodes, even if they arrive later. If that includes the active spec, the
    previous spec becomes active again. Contacts and secrets that the key created are kept and listed.

    \b
    Example:
      qd operators revoke ops@laptop
    """
    raise click.exceptions.Exit(run(_revoke(choose_mesh(scope), who, from_now)))


async def _revoke(scope: Scope, who: str, from_now: bool) -> int:
    async with await scope.attach() as client:
        _of_mesh(client, scope.mesh, "operators")
        rows = [row for row in (await client.fetch(OPERATORS)).typed_rows() if not row.revoked]
        made = await _made_by(client, who, rows)
    found = [row for row in rows if who in (row.fingerprint, row.comment)]
    if not found:
        known = ", ".join(sorted(str(row.comment) for row in rows))
        raise Fail(USAGE, f"operators revoke: {who}: no such key in the mesh; known keys: {known or 'none'}")
    if len(found) > 1:
        keys = ", ".join(row.fingerprint for row in found)
        raise Fail(USAGE, f"operators revoke: {who}: several keys have that name; use a fingerprint: {keys}")
    last = found[0].last
    if not from_now and last is None:
        last = [0, 0, "0" * 16, 0]
    args = {"fingerprint": found[0].fingerprint, "last": None if from_now else last}
    status = await _change(scope, "revoke_operator", args, f"revoke all access for {who} in", made)
    await _say_remaining_roles(scope, found[0])
    return status


async def _say_remaining_roles(scope: Scope, revoked: ListedOperator) -> None:
    """Names the other meshes of this machine in which a revoked key still has a role."""
    everywhere = replace(scope, mesh=None, via=None)
    if not mesh_choices(everywhere):
        return
    try:
        async with await everywhere.attach() as client:
            rows = (await client.fetch(OPERATORS)).typed_rows()
    except QuarterdeckError as error:
        say(f"the key may still have a role in other meshes: {error}")
        return
    for row in rows:
        is_same_key = row.fingerprint == revoked.fingerprint
        if is_same_key and not row.revoked and row.mesh != revoked.mesh:
            command = f"qd operators revoke {row.fingerprint} --mesh {row.mesh}"
            say(f"the key still has the role {row.role} in mesh {row.mesh}; run `{command}`")


async def _made_by(client: Client, who: str, operators: Sequence[ListedOperator]) -> dict[str, list[str]]:
    """Returns the names of what a key has stored and what outlasts its rights, by the list that has them."""
    keys = {row.fingerprint for row in operators if who in (row.fingerprint, row.comment)}
    if not levels.supports(client.hello, levels.SECRETS):
        return {}
    contacts = (await client.fetch(CONTACTS)).typed_rows()
    secrets = (await client.fetch(SECRETS)).typed_rows()
    made = {
        CONTACTS.name: [contact.name for contact in contacts if keys.intersection(contact.keys)],
        SECRETS.name: [secret.name for secret in secrets if keys.intersection(secret.keys)],
    }
    specs = (row for row in (await client.fetch(SPECS)).typed_rows() if row.fingerprint in keys)
    windows = [name for row in specs for name in row.windows]
    return made | ({"patch": windows} if windows else {})


async def _change(
    scope: Scope,
    verb: str,
    args: Mapping[str, object],
    change: str,
    made: Mapping[str, list[str]] | None = None,
) -> int:
    """Signs a change of the list of operators and has the answering node commit it. `change` describes it, up to the name of
    the mesh. `made`: as of `_made_by`, for a key that is revoked."""
    from tui.ops.sender import Target

    async with await scope.attach() as client:
        _of_mesh(client, scope.mesh, "operators")
        (result,) = await send_op(
            scope, verb, [(Target.agent(client), args)], f"{change} mesh {client.mesh}?"
        )
    status = print_failure(verb.replace("_", " "), client.name, result)
    if scope.json:
        document([printed_row(result) | ({} if made is None else {"made": made})])
    elif not status:
        out(f"{change} mesh {client.mesh}: done")
        for kind, names in (made or {}).items():
            if kind == "patch":
                out(
                    f"[[patch]] entries created by this key: {', '.join(names)}; an admin has to apply the spec again"
                )
            elif names:
                out(
                    f"{kind} created by this key remain active: {', '.join(names)}; replace or remove them with `qd {kind}`"
                )
    return status


def _grant_line(key: str, role: str) -> str:
    """Returns the `authorized_keys` line for a public key, given as a file or as text. Keeps options in front of the
    key."""
    from agent.chain.admin.admin_state import parse_grant
    from agent.core.ops.operators_file import VoidLine, portable_line
    from agent.process.system.textfiles import decode_text

    text, what = key, "the key given"
    if not KEY_ITSELF.search(key):
        what = key
        try:
            with Path(key).open("rb") as file:
                text = decode_text(file.read(KEYFILE_MAX_BYTES), "replace")
        except OSError as error:
            raise Fail(
                USAGE, f"operators grant: {key}: {error.strerror}; specify a public key file"
            ) from error
    lines = [line.strip() for line in text.splitlines() if line.strip() and not line.strip().startswith("#")]
    if len(lines) != 1 or "PRIVATE KEY" in text:
        raise Fail(USAGE, f"operators grant: {what}: not a public key; specify the .pub file")
    try:
        line = portable_line(lines[0], role)
        grant, parsed = parse_grant(line)
    except (VoidLine, RemoteError, LocalError) as error:
        raise Fail(USAGE, f"operators grant: {what}: {error}") from error
    if parsed.expires_s is not None and parsed.expires_s <= time.time():
        raise Fail(
            USAGE,
            f"operators grant: {what}: the key of {grant.comment} has expired; give it a later expiry-time",
        )
    return line


def _of_mesh(client: Client, mesh: str | None, what: str) -> None:
    if mesh is not None and client.mesh != mesh:
        raise Refused(
            "unknown_mesh",
            f"{what}: {client.name} is a node of mesh {client.mesh}; name a node of {mesh} with --via",
        )
