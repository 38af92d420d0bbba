"""Fetches the list of failures together with its history: recovered services, and outages of checks."""

import asyncio
import logging
import re
from collections.abc import Callable, Iterator

import msgspec

from agent.protocol.lists.checks import CHECKS, COMMAND, DOWN, NO_AGGREGATOR, CheckHost, ListedCheck
from agent.protocol.lists.failures import FAILURES, ListedFailure
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import NO_OUTAGES, Listing, Note, Query
from agent.protocol.unanswered import is_mesh_source, mesh_source
from discovery.errors import QuarterdeckError
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

CHECK_SOURCE = "check"
OUTAGES_TIMEOUT_S = 3.0


async def fetch_failure_history(
    client: Client, query: Query, on_partial: Callable[[Listing[ListedFailure]], None] = lambda listing: None
) -> Listing[ListedFailure]:
    """Returns the list `failures` with its history. `on_partial` gets the rows of the meshes that respond first."""
    query = msgspec.structs.replace(query, recovered=True)
    failures, outages = await asyncio.gather(
        client.fetch_progressively(FAILURES, query, on_partial), _fetch_outages(client, query)
    )
    failures.rows += outages.rows
    failures.notes += outages.notes
    return failures


async def _fetch_outages(client: Client, query: Query) -> Listing[ListedFailure]:
    """Returns the outages of checks as failure rows.

    If the request fails, returns a note instead of raising, so that the other failures can still be shown.
    """
    request = Query(mesh=query.mesh, nodes=query.nodes, recovered=True)
    try:
        async with asyncio.timeout(OUTAGES_TIMEOUT_S):
            checks = await client.fetch(CHECKS, request)
    except (QuarterdeckError, TimeoutError) as error:
        logger.debug("the outages of checks can't be listed: %r", error)
        return Listing(notes=[_omission_note(client.name, str(error) or "no response")])
    rows = [row for check in checks.rows for row in outage_rows(check)]
    selected = FAILURES.decode(row for row in rows if query.nodes is None or row["node_id"] in query.nodes)
    return Listing(selected, notes=list(dict.fromkeys(omission_notes(checks))))


def omission_notes(checks: Listing[ListedCheck]) -> Iterator[Note]:
    """Yields a note for each reason why a listing of checks may not have all outages, such as an unresponsive host."""
    for name in checks.missing.names:
        yield _omission_note(name, "the request failed")
    for note in checks.notes:
        if is_mesh_source(note.node):  # that mesh denies access to its checks
            yield Note(note.node, note.text, NO_OUTAGES)
    for check in checks.rows:
        if check.reason == NO_AGGREGATOR:
            yield _omission_note(mesh_source(check.mesh or ""), "no host that stores them responds")


def _omission_note(source: str, reason: str) -> Note:
    return Note(source, f"failed checks are omitted: {reason}", NO_OUTAGES)


def outage_rows(check: ListedCheck) -> Iterator[Row]:
    """Yields one failure row for each outage of a check and each affected host.

    The rows of a check of an external address name no host, because the probing hosts haven't failed.
    """
    history = check.history
    if history is None or history.now_ms is None:
        return
    for change in history.changes:
        if change.state != DOWN:
            continue
        hosts: list[tuple[str | None, str | None]] = [
            (host.node, host.node_id) for host in _affected_hosts(check, change.reason)
        ]
        for node, node_id in hosts or [(None, None)]:
            yield FAILURES.complete(
                {
                    "at_ms": change.at_ms,
                    "age_ms": max(0, history.now_ms - change.at_ms),
                    "node": node,
                    "node_id": node_id,
                    "mesh": check.mesh,
                    "source": CHECK_SOURCE,
                    "target": check.name,
                    "reason": change.reason or DOWN,
                }
            )


def _affected_hosts(check: ListedCheck, reason: str) -> list[CheckHost]:
    """Returns the hosts affected by an outage of a check.

    Command and heartbeat checks fail per host. Their history has the host names only in the text of `reason`, as
    `web-1: …` or `on web-1, web-2: …`.
    """
    if check.kind not in (COMMAND, "heartbeat"):
        return check.hosts
    prefixes = re.findall(r"(?:^|; )([^:;]+): ", reason)
    names = {word.rstrip(",") for prefix in prefixes for word in prefix.split()}
    return [host for host in check.hosts if host.node in names] or check.hosts
