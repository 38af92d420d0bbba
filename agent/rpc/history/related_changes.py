"""Finds the changes on a host in the hour before its problem began, as a hint at the cause.

Each change also lists the healthy and the unhealthy hosts that had the same change.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from agent.context.node_context import NodeContext
from agent.host.changes.hint import may_precede
from agent.host.changes.problem_start import problem_began_ms
from agent.host.services.failed_services import FailedServices
from agent.mesh.federation.fanout import Fanout, rows_of
from agent.protocol.api.node_page import NodePage
from agent.protocol.lists.changes import CHANGES, ListedChange
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Query
from agent.protocol.rights import MESH
from agent.rpc.history.change_methods import (
    OPERATOR_KINDS,
    ChangeIdentity,
    ChangeMethods,
    change_identity,
    time_of,
)
from agent.rpc.local_node import LocalNode
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.links import Link
from discovery.swim import Swim
from discovery.time_units import HOUR_MS, WEEK_MS

logger = logging.getLogger(__name__)

LOOKBACK_MS = HOUR_MS
OTHER_HOSTS_LOOKBACK_MS = WEEK_MS
"""How far before the problem to search other hosts for the same change."""
CHANGES_MAX = 200
"""Maximum number of changes on a node's page."""
COMPARED_MAX = 20
"""Number of changes that are compared with those of other hosts."""
COMPARE_TIMEOUT_S = 1.0
READY_TIMEOUT_S = 0.4
CACHE_TTL_S = 15.0
"""Time for which a result is cached, because a console polls an open page continuously."""

type PageMethod[PageRequest] = Callable[[Link, PageRequest], Awaitable[NodePage]]


class NodeHealth:
    """Determines whether this node has a problem, and since when.

    Each callback in `other_sources` returns the start time of another kind of problem, or None if there is none.
    """

    def __init__(
        self, local_node: LocalNode, failed_services: FailedServices, *other_sources: Callable[[], int | None]
    ) -> None:
        self._other_sources = other_sources
        self._local_node = local_node
        self._failed_services = failed_services

    async def began_ms(self) -> int | None:
        """Returns when the latest problem began, or None if there is none."""
        failures = [*self._local_node.failures(), *await self._failed_services.rows()]
        start_times = (
            problem_began_ms(self._local_node.daemons(), failures, wall_ms()),
            *(source() for source in self._other_sources),
        )
        return max((at_ms for at_ms in start_times if at_ms is not None), default=None)

    async def is_healthy(self) -> bool:
        return await self.began_ms() is None


