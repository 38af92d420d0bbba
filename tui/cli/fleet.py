"""`qd daemons`, `qd failures`, `qd chains`: ask every node. Nodes that don't answer are named and don't hide the
others."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from agent.core.unanswered import Unanswered
from discovery.errors import QuarterdeckError
from tui.cli.common import Scope, document, out, run, say, scoped
from tui.cli.mesh_client import known_meshes, tell_hidden

if TYPE_CHECKING:
    from tui.client.client import Client

DAEMON_KEYS = (
    *("name", "node", "mesh", "state", "health", "reason", "saturation", "restarts", "until_ms", "pid"),
    *("age_ms", "errors_per_min", "last_error", "snapshot_from", "snapshot_age_ms"),
)
"""Keys of each daemon that `qd daemons` always prints, before any others."""
FAILURE_KEYS = (
    *("at_ms", "age_ms", "node", "mesh", "source", "action", "target", "reason", "retry_after_ms"),
    "from_replica",
)


@click.command()
@scoped(
    "all",
    all="With --json: include daemons that should run and don't, and those of dead nodes; their `state` is null. The "
    "table always has them.",
)
def daemons(scope: Scope) -> None:
    """List all daemons: the programs that the spec runs, with their state and health.

    \b
    Example:
      qd daemons
    """
    run(_show(scope, "daemons", DAEMON_KEYS, absent=scope.more["all"] or not scope.json))


@click.command()
@scoped()
def failures(scope: Scope) -> None:
    """List recent failures on all nodes, also on dead ones.

    \b
    Example:
      qd failures
    """
    run(_show(scope, "failures", FAILURE_KEYS))


@click.command()
@scoped()
def chains(scope: Scope) -> None:
    """List the chains and stored files of a mesh, and which nodes have copies.

    A chain is a log that several nodes keep. `qd put` stores files.

    \b
    Example:
      qd chains
    """
    run(_chains(scope))


async def _chains(scope: Scope) -> None:
    from tui.cli.text_table import chains_table

    async with await scope.attach() as client:
        answer = await client.chains(scope.mesh)
    if scope.json:
        document(answer["rows"])
    else:
        out(chains_table(answer["rows"]))
    tell_silent(answer)


async def _show(scope: Scope, what: str, keys: Sequence[str], **more: Any) -> None:
    from tui.cli.text_table import daemons_table, failures_table

    async with await scope.attach() as client:
        if scope.mesh is not None:
            await known_meshes(client, scope.mesh)
        answer = await getattr(client, what)(scope.mesh, **more)
        if not answer["rows"]:
            await tell_hidden(client, scope.mesh)
    rows = [with_promised_keys(row, keys) for row in answer["rows"]]
    if scope.json:
        document(rows)
    else:
        out((daemons_table if what == "daemons" else failures_table)(rows))
    tell_silent(answer)


async def daemons_and_trouble(client: Client, mesh: str | None) -> dict[str, Any]:
    """Returns all daemons, and the units and containers that are in trouble, as the console's view shows them.
    `silent` names nodes that didn't report their daemons; a node of another mesh may keep its units to itself."""
    from agent.core.views.services import with_services

    daemons, services = await client.daemons(mesh, absent=True), list[Any]()
    with contextlib.suppress(QuarterdeckError):  # an agent of an earlier build tells of daemons alone
        services = (await client.services(mesh))["rows"]
    return with_services(daemons, services)


def with_promised_keys(row: Mapping[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    """Returns a row with all promised keys, first and in their order."""
    return {**{key: row.get(key) for key in keys}, **row}


def tell_silent(*answers: Mapping[str, Any]) -> None:
    """Names nodes that didn't answer, and why, on stderr."""
    for line in Unanswered.read(*answers).lines():
        say(line)
