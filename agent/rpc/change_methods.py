"""Methods about the changes of hosts. Each node reads its own journal; for a node that is gone, the holders of its journal
answer."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from itertools import count
from typing import TYPE_CHECKING

import msgspec

from agent.chain.admin.admin_state import Spec
from agent.chain.journal.load_records import Source, records
from agent.chain.verify import Feed
from agent.context.node_context import NodeContext
from agent.core.api.lists import OwnListResponse
from agent.core.lists.changes import CHANGES, ListedChange
from agent.core.lists.decode_row import decode_row
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import ROWS_PER_NODE, Listing, Query, Report
from agent.host.changes.change import Change, row_of
from agent.host.changes.journal_reader import READ_KINDS, JournalChanges
from agent.host.changes.tracker import ChangeTracker
from agent.host.services.host_services import HostServices
from agent.mesh.federation.fanout import Fanout, Responses
from agent.process.event_log import wall_ms
from agent.programs.node_chains import NodeChains
from agent.rpc.lists import Lists
from agent.rpc.load_history import copied_feeds, departed_feeds
from agent.rpc.spec_methods import stored_spec
from discovery.identity import id_text
from discovery.levels import SKIPPED_CHANGES, supports
from discovery.member import Member
from discovery.swim import Swim

if TYPE_CHECKING:
    from agent.host.services.systemd.unit_sources import FailedUnitSources

DAY_MS = 24 * 3_600_000
KEPT_MS = 30 * DAY_MS
CHECK_TIMEOUT_S = 2.0
COPY_TIMEOUT_S = 3.0
"""Time for the copies of a departed node's journal, if this node has none."""
NEWER_TIMEOUT_S = 1.0
"""Time for copies that may be newer than the one here."""
FAR_MS = 2**53
BY_OPERATOR = frozenset(("command", "copy"))
"""Kinds of changes that concern a node, and not its whole host."""
ChangeIdentity = tuple[str, str, str | None]
Wanted = Callable[[Change], bool]


