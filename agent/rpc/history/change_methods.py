"""Serves `qd changes`, the history of changes to each host's packages, files and configuration.

Each node reads its own journal. The changes of an offline node come from other nodes' copies of its journal.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from itertools import count

import msgspec

from agent.chain.admin.admin_state import Spec
from agent.chain.journal.load_records import Source, records
from agent.chain.verify import Feed
from agent.context.node_context import NodeContext
from agent.host.changes.change import Change, row_of
from agent.host.changes.journal_reader import READ_KINDS, JournalChanges
from agent.host.changes.tracker import ChangeTracker
from agent.host.services.host_services import HostServices
from agent.mesh.federation.fanout import Fanout, Responses
from agent.operations.node_chains import NodeChains
from agent.protocol.api.lists import OwnListResponse
from agent.protocol.lists.changes import CHANGES, ListedChange
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import ROWS_PER_NODE, Listing, Query, Report
from agent.rpc.admin.spec_methods import stored_spec
from agent.rpc.history.history_sources import members_with_journals
from agent.rpc.history.load_history import copied_feeds, departed_feeds
from agent.rpc.lists import Lists
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text
from discovery.member import Member
from discovery.swim import Swim
from discovery.time_units import DAY_MS
lazy from agent.host.services.systemd.unit_sources import FailedUnitSources

logger = logging.getLogger(__name__)

RETENTION_MS = 30 * DAY_MS
SCAN_TIMEOUT_S = 2.0
COPY_TIMEOUT_S = 3.0
"""Timeout for querying other nodes about an offline node, if this node found no changes for it."""
NEWER_TIMEOUT_S = 1.0
"""Replaces COPY_TIMEOUT_S if this node has found changes, and other nodes can only add newer ones."""
FAR_FUTURE_MS = 2**53
OPERATOR_KINDS = frozenset(("command", "copy"))
"""Kinds of changes that an operator makes through one node. They don't apply to other nodes on the same host."""
type ChangeIdentity = tuple[str, str, str | None]
type ChangeFilter = Callable[[Change], bool]


