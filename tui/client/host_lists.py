"""Fetches the lists of the host page, for the console and for `qd node`."""

from typing import Any

from agent.protocol.lists import LISTS
from agent.protocol.lists.host_details import LOGINS
from agent.protocol.lists.listing import Listing, Query
from tui.client.failure_history import fetch_failure_history
lazy from tui.client.client import Client

PROCESS_LIMIT = 20


async def fetch_host_list(client: Client, node_id: str, name: str) -> Listing[Any]:
    """Returns one host's rows of the list `name`, in as much detail as the host page shows."""
    if name == "processes":
        query = Query(nodes=(node_id,), limit=PROCESS_LIMIT)
    else:
        query = Query(nodes=(node_id,), all=name == "services", brief=name in ("patches", "images"))
    if name == "failures":
        return await fetch_failure_history(client, query)
    return await client.fetch(LOGINS if name == LOGINS.name else LISTS[name], query)
