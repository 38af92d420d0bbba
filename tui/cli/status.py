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

from agent.core.lists import LISTS, WATCHED
from agent.core.lists.alerts import ALERTS
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.list_spec import ListSpec, Row
from agent.core.lists.listing import Listing, Query
from agent.core.lists.unwatched import UNWATCHED
from agent.views.fleet import Fleet
from agent.views.plain_text import without_signs
from agent.views.registry import LIST_VIEWS
from agent.views.spans import line_text
from discovery.errors import LinkClosed, QuarterdeckError, Refused
from discovery.wording import counted
from tui.cli.common import document, is_terminal, out, run, scoped
from tui.cli.lists import daemons_and_trouble
from tui.cli.mesh_client import connect_to_mesh, known_meshes
from tui.client.all_nodes import all_nodes, watch
from tui.client.reconnect import retry_on_lost_link
from tui.exit_codes import FAILED, OK
from tui.model.overview import NOTED, WAITING, TroubleLine, all_is_well, notice, overview
from tui.model.status_lines import out_of_reach, ranked_notices
from tui.model.trouble_text import trouble_sentence
from tui.ops.scope import Scope

if TYPE_CHECKING:
    from tui.client.client import Client

SENTENCE_CELLS = 500
"""Width of the sentence about a trouble; the terminal breaks the line."""
LINES_MAX = 12


class Status(NamedTuple):
    fleet: Fleet
    troubles: list[TroubleLine]
    unwatched: list[Row]


class MeshLists(NamedTuple):
    lists: dict[str, Listing]
    unknown: list[TroubleLine]
    """A notice for each list that could not be read."""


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
    hosts = sum(row.is_host for row in {**fleet.away, **fleet.rows}.values())
    if scope.json:
        listed = {"trouble": list(_entries(wrong)), "notes": list(_entries(notes)), "unwatched": unwatched}
        document({"well": not wrong, "hosts": hosts, **msgspec.to_builtins(listed)})
    else:
        count = sum(len(trouble.cases) or 1 for trouble in wrong)
        lines = [*map(sentence, wrong), *(f"note: {sentence(note)}" for note in notes)]
        if fleet.alert_gap and not out_of_reach(fleet):
            lines.append(f"note: {fleet.alert_gap.sentence}")
        if len(lines) > LINES_MAX:
            lines[LINES_MAX - 1 :] = [f"and {len(lines) - LINES_MAX + 1} more; `qd status --json` lists all"]
        verdict = counted(count, "problem") if wrong else all_is_well(notes)
        out("\n  ".join([f"{counted(hosts, 'host')}: {verdict}", *lines]))
    return FAILED if wrong else OK


@retry_on_lost_link
async def read_status(scope: Scope) -> Status:
    """Returns the fleet and its troubles. A list or a running node that gives no answer is a trouble, too."""
    fleet = Fleet()
    async with await scope.attach() as client:
        if scope.mesh is not None:
            await known_meshes(client, scope.mesh)
        async with contextlib.aclosing(watch(client, scope.mesh)) as frames:
            first = await anext(frames)
        fleet.fold({**first, "rows": (await all_nodes(client, scope.mesh))["rows"]}, 0.0)
        running = {row.name: row.mesh for row in fleet.rows.values() if row.is_host and row.present}
        meshes = await asyncio.gather(
            *(_read_mesh(scope, client, mesh) for mesh in sorted(set(running.values())))
        )

    def rows(name: str) -> list[Any]:
        answers = [mesh.lists[name] for mesh in meshes if name in mesh.lists]
        given = [row for found in answers for row in (*found.rows, *LISTS[name].more_rows(found.more))]
        return LIST_VIEWS[name].items(given, 0.0)

    found = [trouble for mesh in meshes for trouble in mesh.unknown]
    silent = {name for mesh in meshes for name in mesh.lists.get(DAEMONS.name, Listing()).missing.silent}
    if names := sorted(silent & running.keys()):
        found.append(TroubleLine(WAITING, "degraded", tuple(names), "did not answer", "nodes"))
    troubles = overview(
        [*fleet.rows.values(), *fleet.away.values()],
        0.0,
        meshes=fleet.directory.rows,
        lists={name: rows(name) for name in WATCHED},
        alerts=rows(ALERTS.name),
        notes=[*ranked_notices(fleet, time.time() * 1000, "`qd update NODE`"), *found],
        for_scripts=scope.json or not is_terminal(sys.stdout),
    )
    if alone := out_of_reach(fleet):
        troubles = [alone, *(each for each in troubles if each.view == "fleet" and scope.json)]
    unwatched = (row for mesh in meshes for row in mesh.lists.get(UNWATCHED.name, Listing()).rows)
    return Status(fleet, troubles, list(map(UNWATCHED.complete, unwatched)))


async def _read_mesh(scope: Scope, attached: Client, mesh: str) -> MeshLists:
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
            rank = NOTED if isinstance(why, Refused) else WAITING  # an older agent, or a key that may not ask
            found.unknown.append(
                notice(rank, "", f"{spec.name} of mesh {mesh} are unknown: {why}", spec.name)
            )

    specs = [LISTS[name] for name in (*WATCHED, ALERTS.name)]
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
    return found


def sentence(trouble: TroubleLine) -> str:
    text = without_signs(line_text(trouble_sentence(trouble, SENTENCE_CELLS)).replace("…", "..."))
    return text + "; nothing is sent" * trouble.is_unsent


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
