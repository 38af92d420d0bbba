"""`qd admit`: lists the nodes that no admin has signed for, and admits one."""

from typing import TypedDict

import click

from tui.cli.common import needs_confirmation, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh
from tui.cli.send_op import require_yes
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice, require_mesh
from tui.prompts import Confirmation
lazy from agent.protocol.api.access import MEMBERS
lazy from agent.protocol.ops.access_args import Admitted
lazy from discovery.rpc import Empty
lazy from tui.cli.text_table import table
lazy from tui.client.client import Client
lazy from tui.ops.admit_nodes import admit_nodes, id_of, right_of_name, verified_access


class Candidate(TypedDict):
    """A row of `qd admit --json`."""

    name: str
    mesh: str
    id: str
    state: str
    kind: str | None
    addr: str | None


@click.command(cls=QdCommand)
@click.argument("name", required=False, metavar="[NAME]")
@scoped("yes", "timeout")
def admit(scope: Scope, name: str | None) -> None:
    """List the nodes that wait for admission, or admit the node NAME.

    A node waits after `qd rekey`, or if it has only a copy of the mesh key. `qd deploy` and invitations admit their
    hosts themselves. The list also has the members from before an upgrade that no admin has signed for yet.

    NAME: a name or id from the list. A node chooses its own name, so check its address. The node may hold all secrets,
    unless an earlier node of that name had --no-secrets.

    \b
    Example:
      qd admit web-3
    """
    run_async(_admit(choose_mesh(scope, changes=name is not None), name))


async def _admit(scope: Scope, name: str | None) -> None:
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "admit")
        unsigned = await client.ask(MEMBERS, Empty())
        # A node that one host has inherited can wait at another.
        by_key = {
            node.pub: Candidate(
                name=node.name,
                mesh=client.mesh,
                id=id_of(node.pub),
                state=state,
                kind=node.kind or None,
                addr=node.addr or None,
            )
            for state, nodes in (("waiting", unsigned.waiting), ("inherited", unsigned.inherited))
            for node in nodes
        }
        if name is None:
            _print_list(scope, sorted(by_key.values(), key=lambda row: row["name"]))
        else:
            pub = _choose(name, by_key)
            await _sign(scope, client, pub, by_key[pub])


def _print_list(scope: Scope, rows: list[Candidate]) -> None:
    if scope.json:
        print_json(rows)
    elif rows:
        cells = [
            (row["name"], row["id"], row["state"], row["kind"] or "-", row["addr"] or "-") for row in rows
        ]
        print_text(table(("NAME", "ID", "STATE", "KIND", "ADDRESS"), cells))
    else:
        print_notice("no node waits for admission")


def _choose(name: str, by_key: dict[bytes, Candidate]) -> bytes:
    """Returns the key of the one node with this id or name. Ids take precedence, because a node can take any name."""
    by_id = [pub for pub, row in by_key.items() if row["id"] == name]
    matches = by_id or [pub for pub, row in by_key.items() if row["name"] == name]
    if not matches:
        raise Fail(USAGE, f"admit {name}: no such node waits; start its agent, and see `qd admit`")
    if len(matches) > 1:
        nodes = ", ".join(f"{by_key[pub]['id']} at {by_key[pub]['addr'] or 'no address'}" for pub in matches)
        raise Fail(USAGE, f"admit {name}: several nodes have that name; give the id of one: {nodes}")
    return matches[0]


async def _sign(scope: Scope, client: Client, pub: bytes, row: Candidate) -> None:
    name = row["name"]
    has_secrets = (
        row["state"] == "inherited" or right_of_name(await verified_access(client), name) is not False
    )
    rights = "with all secrets" if has_secrets else "without secrets, like the former node of that name"
    if needs_confirmation(scope):
        place = f" at {row['addr']}" if row["addr"] else ""
        effect = f"{name} ({row['id']}){place} joins {client.mesh}, {rights}"
        require_yes(Confirmation("admit", "admit it?", [effect]))
    # None lets the host's next deployment apply the default.
    await admit_nodes(scope, client, [Admitted(pub, name, None if has_secrets else False)])
    if scope.json:
        print_json([{**row, "state": "admitted"}])
    else:
        print_text(f"{name}: admitted to {client.mesh}, {rights}")