@dataclass
class ChangeMethods:
    """Serves `qd changes`, which lists the recorded changes to each host, such as package upgrades."""

    context: NodeContext
    swim: Swim
    fanout: Fanout
    lists: Lists
    chains: NodeChains
    name_of: Callable[[int], str]
    host_services: HostServices
    is_healthy: Callable[[], Awaitable[bool]]
    """Returns True if this node has no problem."""
    is_reporter: Callable[[], bool]
    """Returns True if this node records its host's changes."""
    failed_units: Callable[[], dict[str, str]] = dict

    def __post_init__(self) -> None:
        self._unit_sources: FailedUnitSources | None = None
        self.tracker = ChangeTracker(
            self.context, is_reporter=self.is_reporter, containers=self.host_services.containers
        )
        self._scan_task: asyncio.Task[None] | None = None
        self._daemons_changed: dict[str, bool] = {}
        """Caches whether a spec's daemons differ from the previous spec's, by op id."""

    async def own_changes(self, query: Query) -> Report[Row]:
        """Returns the changes in this node's journal and in its copies of other journals, newest first.

        The response's key `well` is True if this node has no problem.
        """
        notes = []
        if query.nodes is None or id_text(self.context.id) in query.nodes:
            await self._scan_now()
            notes = self.tracker.limit_warnings()
        rows = interleave_by_node(await self.stored_rows(query))
        return Report(rows, notes, more={"well": await self.is_healthy()})

    async def changes(self, query: Query) -> Listing:
        """Returns the changes of all nodes of this mesh, or of the selected ones, oldest first."""
        query = msgspec.structs.replace(query, since_ms=_since_ms(query))
        members = members_with_journals(self.context.id, self.fanout.live_members(), query.nodes)
        listing = await self.lists.ask(CHANGES, query, members)
        listing.rows = _without_redacted_duplicates(listing.rows)
        spec_rows = [] if query.skip else self.spec_rows(query)  # specs appear only on the first page
        listing.rows = sorted(listing.rows[::-1] + spec_rows, key=time_of)
        return listing

    async def call(
        self, members: Iterable[Member], query: Query, timeout_s: float = CHANGES.timeout_s
    ) -> Responses[OwnListResponse]:
        """Calls `own_changes` on each of the members, and returns their responses."""
        return await self.fanout.call_all(members, CHANGES.own_method, query, timeout_s)

    async def stored_rows(self, query: Query, is_wanted: ChangeFilter = lambda change: True) -> list[Row]:
        """Returns the changes of this node, and of offline nodes whose journals it stores.

        A node in `query.nodes` is read even if it appears alive, because the caller may have detected its death first.
        At most ROWS_PER_NODE + 1 rows are read per journal, so that truncation can be detected.
        """
        rows: list[Row] = []
        if query.nodes is None or id_text(self.context.id) in query.nodes:
            await self.context.journal.catch_up()
            journal = self.chains.journal
            changes = await _read_changes(journal, journal.feed(), query, is_wanted)
            rows += self._rows(self.context.id, changes)
            if query.brief:
                rows = await self._with_affected_units(rows)
            if query.nodes:
                rows += await self._rows_from_reporter(query)

        store = self.chains.store
        feeds = departed_feeds(self.swim, store) if query.nodes is None else copied_feeds(store)
        for node, feed in feeds:
            if query.nodes is None or id_text(node) in query.nodes:
                rows += self._rows(node, await _read_changes(store, feed, query, is_wanted))
        return rows

    async def _with_affected_units(self, rows: list[Row]) -> list[Row]:
        """Returns this host's change rows, adding `affects` to each change that may have broken a systemd unit."""
        units = self.failed_units()
        if not units or not any(row["kind"] in ("file", "copy", "package", "disk") for row in rows):
            return rows
        if self._unit_sources is None:
            self._unit_sources = FailedUnitSources()
        return await self._unit_sources.annotate(rows, units)

    async def departed_rows(self, query: Query, is_wanted: ChangeFilter) -> list[Row]:
        """Returns an offline node's changes from all copies of its journal, since the local copy may be old or missing."""
        local_rows = await self.stored_rows(query, is_wanted)
        timeout_s = NEWER_TIMEOUT_S if local_rows else COPY_TIMEOUT_S
        responses = await self.call(self.fanout.live_members(), query, timeout_s)
        return CHANGES.unique([*local_rows, *(row for _, row in responses.rows() if CHANGES.parse_one(row))])

    async def _rows_from_reporter(self, query: Query) -> list[Row]:
        """Fetches this host's changes from the local agent that records them, if any, and labels them as this node's."""
        reporter = self._reporter()
        if reporter is None:
            return []
        responses = await self.call([reporter], msgspec.structs.replace(query, nodes=(id_text(reporter.id),)))
        node_fields = {"node": self.context.name, "node_id": id_text(self.context.id)}
        rows = (row for _, row in responses.rows() if CHANGES.parse_one(row))
        return [{**row, **node_fields} for row in rows if row["kind"] not in OPERATOR_KINDS]

    def _reporter(self) -> Member | None:
        """Returns the other node on this host that records the host's changes, or None if there is no such node."""
        if self.is_reporter():
            return None
        host = self.swim.local.record.host
        on_same_host = [
            member
            for member in self.fanout.live_members()
            if member.record.host == host and member.record.kind != "console"
        ]
        return min(on_same_host, key=lambda member: member.id, default=None)

    async def _scan_now(self) -> None:
        """Scans the host for changes, waiting at most SCAN_TIMEOUT_S. A slower scan continues in the background."""
        await self.is_healthy()  # also refreshes the list of container images
        if self._scan_task is None or self._scan_task.done():
            self._scan_task = asyncio.create_task(self.tracker.check())
        await asyncio.wait({self._scan_task}, timeout=SCAN_TIMEOUT_S)
        if not self._scan_task.done():
            logger.debug("responding before the scan for changes has finished")

    def _rows(self, node: int, changes: Iterable[Change]) -> list[Row]:
        node_fields = {"node": self.name_of(node), "node_id": id_text(node), "mesh": self.context.mesh}
        return [{**row_of(change), **node_fields} for change in changes]

    def spec_rows(self, query: Query) -> list[Row]:
        """Returns a row of `qd changes` for each time that a spec was applied.

        The row is listed under the node that accepted the spec, or repeated for each node in `query.nodes`. With
        `query.brief`, specs that changed no daemon are omitted, because they can't have caused a problem on a host.
        """
        rows: list[Row] = []
        since_ms = _since_ms(query)
        specs = self.chains.admin.state().specs
        # Evict the cached comparisons of specs that are no longer listed.
        cache = self._daemons_changed
        self._daemons_changed = {spec.op_id: cache[spec.op_id] for spec in specs if spec.op_id in cache}

        previous_id = None
        active = None
        for spec in specs:
            if spec.at_ms >= since_ms and (not query.brief or self._changes_daemons(active, spec)):
                change = Change(spec.at_ms, "spec", spec.op_id, previous_id, spec.op_id, spec.by)
                if query.nodes is None:
                    rows += self._rows(spec.position.node, [change])
                else:
                    for node in query.nodes:
                        rows += self._rows(int(node, 16), [change])
            previous_id = spec.op_id
            if not spec.undone:
                active = spec
        return rows

    def _changes_daemons(self, before: Spec | None, spec: Spec) -> bool:
        """Returns True if the daemons of two specs differ, or if either spec can't be read."""
        if spec.op_id not in self._daemons_changed:
            old = stored_spec(self.chains, before)
            new = stored_spec(self.chains, spec)
            if old is None or new is None:
                return True
            old_daemons = {daemon.name: daemon for daemon in old.daemon}
            new_daemons = {daemon.name: daemon for daemon in new.daemon}
            self._daemons_changed[spec.op_id] = old_daemons != new_daemons
        return self._daemons_changed[spec.op_id]


