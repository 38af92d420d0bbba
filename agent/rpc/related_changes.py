"""Changes of a host in the hour before its problem began, and whether other hosts had the same ones and are well. They are a
hint at the cause, and no more."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from agent.context.node_context import NodeContext
from agent.core.api.node_page import NodePage
from agent.core.lists.changes import CHANGES
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Query
from agent.core.rights import MESH
from agent.host.changes.hint import may_precede
from agent.host.changes.problem_start import problem_began_ms
from agent.host.services.failed_services import FailedServices
from agent.mesh.federation.fanout import Fanout, rows_of
from agent.process.event_log import wall_ms
from agent.rpc.change_methods import BY_OPERATOR, ChangeIdentity, ChangeMethods, identity, time_of
from agent.rpc.local_node import LocalNode
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.links import Link
from discovery.swim import Swim

BEFORE_MS = 3_600_000
ELSEWHERE_MS = 7 * 24 * 3_600_000
"""Time before the problem in which another host may have had the same change."""
NEAREST = 200
"""Number of changes on a page."""
COMPARED_MAX = 20
"""Number of changes that are compared with those of other hosts."""
COMPARE_TIMEOUT_S = 1.0
SOON_S = 0.4
FRESH_S = 15.0
"""Age of a result that is returned again: an open page of the console asks all the time."""

PageRequest = TypeVar("PageRequest")
PageMethod = Callable[[Link, PageRequest], Awaitable[NodePage]]


class NodeHealth:
    """Current problems of this node. Each of `others` returns when some other problem of its host began, if there is any."""

    def __init__(
        self, local_node: LocalNode, failed_services: FailedServices, *others: Callable[[], int | None]
    ) -> None:
        self._others = others
        self._local_node = local_node
        self._failed_services = failed_services

    async def began_ms(self) -> int | None:
        """Returns when the latest problem began, or None if there is none."""
        failures = [*self._local_node.failures(), *await self._failed_services.rows()]
        began = (
            problem_began_ms(self._local_node.daemons(), failures, wall_ms()),
            *(of() for of in self._others),
        )
        return max((at_ms for at_ms in began if at_ms is not None), default=None)

    async def is_healthy(self) -> bool:
        return await self.began_ms() is None


class RelatedChanges:
    """Adds `changes` to the pages of nodes."""

    def __init__(
        self, context: NodeContext, swim: Swim, fanout: Fanout, changes: ChangeMethods, health: NodeHealth
    ) -> None:
        self._context = context
        self._swim = swim
        self._fanout = fanout
        self._changes = changes
        self._health = health
        self._known: dict[tuple[str, int], tuple[float, list[Row]]] = {}
        self._reading: asyncio.Task[list[Row]] | None = None

    def added_to(self, method: PageMethod[PageRequest]) -> PageMethod[PageRequest]:
        """Returns a method whose page has `changes`. A live node adds its own, and this node those of a dead one. They are
        None where they aren't known, and for another mesh."""

        async def page_with_changes(link: Link, request: PageRequest) -> NodePage:
            page = await method(link, request)
            return {**page, "changes": None if link.login.kind == MESH else await self._of_page(page)}

        return page_with_changes

    async def _of_page(self, page: NodePage) -> list[Row] | None:
        row = page.get("node")
        node = row.get("id") if row else None
        began_ms = None
        if node == id_text(self._context.id):
            return await self._own()
        if row and row.get("state") == State.DEAD.word and row.get("mesh") == self._context.mesh:
            since_ms = row.get("since_ms")
            began_ms = wall_ms() - (since_ms if isinstance(since_ms, int) else 0)
        if began_ms is None or not isinstance(node, str):
            page_changes = page.get("changes")
            return page_changes if isinstance(page_changes, list) else None
        return await self._cached(node, began_ms)

    async def own_soon(self) -> list[Row]:
        """Returns the changes of this host before its current problem if they are known soon. If not, the next call has
        them."""
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._own())
        await asyncio.wait({self._reading}, timeout=SOON_S)
        return self._reading.result() if self._reading.done() else []

    async def _own(self) -> list[Row]:
        """Returns the changes of this host in the hour before its current problem began; none if it is well."""
        began_ms = await self._health.began_ms()
        return [] if began_ms is None else await self._cached(id_text(self._context.id), began_ms)

    async def _cached(self, node: str, began_ms: int) -> list[Row]:
        # The time of a death is computed from an age, so it differs a little each time.
        key, now = (node, round(began_ms, -4)), time.monotonic()
        known = self._known.get(key)
        if known is None or now - known[0] > FRESH_S:
            self._known = {each: kept for each, kept in self._known.items() if now - kept[0] <= FRESH_S}
            known = self._known[key] = now, await self._before(node, began_ms)
        return known[1]

    async def _before(self, node: str, began_ms: int) -> list[Row]:
        """Returns the changes of a node's host in the hour before a time, nearest first."""
        query = Query(nodes=(node,), since_ms=max(0, began_ms - BEFORE_MS), brief=True)
        read = self._changes.known_rows if node == id_text(self._context.id) else self._changes.departed_rows
        rows = await read(query, lambda change: may_precede(change.kind, change.at_ms, began_ms))
        rows += self._changes.spec_rows(query)
        found = [row for row in rows if may_precede(row.get("kind"), time_of(row), began_ms)]
        found.sort(key=time_of, reverse=True)
        return await self._compared(found[:NEAREST], began_ms)

    async def _compared(self, rows: list[Row], began_ms: int) -> list[Row]:
        """Returns the changes with `before_ms`, the time from each to the problem, and the nodes on other hosts that had the
        same one: `well_on` those that are healthy, `ill_on` the others."""
        changes = CHANGES.typed_rows(rows)
        host = self._swim.local.record.host
        others = [member for member in self._fanout.live_members() if member.record.host != host]
        same = [identity(change) for change in changes if change.kind not in BY_OPERATOR][:COMPARED_MAX]
        request = Query(since_ms=max(0, began_ms - ELSEWHERE_MS), same=tuple(same))
        well: dict[ChangeIdentity, set[str]] = {}
        ill: dict[ChangeIdentity, set[str]] = {}
        responses = await self._changes.call(others if same else (), request, COMPARE_TIMEOUT_S)
        for member, response in responses.given:
            hosts = well if response.get("well") is True else ill
            for change in CHANGES.parse(rows_of(response)):
                if change.node_id == id_text(member.id):
                    hosts.setdefault(identity(change), set()).add(member.record.name)
        return [
            {
                **row,
                "before_ms": max(0, began_ms - change.at_ms),
                "well_on": sorted(well.get(identity(change), ())),
                "ill_on": sorted(ill.get(identity(change), ())),
            }
            for row, change in zip(rows, changes, strict=True)
        ]
