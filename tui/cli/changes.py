"""`qd changes`: what changed on hosts, also on those that are gone."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from discovery.errors import Refused
from tui.cli.common import Scope, document, node_names, out, run, say, scoped
from tui.cli.fleet import tell_silent, with_promised_keys
from tui.cli.targets import is_term, select_targets
from tui.cli.time_options import time_option

if TYPE_CHECKING:
    from tui.client.client import Client
    from tui.ops.sender import TargetResolver

CHANGE_KEYS = ("at_ms", "node", "mesh", "kind", "subject", "from", "to", "by", "text")
"""Keys of each change that `qd changes` always prints, before any others."""


@click.command()
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=node_names)
@time_option("since", "Only what changed from this time on", "24h")
@scoped()
def changes(scope: Scope, nodes: tuple[str, ...], since: int | None) -> None:
    """Show what changed on hosts, oldest first: packages, files in /etc, systemd units, and what operators did.

    It also shows new kernels, network addresses, disks, and images of containers. Changes are kept for 30 days.

    NODE: the name of a node, which can be dead, or a filter such as tag.zone=a.

    \b
    Example:
      qd changes web-1 --since 2h
    """
    run(_changes(scope, nodes, since))


async def _changes(scope: Scope, nodes: Sequence[str], since_ms: int | None) -> None:
    from tui.ops.sender import TargetResolver

    async with TargetResolver(scope.home, scope.via, scope.mesh, scope.operator_key, say) as resolver:
        asked = (
            await _select(resolver, nodes, scope.mesh) if nodes else [(await resolver.of(scope.mesh), None)]
        )
        answers = await asyncio.gather(*(client.changes(scope.mesh, ids, since_ms) for client, ids in asked))
    rows = [with_promised_keys(row, CHANGE_KEYS) for answer in answers for row in answer["rows"]]
    rows.sort(key=lambda row: row["at_ms"] or 0)
    if scope.json:
        document(rows)
    else:
        out(changes_table(rows))
    tell_silent(*answers)
    for note in [note for each in answers if not each.get("old_builds") for note in each.get("notes") or ()]:
        say(f"{note.get('node')}: {note.get('text')}")  # agents of 0.3.0 name old nodes only here


async def _select(
    resolver: TargetResolver, nodes: Sequence[str], mesh: str | None
) -> list[tuple[Client, list[str] | None]]:
    """Returns the ids of the selected nodes, dead ones too, by the client that knows their changes."""
    found: list[tuple[Client, str, str, str]] = []
    if any(map(is_term, nodes)):
        selection = await select_targets(resolver, "changes", nodes, mesh, acts=False)
        near = [await resolver.near(target) for target in selection.targets]
        found = [(target.client, target.id, target.name, target.mesh) for target in near]
    for name in () if found else nodes:
        try:
            target = await resolver.near(await resolver.resolve(name))
            found.append((target.client, target.id, target.name, target.mesh))
        except Refused as why:
            if why.code != "gone":
                raise
            client, missing = await resolver.missing(name)
            found.append((client, str(missing["id"]), str(missing["name"]), str(missing["mesh"])))
    by_client: dict[int, tuple[Client, list[str] | None]] = {}
    for client, node, name, its_mesh in found:
        if its_mesh != client.mesh:
            raise Refused(
                "unknown_mesh",
                f"{name}: only nodes of its mesh {its_mesh} know its changes; name one with --via",
            )
        ids = by_client.setdefault(id(client), (client, []))[1]
        assert ids is not None
        ids.append(node)
    return list(by_client.values())


def changes_table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Formats changes for people."""
    from agent.core.views.formatting import date
    from tui.cli.text_table import table

    if not rows:
        return "no changes"
    return table(
        ["AT", "NODE", "KIND", "CHANGE", "BY"],
        [[date(row["at_ms"]), row["node"], row["kind"], row["text"], row["by"] or ""] for row in rows],
    )
