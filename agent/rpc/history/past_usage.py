"""Serves the list `usage`: the services that used the most CPU and memory on a host in a past minute.

Each node reads its own journal. The rows of an offline node come from other nodes' copies of its journal.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from agent.chain.journal.load_records import Source, records
from agent.chain.journal.postmortem import VITALS_KIND
from agent.chain.journal.usage_records import UsageReader
from agent.chain.verify import Feed
from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout
from agent.operations.node_chains import NodeChains
from agent.protocol.lists.listing import Listing, Note, Query, Report
from agent.protocol.lists.processes import USAGE, ListedUsage
from agent.protocol.ops.message import role_suffices
from agent.protocol.rights import OBSERVE, OPERATE, require_max_role
from agent.protocol.tickets import requester
from agent.rpc.history.history_sources import members_with_journals
from agent.rpc.history.load_history import copied_feeds, departed_feeds
from agent.rpc.lists import Lists
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.swim import Swim
from discovery.time_units import DAY_MS

SPAN_MAX_MS = 4 * DAY_MS
"""Maximum time range to search for the busiest minute. One point in a one-year chart covers three days."""


@dataclass
class PastUsage:
    """Serves `qd top --at`, which shows the resource usage on each host at a time in the past."""

    context: NodeContext
    swim: Swim
    fanout: Fanout
    lists: Lists
    chains: NodeChains
    name_of: Callable[[int], str]

    async def own(self, query: Query) -> Report[ListedUsage]:
        """Returns usage rows from the locally stored journals.

        Unless the query selects nodes, the rows are those of this node and of offline nodes.
        """
        journal = self.chains.journal
        store = self.chains.store
        copies = departed_feeds(self.swim, store) if query.nodes is None else copied_feeds(store)
        feeds: list[tuple[int, Source, Feed]] = []
        if role_suffices(requester.get().mesh_role, OPERATE):
            feeds = [(node, store, feed) for node, feed in copies]
        rows = []
        for node, source, feed in [(self.context.id, journal, journal.feed()), *feeds]:
            if (query.nodes is None or id_text(node) in query.nodes) and self._max_role(node) != OBSERVE:
                rows += await self._read(node, source, feed, query)
        return Report(rows)

    def _max_role(self, node: int) -> str | None:
        member = self.swim.local if node == self.context.id else self.swim.members.get(node)
        return None if member is None else member.record.max_role

    async def _read(self, node: int, source: Source, feed: Feed, query: Query) -> list[ListedUsage]:
        if query.at_ms is None:
            return []
        reader = UsageReader(query.at_ms, query.since_ms and max(query.since_ms, query.at_ms - SPAN_MAX_MS))
        span = reader.from_ms, reader.to_ms
        for record in records(source, feed, *span, (VITALS_KIND,)):
            if record is None:
                await asyncio.sleep(0)
            else:
                reader.add(record)

        minute = reader.best_match
        if minute is None:
            return []
        return [
            ListedUsage(
                node=self.name_of(node),
                node_id=id_text(node),
                mesh=self.context.mesh,
                pid=None,
                cpu=cpu,
                mem_bytes=mem_bytes,
                service=None if name.startswith("[") else name,
                command=name.strip("[]") if name.startswith("[") else None,
                at_ms=minute.to_ms,
            )
            for name, cpu, mem_bytes in minute.services
        ]

    async def gather(self, query: Query) -> Listing:
        """Returns the rows of all nodes of this mesh, or of the selected ones, each from the newest copy of its journal."""
        if query.at_ms is None:
            return Listing()
        members = members_with_journals(self.context.id, self.fanout.live_members(), query.nodes)
        listing = await self.lists.ask(USAGE, query, members)
        usages = USAGE.decode(listing.rows)
        newest = {usage.node_id: usage.at_ms for usage in sorted(usages, key=lambda usage: usage.at_ms)}
        listing.rows = [
            row
            for row, usage in zip(listing.rows, usages, strict=True)
            if usage.at_ms == newest[usage.node_id]
        ]
        if query.nodes is not None:
            selected = {self.name_of(int(node, 16)): int(node, 16) for node in query.nodes}
            self._explain_missing_rows(listing, selected)
        return listing

    def _explain_missing_rows(self, listing: Listing, selected: dict[str, int]) -> None:
        """Adds an explanation to `listing` for each `selected` node that has no usage rows.

        Other nodes were queried only because they may store a copy of a selected node's journal, so they are removed
        from `listing.missing`, the nodes that didn't respond.
        """
        listed = {usage.node_id for usage in USAGE.decode(listing.rows)}
        without_rows = {name: node for name, node in selected.items() if id_text(node) not in listed}
        holders = [name for name in listing.missing.names if name not in without_rows]
        has_silent_holder = bool(listing.missing.silent.intersection(holders))
        listing.missing = listing.missing.without(holders)
        for name, node in without_rows.items():
            try:
                require_max_role(name, self._max_role(node) or OPERATE, OPERATE)
            except Refused as error:
                listing.missing.refused[name] = error
            if name not in listing.missing.names:
                text = "its agent didn't run for that minute"
                if has_silent_holder:
                    text += ", or the nodes with a copy of its journal didn't respond"
                listing.notes.append(Note(name, text))
