"""`qd status`: the console's list of trouble, read once."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Iterator
from dataclasses import replace
from typing import NamedTuple

import click
import msgspec

from agent.core.lists.alerts import ALERTS
from agent.core.lists.chains import CHAINS
from agent.core.lists.listing import Listing, Query
from agent.core.views.alerts import Alerts
from agent.core.views.chains import Chains
from agent.core.views.daemons import Daemons
from agent.core.views.fleet import Fleet
from agent.core.views.plain_text import without_signs
from agent.core.views.registry import LIST_VIEWS
from agent.core.views.spans import line_text
from discovery.errors import QuarterdeckError, Refused
from discovery.wording import counted
from tui.cli.common import Scope, document, out, run, scoped
from tui.cli.lists import daemons_and_trouble
from tui.cli.mesh_client import known_meshes
from tui.client.all_nodes import all_nodes, watch
from tui.exit_codes import FAILED, OK
from tui.model.list_troubles import WATCHED
from tui.model.overview import NOTED, WAITING, Trouble, notice, overview
from tui.model.status_lines import ranked_notices
from tui.model.trouble_text import trouble_sentence

SENTENCE_CELLS = 500
"""Width of the sentence about a trouble; the terminal breaks the line."""
LINES_MAX = 12


class Status(NamedTuple):
    fleet: Fleet
    troubles: list[Trouble]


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
    fleet, troubles = run(read_status(scope))
    wrong = [trouble for trouble in troubles if not trouble.is_note]
    notes = [trouble for trouble in troubles if trouble.is_note]
    hosts = sum(row.is_host for row in {**fleet.away, **fleet.rows}.values())
    if scope.json:
        listed = {"trouble": list(_entries(wrong)), "notes": list(_entries(notes))}
        document({"well": not wrong, "hosts": hosts, **msgspec.to_builtins(listed)})
    else:
        count = sum(len(trouble.cases) or 1 for trouble in wrong)
        lines = [*map(sentence, wrong), *(f"note: {sentence(note)}" for note in notes)]
        if fleet.alert_gap:
            lines.append(f"note: {fleet.alert_gap.sentence}")
        if len(lines) > LINES_MAX:
            lines[LINES_MAX - 1 :] = [f"and {len(lines) - LINES_MAX + 1} more; `qd status --json` lists all"]
        verdict = counted(count, "problem") if wrong else "all is well"
        out("\n  ".join([f"{counted(hosts, 'host')}: {verdict}", *lines]))
    return FAILED if wrong else OK


async def read_status(scope: Scope) -> Status:
    """Returns the fleet and its troubles. A list or a running node that gives no answer is a trouble, too."""
    fleet, query, unknown = Fleet(), Query(mesh=scope.mesh), list[Trouble]()

    async def read(name: str, answer: Awaitable[Listing]) -> Listing:
        try:
            return await answer
        except QuarterdeckError as why:
            rank = NOTED if isinstance(why, Refused) else WAITING  # an older agent, or a key that may not ask
            unknown.append(notice(rank, "", f"{name} are unknown: {why}", name))
            return Listing()

    async with await scope.attach() as client:
        if scope.mesh is not None:
            await known_meshes(client, scope.mesh)
        async with contextlib.aclosing(watch(client, scope.mesh)) as frames:
            first = await anext(frames)
        fleet.fold({**first, "rows": (await all_nodes(client, scope.mesh))["rows"]}, 0.0)
        daemons, chains, *lists = await asyncio.gather(
            read("services", daemons_and_trouble(client, scope.mesh)),
            read("copies", client.fetch(CHAINS, query)),
            *(read(each.noun, client.fetch(each.spec, query)) for each in WATCHED),
        )
        alerts = await read("alerts", client.fetch(ALERTS, query)) if fleet.firing else Listing()
    running = {row.name for row in fleet.rows.values() if row.is_host and row.present}
    if silent := sorted(daemons.missing.silent & running):
        unknown.append(Trouble(WAITING, "degraded", tuple(silent), "did not answer", "nodes"))
    listed = [
        trouble
        for each, found in zip(WATCHED, lists, strict=True)
        for trouble in each.troubles(LIST_VIEWS[each.spec.name].items(found.rows, 0.0), 0.0)
    ]
    troubles = overview(
        [*fleet.rows.values(), *fleet.away.values()],
        0.0,
        meshes=fleet.directory.rows,
        daemons=Daemons.read(daemons.rows),
        chains=Chains.read(chains.rows),
        alerts=Alerts.read(alerts.rows),
        notes=[*ranked_notices(fleet, time.time() * 1000, "`qd update NODE`"), *listed, *unknown],
    )
    return Status(fleet, troubles)


def sentence(trouble: Trouble) -> str:
    return without_signs(line_text(trouble_sentence(trouble, SENTENCE_CELLS)))


def _entries(troubles: list[Trouble]) -> Iterator[Entry]:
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
