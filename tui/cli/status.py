"""`qd status`: the console's list of trouble, read once."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import click
import msgspec

from agent.core.lists.daemons import DAEMONS
from agent.core.lists.list_spec import ListSpec, Row
from agent.core.lists.listing import Listing, Query
from agent.core.lists.unwatched import UNWATCHED
from agent.views.fleet import Fleet
from agent.views.overview import NOTED, TroubleLine, notice
from agent.views.status import (
    STATUS_LISTS,
    MeshLists,
    count_hosts,
    fleet_troubles,
    gap_notes,
    plain_sentence,
    verdict,
)
from agent.views.status_lines import out_of_reach
from discovery.errors import LinkClosed, QuarterdeckError
from discovery.levels import level_of
from tui.cli.common import document, is_terminal, out, run, scoped
from tui.cli.lists import daemons_and_trouble
from tui.cli.mesh_client import connect_to_mesh, known_meshes
from tui.client.all_nodes import all_nodes, watch
from tui.client.reconnect import retry_on_lost_link
from tui.exit_codes import FAILED, OK
from tui.ops.scope import Scope

if TYPE_CHECKING:
    from tui.client.client import Client

LINES_MAX = 12


class Status(NamedTuple):
    fleet: Fleet
    troubles: list[TroubleLine]
    unwatched: list[Row]


class Entry(msgspec.Struct):
    """One trouble of one thing, as `--json` prints it."""

    node: str | None
    mesh: str | None
    subject: str
    text: str
    since_ms: int | None = None


@click.command()
@scoped()
def status(scope: Scope) -> int:
    """Say whether all is well (exit status 0), or what is wrong (1).

    \b
    Example:
      qd status
    """
    fleet, troubles, unwatched = run(read_status(scope))
    wrong = [trouble for trouble in troubles if not trouble.is_note]
    notes = [trouble for trouble in troubles if trouble.is_note]
    if scope.json:
        listed = {"trouble": list(_entries(wrong)), "notes": list(_entries(notes)), "unwatched": unwatched}
        document({"well": not wrong, "hosts": count_hosts(fleet), **msgspec.to_builtins(listed)})
    else:
        noted = [*map(sentence, notes), *gap_notes(fleet)]
        lines = [*map(sentence, wrong), *(f"note: {note}" for note in noted)]
        if len(lines) > LINES_MAX:
            lines[LINES_MAX - 1 :] = [f"and {len(lines) - LINES_MAX + 1} more; `qd status --json` lists all"]
        out("\n  ".join([verdict(fleet, troubles), *lines]))
    return FAILED if wrong else OK


@retry_on_lost_link
async def read_status(scope: Scope) -> Status:
    """Returns the fleet and its troubles."""
    fleet = Fleet()
    async with await scope.attach() as client:
        if scope.mesh is not None:
            await known_meshes(client, scope.mesh)
        async with contextlib.aclosing(watch(client, scope.mesh)) as frames:
            first = await anext(frames)
        fleet.fold({**first, "rows": (await all_nodes(client, scope.mesh))["rows"]}, 0.0)
        running = {row.mesh for row in fleet.rows.values() if row.is_host and row.present}
        meshes = await asyncio.gather(*(_read_mesh(scope, client, fleet, mesh) for mesh in sorted(running)))
    for_scripts = scope.json or not is_terminal(sys.stdout)
    troubles = fleet_troubles(fleet, meshes, time.time() * 1000, for_scripts=for_scripts)
    if alone := out_of_reach(fleet):
        troubles = [alone, *(each for each in troubles if each.view == "fleet" and scope.json)]
    unwatched = (row for mesh in meshes for row in mesh.lists.get(UNWATCHED.name, Listing()).rows)
    return Status(fleet, troubles, list(map(UNWATCHED.complete, unwatched)))


async def _read_mesh(scope: Scope, attached: Client, fleet: Fleet, mesh: str) -> MeshLists:
    """Returns the lists of one mesh, from one of its own nodes if possible: other meshes may get less of them."""
    found = MeshLists({}, [])

    async def read(spec: ListSpec[Any], client: Client) -> None:
        try:
            found.lists[spec.name] = await (
                daemons_and_trouble(client, mesh) if spec is DAEMONS else client.fetch(spec, Query(mesh=mesh))
            )
        except LinkClosed:
            raise
        except QuarterdeckError as why:
            found.note_unknown(spec.name, mesh, why)

    specs = list(STATUS_LISTS)
    async with contextlib.AsyncExitStack() as stack:
        client = attached
        try:
            if mesh != attached.mesh:
                client = await stack.enter_async_context(await connect_to_mesh(scope, mesh))
        except QuarterdeckError as why:
            specs = [spec for spec in specs if spec.other_meshes == "observe"]
            found.unknown.append(
                notice(NOTED, "", f"checks and jobs of mesh {mesh} are unknown: {why}", mesh)
            )
        await asyncio.gather(*(read(spec, client) for spec in specs))
        found.unknown.extend(_older_view(client, fleet))
    return found


def _older_view(client: Client, fleet: Fleet) -> list[TroubleLine]:
    """Returns a note if the agent that answers is older than a host of its mesh, whose spec it may be unable to read."""
    hosts = (row for row in fleet.rows.values() if row.is_host and row.present and row.mesh == client.mesh)
    newer = sorted(row.name for row in hosts if level_of(row.data) > level_of(client.hello))
    if not newer:
        return []
    why = f"{client.name} answers, and is older than {newer[0]}; ask with --via {newer[0]}"
    return [TroubleLine(NOTED, "", ("newer checks",), "may be missing", reason=why, is_blind_spot=True)]


def sentence(trouble: TroubleLine) -> str:
    return plain_sentence(trouble) + "; nothing is sent" * trouble.is_unsent


def _entries(troubles: list[TroubleLine]) -> Iterator[Entry]:
    for trouble in troubles:
        if not trouble.cases:
            yield Entry(
                None, None, ", ".join(trouble.names) or trouble.brief or trouble.what, sentence(trouble)
            )
        for case in trouble.cases:
            alone = replace(trouble, names=(case.title,), reason=case.reason, cases=(case,))
            text = sentence(trouble if len(trouble.cases) == 1 else alone)
            since_ms = None if case.since_ms is None else round(case.since_ms)
            yield Entry(case.node or None, case.mesh or None, case.subject, text, since_ms)