@dataclass
class RelatedChanges:
    """Adds the changes that preceded a node's problem or death to that node's page."""

    context: NodeContext
    swim: Swim
    fanout: Fanout
    changes: ChangeMethods
    health: NodeHealth
    _cache: dict[tuple[str, int], tuple[float, list[Row]]] = field(default_factory=dict)
    _read_task: asyncio.Task[list[Row]] | None = None

    def with_changes[PageRequest](self, method: PageMethod[PageRequest]) -> PageMethod[PageRequest]:
        """Wraps a handler that returns a node page, so that the page includes `changes`.

        The value is None if the changes are unknown, or if the caller is another mesh.
        """

        async def page_with_changes(link: Link, request: PageRequest) -> NodePage:
            page = await method(link, request)
            changes = None if link.login.kind == MESH else await self._changes_for_page(page)
            return {**page, "changes": changes}

        return page_with_changes

    async def _changes_for_page(self, page: NodePage) -> list[Row] | None:
        row = page.get("node") or {}
        node = row.get("id")
        if node == id_text(self.context.id):
            return await self._own_changes()

        is_dead_member = row.get("state") == State.DEAD.word and row.get("mesh") == self.context.mesh
        if is_dead_member and isinstance(node, str):
            since_ms = row.get("since_ms")
            died_ms = wall_ms() - (since_ms if isinstance(since_ms, int) else 0)
            return await self._cached_changes(node, died_ms)

        # A live node has already added its own changes.
        changes = page.get("changes")
        return changes if isinstance(changes, list) else None

    async def own_changes_if_ready(self) -> list[Row]:
        """Returns the changes that preceded this host's current problem, or [] if reading them takes over READY_TIMEOUT_S.

        A slow read continues in the background, and a later call returns its result.
        """
        if self._read_task is None or self._read_task.done():
            self._read_task = asyncio.create_task(self._own_changes())
        await asyncio.wait({self._read_task}, timeout=READY_TIMEOUT_S)
        if not self._read_task.done():
            logger.debug("responding without the related changes, which are still being read")
            return []
        return self._read_task.result()

    async def _own_changes(self) -> list[Row]:
        """Returns this host's changes in the hour before its current problem began, or [] if the host is healthy."""
        began_ms = await self.health.began_ms()
        return [] if began_ms is None else await self._cached_changes(id_text(self.context.id), began_ms)

    async def _cached_changes(self, node: str, began_ms: int) -> list[Row]:
        # The time of a death is computed from an age, so it differs a little each time.
        key = (node, round(began_ms, -4))
        now = time.monotonic()
        if key in self._cache:
            cached_s, rows = self._cache[key]
            if now - cached_s <= CACHE_TTL_S:
                return rows

        self._cache = {other: entry for other, entry in self._cache.items() if now - entry[0] <= CACHE_TTL_S}
        rows = await self._changes_before(node, began_ms)
        self._cache[key] = (now, rows)
        return rows

    async def _changes_before(self, node: str, began_ms: int) -> list[Row]:
        """Returns the changes on a node's host in the hour before `began_ms`, newest first."""
        query = Query(nodes=(node,), since_ms=max(0, began_ms - LOOKBACK_MS), brief=True)
        read = self.changes.stored_rows if node == id_text(self.context.id) else self.changes.departed_rows
        rows = await read(query, lambda change: may_precede(change.kind, change.at_ms, began_ms))
        rows += self.changes.spec_rows(query)
        preceding = [row for row in rows if may_precede(row.get("kind"), time_of(row), began_ms)]
        preceding.sort(key=time_of, reverse=True)
        return await self._compare_with_other_hosts(preceding[:CHANGES_MAX], began_ms)

    async def _compare_with_other_hosts(self, rows: list[Row], began_ms: int) -> list[Row]:
        """Returns the changes with their lead time before the problem (`before_ms`), and the other hosts that had them.

        `well_on` lists the healthy nodes with the same change, and `ill_on` the unhealthy ones.
        """
        # The other hosts compare the text exactly, so it must not be cleaned for display.
        changes = [decode_row(ListedChange, row) for row in rows]
        host = self.swim.local.record.host
        others = [member for member in self.fanout.live_members() if member.record.host != host]
        comparable = [change for change in changes if change.kind not in OPERATOR_KINDS]
        identities = [change_identity(change) for change in comparable[:COMPARED_MAX]]
        request = Query(since_ms=max(0, began_ms - OTHER_HOSTS_LOOKBACK_MS), same=tuple(identities))

        healthy: dict[ChangeIdentity, set[str]] = {}
        unhealthy: dict[ChangeIdentity, set[str]] = {}
        responses = await self.changes.call(others if identities else (), request, COMPARE_TIMEOUT_S)
        for member, response in responses.received:
            hosts = healthy if response.get("well") is True else unhealthy
            for change in CHANGES.parse(rows_of(response)):
                if change.node_id == id_text(member.id):
                    hosts.setdefault(change_identity(change), set()).add(member.record.name)
        return [
            {
                **row,
                "before_ms": max(0, began_ms - change.at_ms),
                "well_on": sorted(healthy.get(change_identity(change), ())),
                "ill_on": sorted(unhealthy.get(change_identity(change), ())),
            }
            for row, change in zip(rows, changes, strict=True)
        ]
