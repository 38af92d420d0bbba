"""Lists the failures as people see them: also those of services that have recovered, and of checks that went down."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import msgspec

from agent.core.lists.checks import CHECKS, DOWN, ListedCheck
from agent.core.lists.failures import FAILURES, ListedFailure
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Listing, Note, Query
from discovery.errors import QuarterdeckError, Refused

if TYPE_CHECKING:
    from tui.client.client import Client

logger = logging.getLogger(__name__)

CHECK_SOURCE = "check"
OUTAGES_TIMEOUT_S = 3.0


async def fetch_failure_history(
    client: Client, query: Query, on_partial: Callable[[Listing], None] = lambda listing: None
) -> Listing[ListedFailure]:
    """Returns the list `failures` with its history. `on_partial` gets the rows of the meshes that respond first."""
    query = msgspec.structs.replace(query, recovered=True)
    failures, outages = await asyncio.gather(
        client.fetch_progressively(FAILURES, query, on_partial), _fetch_outages(client, query)
    )
    failures.rows += outages.rows
    failures.notes += outages.notes
    return failures


async def _fetch_outages(client: Client, query: Query) -> Listing:
    """Returns the outages of checks, or a note: the other failures must not be lost with them."""
    try:
        async with asyncio.timeout(OUTAGES_TIMEOUT_S):
            checks = await client.fetch(CHECKS, Query(mesh=query.mesh, brief=True, recovered=True))
    except (QuarterdeckError, TimeoutError) as error:
        logger.debug("the outages of checks can't be listed: %r", error)
        if isinstance(error, Refused) and error.code in ("unknown_method", "old_build"):
            return Listing()  # that version has no checks
        return Listing(notes=[Note(client.name, f"failed checks are omitted: {str(error) or 'no response'}")])
    rows = [row for check in CHECKS.typed_rows(checks.rows) for row in outage_rows(check)]
    return Listing([row for row in rows if query.nodes is None or row["node_id"] in query.nodes])


def outage_rows(check: ListedCheck) -> Iterator[Row]:
    """Yields a failure for each time that a check went down, on each host that the check belongs to.

    The check of an outside address belongs to no host: its probers haven't failed.
    """
    history = check.history
    if history is None or history.now_ms is None:  # from an aggregator before 0.7.0
        return
    hosts: list[tuple[str | None, str | None]] = [(host.node, host.node_id) for host in check.hosts]
    for change in history.changes:
        if change.state != DOWN:
            continue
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