def _without_redacted_duplicates(rows: list[Row]) -> list[Row]:
    """Drops each redacted change row (`subject` is None) if the same change is also present unredacted.

    Both can arrive: a host with a low `max_role` withholds its command lines, but another node's copy of that host's
    journal still contains them.
    """
    complete = {(row["node_id"], row["at_ms"]) for row in rows if row["subject"] is not None}
    return [
        row for row in rows if row["subject"] is not None or (row["node_id"], row["at_ms"]) not in complete
    ]


async def _read_changes(source: Source, feed: Feed, query: Query, is_wanted: ChangeFilter) -> list[Change]:
    """Returns the newest matching changes in a journal, yielding to the event loop while it reads."""
    since_ms = _since_ms(query)
    identities = None if query.same is None else set(query.same)

    def matches(change: Change) -> bool:
        is_same = identities is None or (change.kind, change.subject, change.after) in identities
        return is_same and is_wanted(change)

    reader = JournalChanges(since_ms, matches, query.skip + ROWS_PER_NODE + 1)
    for record in records(source, feed, since_ms, FAR_FUTURE_MS, READ_KINDS):
        if record is None:
            await asyncio.sleep(0)
        else:
            reader.add(record)
    changes = reader.changes()
    return changes[: -query.skip] if query.skip else changes


def interleave_by_node(rows: Iterable[Row]) -> list[Row]:
    """Orders rows round-robin by node: each node's newest change, then each node's second newest, and so on.

    If the response is truncated, a node with many changes then can't crowd out the others.
    """
    ranks: defaultdict[object, count[int]] = defaultdict(count)
    newest_first = sorted(rows, key=time_of)[::-1]
    return sorted(newest_first, key=lambda row: next(ranks[row["node_id"]]))


def _since_ms(query: Query) -> int:
    return max(wall_ms() - DAY_MS if query.since_ms is None else query.since_ms, wall_ms() - RETENTION_MS)


def time_of(row: Row) -> int:
    """Returns when a change happened, in Unix milliseconds."""
    return decode_row(ListedChange, row).at_ms


def change_identity(change: ListedChange) -> ChangeIdentity:
    """Returns the key (kind, subject, new value) that is equal for the same change on different hosts."""
    return change.kind, change.subject or "", change.to
