"""Lists the nodes of a mesh, including missing nodes: those that are offline, but still expected to return."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from contextvars import ContextVar

from agent.protocol.api.lists import Row
from agent.protocol.api.nodes import NODES, RESOLVE, NodesRequest, NodesResponse, ResolvedNode, ResolveRequest
from agent.protocol.api.watch import WATCH, WatchFrame, WatchRequest
from agent.protocol.lists.nodes import ListedNode
from discovery.errors import Unreachable
lazy from tui.client.client import Client

EVENTS = 200
"""Default number of past events that a `watch` stream starts with."""
FIRST_FRAME_TIMEOUT_S = 10.0

expected_request: ContextVar[NodesRequest | None] = ContextVar("expected_request", default=None)
"""The request that a command sends right after it connects. `attach_any` sends it early, to save a round trip."""


async def all_nodes(client: Client, mesh: str | None = None, *, away: bool = True) -> NodesResponse:
    """Returns the node list of `mesh`.

    The rows include missing (offline) nodes unless `away` is False. The response's key `away` always has the count and names
    of those nodes. Raises Refused `unknown_mesh` if the agent doesn't know `mesh`.
    """
    parts = await client.parts(NODES, NodesRequest(mesh=mesh, all=away))
    return {**parts[-1], "rows": [row for part in parts for row in part["rows"]]}


async def list_all_nodes(client: Client, mesh: str | None = None) -> list[ListedNode]:
    """Returns the decoded rows of `all_nodes`, including missing (offline) nodes."""
    response = await all_nodes(client, mesh)
    return [ListedNode.decode(row) for row in response["rows"]]


async def watch(client: Client, mesh: str | None, events: int = EVENTS) -> AsyncGenerator[WatchFrame]:
    """Yields live updates of the node table, like `Client.watch`, but including missing (offline) nodes."""
    request = WatchRequest(mesh=mesh, events=events, all=True)
    async with contextlib.aclosing(client.stream(WATCH, request)) as frames:
        async for frame in frames:
            yield frame


async def first_frame(client: Client) -> WatchFrame:
    """Returns the first update of the `watch` stream. In a large mesh, that update has only some of the nodes."""
    try:
        async with asyncio.timeout(FIRST_FRAME_TIMEOUT_S), contextlib.aclosing(watch(client, None)) as frames:
            return await anext(frames)
    except TimeoutError, StopAsyncIteration:
        raise Unreachable(f"{client.name} sends no data") from None


async def resolve_missing(client: Client, text: str) -> ResolvedNode:
    """Looks up a missing (offline) node by name or id.

    Raises Refused with the code `unknown`, `ambiguous` or `alive`.
    """
    return await client.ask(RESOLVE, ResolveRequest(name=text, missing=True))


def has_left(row: Row) -> bool:
    """Returns True if a node is offline without being considered dead. Tables show such nodes only with `--all`."""
    return row.get("away") is True and row.get("state") != "dead"
