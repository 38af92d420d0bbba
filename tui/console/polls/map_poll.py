"""Loads the connections and dependencies of the selected node's mesh, for the Map."""

import asyncio
import logging
from collections.abc import Callable

from agent.protocol.api.node_page import NodePage
from agent.protocol.api.specs import SPEC, SpecRequest
from agent.protocol.lists.chains import CHAINS
from agent.protocol.lists.listing import Query
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.chains import Chains
from discovery.error_log import log_and_continue, log_error
from tui.client.client import Client
from tui.console.context import ConsoleContext
from tui.console.polls.fleet_poll import Poll
from tui.model.map.dependencies import cut_off_nodes, unreached_peers
lazy from agent.spec.parser import read_spec

logger = logging.getLogger(__name__)

INTERVAL_S = 5.0
SPEC_INTERVAL_S = 60.0
MAX_POLLED_NODES = 48
"""In a larger mesh, only the selected node is asked about its peers."""
MAX_PARALLEL_REQUESTS = 8


class MapPoll(Poll):
    """Polls the connections and dependencies of one mesh for the Map view, and calls `on_update` after each poll."""

    def __init__(self, ctx: ConsoleContext, on_update: Callable[[], None]) -> None:
        super().__init__(ctx.now)
        self._ctx = ctx
        self._on_update = on_update
        self.loaded_mesh: str | None = None
        self.error = ""
        self.chains = Chains()
        self.cut_off: dict[str, list[str]] = {}
        """Names of the living peers that a node has no connection to, by node id."""
        self.prerequisites: dict[str, list[str]] = {}
        """The daemons that each daemon waits for, according to the spec."""
        self._requested_mesh: str | None = None
        self._pages: dict[str, NodePage] = {}
        self._spec_due_at = float("-inf")

    def beat(self, selected: NodeRow) -> None:
        """Polls the selected node's mesh if the interval has passed, or at once if it is a different mesh."""
        client = self._ctx.session.client
        if client is None:
            return
        if selected.mesh != self._requested_mesh:
            self.stop()
            self._requested_mesh = selected.mesh
            self._spec_due_at = float("-inf")
            self.loaded_mesh = None
            self.prerequisites = {}
        self.run(INTERVAL_S, lambda: self._load(client, selected))

    async def _load(self, client: Client, selected: NodeRow) -> None:
        await self._load_connections(client, selected)
        await self._load_chains(client, selected.mesh)
        await self._load_prerequisites(client, selected.mesh)
        self.loaded_mesh = selected.mesh
        self._on_update()

    async def _load_connections(self, client: Client, selected: NodeRow) -> None:
        rows = self._ctx.fleet.rows
        members = {row.id for row in rows.values() if row.present and row.mesh == selected.mesh}
        polled = members if len(members) <= MAX_POLLED_NODES else members & {selected.id}
        slots = asyncio.Semaphore(MAX_PARALLEL_REQUESTS)

        async def load_page(node: str) -> None:
            async with slots:
                with log_and_continue(logger, "reading a node"):
                    self._pages[node] = await client.node(node)

        await asyncio.gather(*map(load_page, polled))
        self._pages = {node: page for node, page in self._pages.items() if node in polled}
        self.cut_off = cut_off_nodes(rows, unreached_peers(rows, self._pages))

    async def _load_chains(self, client: Client, mesh: str) -> None:
        try:
            self.chains.fold(await client.fetch(CHAINS, Query(mesh=mesh)), self._ctx.now())
        except Exception as error:
            log_error(logger, "listing chains", error)
            self.error = "stored copies couldn't be listed"
        else:
            self.error = ""

    async def _load_prerequisites(self, client: Client, mesh: str) -> None:
        if self._ctx.now() < self._spec_due_at:
            return
        # The mesh may have no spec, or one that this version can't parse.
        with log_and_continue(logger, "reading the spec"):
            agent = await client.in_mesh(mesh)
            response = await agent.ask(SPEC, SpecRequest())
            self.prerequisites = _parse_prerequisites(response.get("content"))
        # Set last, so that a cancelled request is repeated.
        self._spec_due_at = self._ctx.now() + SPEC_INTERVAL_S


def _parse_prerequisites(content: bytes | None) -> dict[str, list[str]]:
    text = content.decode() if isinstance(content, bytes) else str(content or "")
    daemons = read_spec(text, already_applied=True).daemon
    return {daemon.name: list(daemon.after) for daemon in daemons if daemon.after}
