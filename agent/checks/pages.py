"""Transfers the list of checks between nodes in pages, because a thousand rows may not fit into one response."""

import msgspec

from agent.mesh.federation.fanout import Fanout
from agent.protocol.api.checks import ChecksPage
from agent.protocol.lists.checks import CHECKS
from agent.protocol.lists.listing import ROWS_PER_NODE, Listing, Query, rows_that_fit
from discovery.member import Member
from discovery.rpc import Method


def page_of(found: Listing, query: Query) -> ChecksPage:
    """Returns as many rows from offset `query.skip` as fit into one response, with the `total` number of rows."""
    rows = rows_that_fit(found.rows[query.skip :])
    return {"rows": rows, "total": len(found.rows), "notes": msgspec.to_builtins(found.notes), **found.more}


async def fetch_pages(
    fanout: Fanout, member: Member, method: Method[Query, ChecksPage], query: Query, timeout_s: float
) -> Listing:
    """Fetches all pages of a node's list of checks, and drops invalid rows.

    If a request fails, the listing has no rows and names the node in `missing`."""
    pages: list[ChecksPage] = []
    count = 0
    while True:
        request = msgspec.structs.replace(query, skip=count)
        responses = await fanout.call_all([member], method, request, timeout_s)
        if not responses.received:
            return Listing(missing=responses.missing)
        _, page = responses.received[0]
        pages.append(page)
        count += len(page["rows"])
        total = page.pop("total", 0)
        if not page["rows"] or not isinstance(total, int) or count >= min(total, ROWS_PER_NODE):
            found = Listing.join(*pages)
            found.rows = [row for row in found.rows if CHECKS.parse_one(row) is not None]
            return found