class ChangeMethods:
    """The list `changes`. `is_healthy()`: True if this node has no problem."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        fanout: Fanout,
        lists: Lists,
        chains: NodeChains,
        *,
        name_of: Callable[[int], str],
        host_services: HostServices,
        is_healthy: Callable[[], Awaitable[bool]],
        is_reporter: Callable[[], bool],
        failed_units: Callable[[], dict[str, str]] = dict,
    ) -> None:
        self._failed_units = failed_units
        self._unit_sources: FailedUnitSources | None = None
        self._context = context
        self._swim = swim
        self._fanout = fanout
        self._lists = lists
        self._chains = chains
        self._name_of = name_of
        self._is_healthy = is_healthy
        self._is_reporter = is_reporter
        self.tracker = ChangeTracker(context, is_reporter=is_reporter, images=lambda: host_services.images)
        self._check: asyncio.Task[None] | None = None
        self._with_other_daemons: dict[str, bool] = {}
        """By the id of each spec that was compared with the one before."""

    async def own_changes(self, query: Query) -> Report[Row]:
        """Returns the changes that this node knows, newest first: of itself and of departed nodes, or of the selected
        nodes. `well` is true if this node has no problem."""
        notes = []
        if query.nodes is None or id_text(self._context.id) in query.nodes:
            await self._check_now()
            notes = self.tracker.limit_warnings()
        return Report(
            interleaved(await self.known_rows(query)), notes, more={"well": await self._is_healthy()}
        )

    async def changes(self, query: Query) -> Listing:
        """Returns the changes of all nodes of this mesh, or of the selected ones, oldest first."""
        query = msgspec.structs.replace(query, since_ms=_since_ms(query))
        members = self._fanout.live_members()
        live = {id_text(member.id) for member in members} | {id_text(self._context.id)}
        if query.nodes is not None and live.issuperset(query.nodes):
            members = [member for member in members if id_text(member.id) in query.nodes]
        old = [member for member in members if query.skip and not supports(member.record, SKIPPED_CHANGES)]
        found = await self._lists.ask(CHANGES, query, [member for member in members if member not in old])
        # A host with a low `max_role` withholds command lines that a copy of its journal has.
        whole = {(row["node_id"], row["at_ms"]) for row in found.rows if row["subject"] is not None}
        found.rows = [
            r for r in found.rows if r["subject"] is not None or (r["node_id"], r["at_ms"]) not in whole
        ]
        found.missing.old.update(member.record.name for member in old)
        found.rows = sorted(found.rows[::-1] + ([] if query.skip else self.spec_rows(query)), key=time_of)
        return found

    async def call(
        self, members: Iterable[Member], query: Query, timeout_s: float = CHANGES.timeout_s
    ) -> Responses[OwnListResponse]:
        """Returns the response of each of these nodes to `own_changes`."""
        return await self._fanout.ask(members, CHANGES.own_method, query, timeout_s)

    async def known_rows(self, query: Query, wanted: Wanted = lambda change: True) -> list[Row]:
        """Returns the changes of this node, and of departed nodes whose journals it holds; of selected nodes also if they
        seem alive, because the caller may know of a death earlier. Of each node it returns one more than an answer holds."""
        rows: list[Row] = []
        if query.nodes is None or id_text(self._context.id) in query.nodes:
            await self._context.journal.catch_up()
            journal = self._chains.journal
            rows += self._rows(self._context.id, await _read(journal, journal.feed(), query, wanted))
            if query.brief:
                rows = await self._with_affected_units(rows)
            rows += await self._noted_by_other(query) if query.nodes else []
        store = self._chains.store
        for node, feed in departed_feeds(self._swim, store) if query.nodes is None else copied_feeds(store):
            if query.nodes is None or id_text(node) in query.nodes:
                rows += self._rows(node, await _read(store, feed, query, wanted))
        return rows

    async def _with_affected_units(self, rows: list[Row]) -> list[Row]:
        """Marks the changes of this host that concern a failed unit."""
        units = self._failed_units()
        if not units or not any(row["kind"] in ("file", "copy", "package", "disk") for row in rows):
            return rows
        if self._unit_sources is None:
            from agent.host.services.systemd.unit_sources import (
                FailedUnitSources,  # late: needed only after a failure
            )

            self._unit_sources = FailedUnitSources()
        return await self._unit_sources.annotate(rows, units)

    async def departed_rows(self, query: Query, wanted: Wanted) -> list[Row]:
        """Returns the changes of a departed node, from all copies of its journal: the one here may be old, or missing."""
        here = await self.known_rows(query, wanted)
        responses = await self.call(
            self._fanout.live_members(), query, NEWER_TIMEOUT_S if here else COPY_TIMEOUT_S
        )
        return CHANGES.unique([*here, *(row for _, row in responses.rows() if CHANGES.parse_one(row))])

    async def _noted_by_other(self, query: Query) -> list[Row]:
        """Returns the changes of this host that another node on it notes."""
        if (reporter := self._reporter()) is None:
            return []
        responses = await self.call([reporter], msgspec.structs.replace(query, nodes=(id_text(reporter.id),)))
        mine = {"node": self._context.name, "node_id": id_text(self._context.id)}
        rows = (row for _, row in responses.rows() if CHANGES.parse_one(row))
        return [{**row, **mine} for row in rows if row["kind"] not in BY_OPERATOR]

    def _reporter(self) -> Member | None:
        """Returns the other node that notes the changes of this host, if this one doesn't."""
        if self._is_reporter():
            return None
        host = self._swim.local.record.host
        there = [
            member
            for member in self._fanout.live_members()
            if member.record.host == host and member.record.kind != "console"
        ]
        return min(there, key=lambda member: member.id, default=None)

    async def _check_now(self) -> None:
        """Looks for changes at once. A look that takes longer goes on, and is not waited for."""
        await self._is_healthy()  # lists the containers, too, with their images
        if self._check is None or self._check.done():
            self._check = asyncio.create_task(self.tracker.check())
        await asyncio.wait({self._check}, timeout=CHECK_TIMEOUT_S)

    def _rows(self, node: int, changes: Iterable[Change]) -> list[Row]:
        about = {"node": self._name_of(node), "node_id": id_text(node), "mesh": self._context.mesh}
        return [{**row_of(change), **about} for change in changes]

    def spec_rows(self, query: Query) -> list[Row]:
        """Returns the specs that were applied: each once, at the node that took it, or at each selected node. A brief query
        gets only those that changed a daemon: no other can have caused a problem on a host."""
        rows: list[Row] = []
        before = in_force = None
        since_ms, selected = _since_ms(query), query.nodes
        specs, compared = self._chains.admin.state().specs, self._with_other_daemons
        self._with_other_daemons = {s.op_id: compared[s.op_id] for s in specs if s.op_id in compared}
        for spec in specs:
            if spec.at_ms >= since_ms and (not query.brief or self._changes_daemons(in_force, spec)):
                change = Change(spec.at_ms, "spec", spec.op_id, before, spec.op_id, spec.by)
                for node in (
                    [spec.position.node] if selected is None else [int(each, 16) for each in selected]
                ):
                    rows += self._rows(node, [change])
            before, in_force = spec.op_id, in_force if spec.undone else spec
        return rows

    def _changes_daemons(self, before: Spec | None, spec: Spec) -> bool:
        """Returns False if two specs are known to have the same daemons."""
        if spec.op_id not in self._with_other_daemons:
            old, new = (stored_spec(self._chains, each) for each in (before, spec))
            if old is None or new is None:
                return True
            daemons = [{daemon.name: daemon for daemon in each.daemon} for each in (old, new)]
            self._with_other_daemons[spec.op_id] = daemons[0] != daemons[1]
        return self._with_other_daemons[spec.op_id]


async def _read(source: Source, feed: Feed, query: Query, wanted: Wanted) -> list[Change]:
    """Returns the newest changes in a journal. It pauses while it reads, so that the node can do other work."""
    since_ms, same = _since_ms(query), None if query.same is None else set(query.same)
    found = JournalChanges(
        since_ms,
        lambda change: (
            (same is None or (change.kind, change.subject, change.after) in same) and wanted(change)
        ),
        query.skip + ROWS_PER_NODE + 1,
    )
    for record in records(
        source, feed.chain, feed.writer, feed.base, feed.head, since_ms, FAR_MS, READ_KINDS
    ):
        if record is None:
            await asyncio.sleep(0)
        else:
            found.add(record)
    return found.changes()[: -query.skip or None]


def interleaved(rows: Iterable[Row]) -> list[Row]:
    """Returns the newest change of each node, then the one before of each, and so on. So where an answer is cut, a node with
    many changes doesn't push out those of another."""
    places: defaultdict[object, count[int]] = defaultdict(count)
    newest_first = sorted(rows, key=time_of)[::-1]
    return sorted(newest_first, key=lambda row: next(places[row["node_id"]]))


def _since_ms(query: Query) -> int:
    return max(wall_ms() - DAY_MS if query.since_ms is None else query.since_ms, wall_ms() - KEPT_MS)


def time_of(row: Row) -> int:
    """Returns when a change happened, in Unix milliseconds."""
    return decode_row(ListedChange, row).at_ms


def identity(change: ListedChange) -> ChangeIdentity:
    """Returns what equal changes on two hosts have in common."""
    return change.kind, change.subject or "", change.to
