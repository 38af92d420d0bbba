"""`qd status`: the console's list of trouble, read once."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import click
import msgspec

from agent.core.lists.alerts import ALERTS
from agent.core.lists.contacts import GAP, AlertGap
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.list_spec import ListSpec, Row
from agent.core.lists.listing import Listing, Query
from agent.core.lists.unwatched import UNWATCHED
from agent.core.suggested_commands import with_mesh_option
from agent.views.fleet import Fleet
from agent.views.overview import NOTED, ProblemLine, notice
from agent.views.status import (
    STATUS_LISTS,
    MeshLists,
    count_hosts,
    fleet_problems,
    gap_notes,
    plain_sentence,
    verdict,
)
from agent.views.status_lines import out_of_reach
from discovery.errors import LinkClosed, QuarterdeckError, Unreachable
from discovery.levels import level_of
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.lists import daemons_and_trouble, filter_rows
from tui.cli.mesh_client import known_meshes
from tui.client.all_nodes import first_frame
from tui.client.reconnect import retry_on_lost_link
from tui.exit_codes import FAILED, OK
from tui.ops.scope import Scope

if TYPE_CHECKING:
    from agent.core.api.watch import WatchFrame
    from tui.client.client import Client

LINES_MAX = 12


class Status(NamedTuple):
    fleet: Fleet
    troubles: list[ProblemLine]
    unwatched: list[Row]


class Entry(msgspec.Struct):
    """One trouble of one thing, as `--json` prints it."""

    node: str | None
    mesh: str | None
    subject: str
    text: str
    since_ms: int | None = None


@click.command(cls=QdCommand)
@scoped()
def status(scope: Scope) -> int:
    """Show the health of the fleet. The exit status is 0 if it is healthy, and 1 if there are problems.

    \b
    Example:
      qd status
    """
    fleet, troubles, unwatched = run_async(read_status(scope))
    wrong = [trouble for trouble in troubles if not trouble.is_note]
    notes = [trouble for trouble in troubles if trouble.is_note]
    if scope.json:
        listed = {"trouble": list(_entries(wrong)), "notes": list(_entries(notes)), "unwatched": unwatched}
        print_json({"well": not wrong, "hosts": count_hosts(fleet), **msgspec.to_builtins(listed)})
    else:
        has_several = len(fleet.meshes()) > 1 or len(scope.home.meshes()) > 1
        describe = _sentence_with_mesh if has_several else sentence
        noted = [*map(describe, notes), *gap_notes(fleet, name_meshes=has_several)]
        lines = [*map(describe, wrong), *(f"note: {note}" for note in noted)]
        if len(lines) > LINES_MAX:
            lines[LINES_MAX - 1 :] = [f"and {len(lines) - LINES_MAX + 1} more; `qd status --json` lists all"]
        print_text("\n  ".join([verdict(fleet, troubles), *lines]))
    return FAILED if wrong else OK


@retry_on_lost_link
async def read_status(scope: Scope) -> Status:
    """Returns the fleet and its troubles."""
    fleet = Fleet()
    try:
        client = await scope.attach_across(quiet=True)
    except Unreachable as error:
        fleet.fold(_outage_frame(scope, error), 0.0)
        return Status(fleet, fleet_problems(fleet, [], time.time() * 1000), [])
    async with client:
        if scope.mesh is not None:
            await known_meshes(client, scope.mesh)
        frame = await client.snapshot(scope.mesh)
        frame["meshes"] = [row for row in frame["meshes"] if scope.mesh in (None, row.get("mesh"))]
        fleet.fold(frame, 0.0)
        running = {row.mesh for row in fleet.rows.values() if row.is_host and row.present}
        meshes = await asyncio.gather(*(_read_mesh(scope, client, fleet, mesh) for mesh in sorted(running)))
        is_hidden = scope.mesh in client.connections.errors and not running
        if is_hidden and not any(row.expired for row in fleet.directory.rows.values()):
            raise client.connections.errors[str(scope.mesh)]  # nothing is known, so it isn't healthy
    for_scripts = scope.json or not is_terminal(sys.stdout)
    troubles = fleet_problems(fleet, meshes, time.time() * 1000, for_scripts=for_scripts)
    if alone := out_of_reach(fleet):
        troubles = [alone, *(each for each in troubles if each.view == "fleet" and scope.json)]
    unwatched = (row for mesh in meshes for row in mesh.lists.get(UNWATCHED.name, Listing()).rows)
    return Status(fleet, troubles, list(map(UNWATCHED.complete, unwatched)))


def _outage_frame(scope: Scope, error: Unreachable) -> WatchFrame:
    """Returns a frame in which the meshes of this command are unreachable. On a machine with a single mesh, and with
    `--via`, it raises `error`: scripts expect exit status 3 there."""
    from tui.client.attach_meshes import NoMeshAnswers
    from tui.client.mesh_dialer import MeshDialer
    from tui.client.mesh_failure import describe_failure
    from tui.model.fleet.merged_rows import merge_mesh_rows, merge_node_rows

    dialer = MeshDialer(scope.home, scope.operator_key)
    config = dialer.read_config()
    errors = error.errors if isinstance(error, NoMeshAnswers) else {scope.mesh or "": error}
    is_site_down = any(
        mesh in config.deployed and isinstance(each, Unreachable) for mesh, each in errors.items()
    )
    if scope.via is not None or len(config.names) < 2 or not is_site_down:
        raise error
    failures = {mesh: describe_failure(dialer, mesh, each) for mesh, each in errors.items()}
    return {
        "full": True,
        "rows": merge_node_rows({}, failures),
        "meshes": merge_mesh_rows({}, failures),
        "at_ms": round(time.time() * 1000),
        "gone": [],
        "events": [],
        "counters": {},
    }


async def _read_mesh(scope: Scope, attached: Client, fleet: Fleet, mesh: str) -> MeshLists:
    """Returns the lists of one mesh, from one of its own nodes if possible: other meshes may get less of them."""
    found = MeshLists({}, [])

    async def read(spec: ListSpec, client: Client) -> None:
        try:
            if spec is DAEMONS:
                found.lists[spec.name] = await daemons_and_trouble(client, mesh, usage=False)
            else:
                found.lists[spec.name] = await client.fetch(spec, Query(mesh=mesh))
        except LinkClosed:
            raise
        except QuarterdeckError as error:
            found.note_unknown(spec.name, mesh, error)

    specs = list(STATUS_LISTS)
    client = attached
    try:
        client = await attached.in_mesh(mesh)
        if mesh not in fleet.alert_gaps:
            fleet.alert_gaps[mesh] = AlertGap.read((await first_frame(client)).get(GAP))
    except QuarterdeckError as error:
        specs = [spec for spec in specs if spec.other_meshes == "observe"]
        found.unknown.append(notice(NOTED, "", f"checks and jobs of mesh {mesh} are unknown: {error}", mesh))
    await asyncio.gather(*(read(spec, client) for spec in specs))
    found.unknown.extend(_older_view(client, fleet))
    if scope.mesh is not None and ALERTS.name in found.lists:
        from agent.spec.builtin_alerts import MESH_DOWN

        alerts = found.lists[ALERTS.name].of_type(ALERTS.row)
        # `mesh down` is about another mesh.
        filter_rows(alerts, lambda alert: not (alert.builtin and alert.name == MESH_DOWN.name))
        found.lists[ALERTS.name] = alerts
    return found


def _older_view(client: Client, fleet: Fleet) -> list[ProblemLine]:
    """Returns a note if the agent that answers is older than a host of its mesh, whose spec it may be unable to read."""
    hosts = (row for row in fleet.rows.values() if row.is_host and row.present and row.mesh == client.mesh)
    newer = sorted(row.name for row in hosts if level_of(row.data) > level_of(client.hello))
    if not newer:
        return []
    why = f"reported by {client.name}, which is older than {newer[0]}; use --via {newer[0]}"
    return [ProblemLine(NOTED, "", ("newer checks",), "may be missing", reason=why, is_blind_spot=True)]


def sentence(trouble: ProblemLine) -> str:
    return plain_sentence(trouble) + "; nothing is sent" * trouble.is_unsent


def _sentence_with_mesh(trouble: ProblemLine) -> str:
    """Returns the sentence with the mesh that it is about: two meshes may use the same names."""
    meshes = sorted({case.mesh for case in trouble.cases} - {""})
    if len(meshes) != 1 or trouble.view == "meshes":
        return sentence(trouble)
    return f"{with_mesh_option(sentence(trouble), meshes[0])} (mesh {meshes[0]})"


def _entries(troubles: list[ProblemLine]) -> Iterator[Entry]:
    for trouble in troubles:
        if not trouble.cases:
            yield Entry(
                None, None, ", ".join(trouble.names) or trouble.brief or trouble.what, sentence(trouble)
            )
        for case in trouble.cases:
            alone = replace(trouble, names=(case.title,), reason=case.reason, cases=(case,))
            if not trouble.names:  # a notice has the whole sentence in each case
                alone = replace(trouble, what=case.reason)
            text = sentence(trouble if len(trouble.cases) == 1 else alone)
            since_ms = None if case.since_ms is None else round(case.since_ms)
            yield Entry(case.node or None, case.mesh or None, case.subject, text, since_ms)
