"""`qd status`: prints the current problems of the fleet, as the console's overview shows them."""

import asyncio
import logging
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import click
import msgspec

from agent.protocol.lists.alerts import ALERTS, ListedAlert
from agent.protocol.lists.contacts import GAP, AlertGap
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.list_spec import ListSpec, Row
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.unwatched import UNWATCHED
from agent.text.suggested_commands import with_mesh_option
from agent.views.fleet.fleet_state import Fleet
from agent.views.status.overview import NOTED, ProblemLine, notice
from agent.views.status.status_lines import no_host_reachable_notice
from agent.views.status.summary import (
    STATUS_LISTS,
    MeshLists,
    count_hosts,
    fleet_problems,
    gap_notes,
    plain_sentence,
    verdict,
)
from discovery.errors import LinkClosed, QuarterdeckError, Unreachable
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.lists import fetch_daemons_and_services
from tui.cli.mesh_client import known_meshes
from tui.client.all_nodes import first_frame
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import FAILED, OK
from tui.ops.scope import Scope
lazy from agent.protocol.api.watch import WatchFrame
lazy from agent.spec.builtin_alerts import MESH_DOWN
lazy from tui.client.client import Client
lazy from tui.client.meshes.attach_meshes import MeshesUnreachable
lazy from tui.client.meshes.mesh_dialer import MeshDialer
lazy from tui.client.meshes.mesh_failure import describe_failure
lazy from tui.client.meshes.multi_mesh import MultiMeshClient
lazy from tui.model.fleet.merged_rows import merge_mesh_rows, merge_node_rows

logger = logging.getLogger(__name__)

LINES_MAX = 12


class Status(NamedTuple):
    fleet: Fleet
    problems: list[ProblemLine]
    unwatched: list[Row]


class Entry(msgspec.Struct):
    """One problem of one host, service or check in the output of `qd status --json`."""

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
    fleet, problems, unwatched = run_async(read_status(scope))
    faults = [problem for problem in problems if not problem.is_note]
    notes = [problem for problem in problems if problem.is_note]
    if scope.json:
        sections = {"trouble": list(_entries(faults)), "notes": list(_entries(notes)), "unwatched": unwatched}
        print_json({"well": not faults, "hosts": count_hosts(fleet), **msgspec.to_builtins(sections)})
    else:
        has_several_meshes = len(fleet.meshes()) > 1 or len(scope.home.meshes()) > 1
        describe = _sentence_with_mesh if has_several_meshes else problem_sentence
        note_texts = [*map(describe, notes), *gap_notes(fleet, name_meshes=has_several_meshes)]
        lines = [*map(describe, faults), *(f"note: {note}" for note in note_texts)]
        if len(lines) > LINES_MAX:
            lines[LINES_MAX - 1 :] = [f"and {len(lines) - LINES_MAX + 1} more; `qd status --json` lists all"]
        print_text("\n  ".join([verdict(fleet, problems), *lines]))
    return FAILED if faults else OK


@retry_on_lost_link
async def read_status(scope: Scope) -> Status:
    """Fetches the data of `qd status`: the fleet's state, its problems, and what isn't being monitored."""
    fleet = Fleet()
    try:
        client = await scope.attach_across(quiet=True)
    except Unreachable as error:
        logger.debug("no agent responds: %s", type(error).__name__)
        fleet.fold(_outage_frame(scope, error), 0.0)
        return Status(fleet, fleet_problems(fleet, [], time.time() * 1000), [])
    async with client:
        meshes = await _read_fleet(scope, client, fleet)

    for_scripts = scope.json or not is_terminal(sys.stdout)
    problems = fleet_problems(fleet, meshes, time.time() * 1000, for_scripts=for_scripts)
    isolation = no_host_reachable_notice(fleet)
    if isolation:
        # This machine is cut off from the hosts, so that one line replaces the others. JSON still lists each host.
        host_problems = [problem for problem in problems if problem.view == "fleet"] if scope.json else []
        problems = [isolation, *host_problems]

    unwatched: list[Row] = []
    for mesh in meshes:
        unwatched.extend(row.data for row in mesh.lists.get(UNWATCHED.name, Listing()).rows)
    return Status(fleet, problems, unwatched)


async def _read_fleet(scope: Scope, client: MultiMeshClient, fleet: Fleet) -> list[MeshLists]:
    """Loads the current nodes and meshes into `fleet`, and returns each mesh's alerts, daemons and other lists.

    Meshes without a running host are omitted from the result.
    """
    if scope.mesh is not None:
        await known_meshes(client, scope.mesh)
    frame = await client.snapshot(scope.mesh)
    frame["meshes"] = [row for row in frame["meshes"] if scope.mesh in (None, row.get("mesh"))]
    fleet.fold(frame, 0.0)

    running = {row.mesh for row in fleet.rows.values() if row.is_host and row.present}
    meshes = await asyncio.gather(*(_read_mesh(scope, client, fleet, mesh) for mesh in sorted(running)))
    is_hidden = scope.mesh in client.connections.errors and not running
    if is_hidden and not any(row.expired for row in fleet.directory.rows.values()):
        # Without any data about the selected mesh, an empty problem list would wrongly mean healthy.
        raise client.connections.errors[str(scope.mesh)]
    return meshes


def _outage_frame(scope: Scope, error: Unreachable) -> WatchFrame:
    """Returns a fleet snapshot that shows the selected meshes as unreachable.

    Raises `error` instead if no deployed mesh is unreachable. Also raises it with `--via` or on a machine with a single
    mesh, because scripts expect exit status 3 there.
    """
    dialer = MeshDialer(scope.home, scope.operator_key)
    config = dialer.read_config()
    errors = error.errors if isinstance(error, MeshesUnreachable) else {scope.mesh or "": error}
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
    """Fetches the lists that `qd status` needs from one mesh, such as its alerts and daemons.

    Connects to a node of `mesh` if possible. Otherwise uses the client `attached`, which can read only the lists that
    `mesh` shares with other meshes.
    """
    result = MeshLists({}, [])

    async def read(spec: ListSpec, client: Client) -> None:
        try:
            if spec is DAEMONS:
                result.lists[spec.name] = await fetch_daemons_and_services(client, mesh, usage=False)
            else:
                result.lists[spec.name] = await client.fetch(spec, Query(mesh=mesh))
        except LinkClosed:
            raise
        except QuarterdeckError as error:
            result.note_unknown(spec.name, mesh, error)

    specs = list(STATUS_LISTS)
    client = attached
    try:
        client = await attached.in_mesh(mesh)
        if mesh not in fleet.alert_gaps:
            fleet.alert_gaps[mesh] = AlertGap.read((await first_frame(client)).get(GAP))
    except QuarterdeckError as error:
        logger.debug("mesh %s: reading only the lists that it shares, after %s", mesh, type(error).__name__)
        specs = [spec for spec in specs if spec.other_meshes == "observe"]
        result.unknown.append(notice(NOTED, "", f"checks and jobs of mesh {mesh} are unknown: {error}", mesh))
    await asyncio.gather(*(read(spec, client) for spec in specs))
    if scope.mesh is not None and ALERTS.name in result.lists:
        alerts: Listing[ListedAlert] = result.lists[ALERTS.name]
        # `mesh down` is about another mesh.
        alerts.rows = [alert for alert in alerts.rows if not (alert.builtin and alert.name == MESH_DOWN.name)]
    return result


def problem_sentence(problem: ProblemLine) -> str:
    """Returns the problem's line of `qd status`, with a remark if no notification is sent for the problem."""
    text = plain_sentence(problem)
    return f"{text}; nothing is sent" if problem.is_unsent else text


def _sentence_with_mesh(problem: ProblemLine) -> str:
    """Returns the problem's line with the name of its mesh, because two meshes may use the same host names."""
    meshes = sorted({case.mesh for case in problem.cases} - {""})
    if len(meshes) != 1 or problem.view == "meshes":
        return problem_sentence(problem)
    return f"{with_mesh_option(problem_sentence(problem), meshes[0])} (mesh {meshes[0]})"


def _entries(problems: list[ProblemLine]) -> Iterator[Entry]:
    """Yields the entries of `qd status --json`: one for each host, service or check that a problem affects."""
    for problem in problems:
        if not problem.cases:
            subject = ", ".join(problem.names) or problem.brief or problem.status
            yield Entry(None, None, subject, problem_sentence(problem))
        for case in problem.cases:
            single_case = replace(problem, names=(case.title,), reason=case.reason, cases=(case,))
            if not problem.names:  # a notice has the whole sentence in each case
                single_case = replace(problem, status=case.reason)
            text = problem_sentence(problem if len(problem.cases) == 1 else single_case)
            since_ms = None if case.since_ms is None else round(case.since_ms)
            yield Entry(case.node or None, case.mesh or None, case.subject, text, since_ms)
