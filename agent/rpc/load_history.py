"""Recorded loads: of all nodes around one moment, and of one node over hours and days. Each live node reads its own
chain. For a node that is gone, the holders of its chain answer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator

import msgspec

from agent.chain.journal.load_records import Sample, Source, newest_ms, samples
from agent.chain.journal.load_rollup import STEPS_MAX, LoadResampler, read_loads
from agent.chain.replication.feed_store import FeedStore
from agent.chain.verify import NODE_CHAIN, Feed
from agent.context.node_context import NodeContext
from agent.core.api.history import HISTORY, OWN_HISTORY, History, HistoryQuery, OwnHistoryQuery
from agent.core.api.past import PastRow, PastSpan
from agent.programs.node_chains import NodeChains
from agent.rpc.history_sources import HistorySources, clock_shift_ms, copied_feed, not_held
from discovery.errors import RemoteError
from discovery.identity import id_text, node_id
from discovery.links import Handler, Link
from discovery.swim import Swim

SPAN_MAX_MS = 2 * 3_600_000
"""The longest span of one question about all nodes."""
SAMPLES_PER_ANSWER = 8_000
"""All samples that one node answers with. They fit into a frame."""
HISTORY_MAX_MS = 366 * 24 * 3_600_000


class PastLoads:
    """Reads the loads that were recorded in a span of time."""

    def __init__(
        self, context: NodeContext, swim: Swim, chains: NodeChains, name_of: Callable[[int], str]
    ) -> None:
        self._context = context
        self._swim = swim
        self._chains = chains
        self._name_of = name_of

    async def own(self, span: PastSpan) -> list[PastRow]:
        """Returns this node's own loads, and those of departed nodes whose chains it holds."""
        from_ms = span["from_ms"]
        to_ms = span["to_ms"]
        if not 0 <= to_ms - from_ms <= SPAN_MAX_MS:
            raise RemoteError(f"past: a span of at most {SPAN_MAX_MS // 3_600_000} h expected")
        chains = self._chains
        shift_ms = clock_shift_ms(span["now_ms"])
        mine = chains.journal.feed()
        found = await _read_samples(chains.journal, mine, from_ms + shift_ms, to_ms + shift_ms)
        rows = [self._row(self._context.id, [(at - shift_ms, *rest) for at, *rest in found], None)]
        remaining = SAMPLES_PER_ANSWER
        for gone, feed in departed_feeds(self._swim, self._chains.store):
            if remaining <= 0:
                break
            found = await _read_samples(chains.store, feed, from_ms, to_ms)
            if found:
                remaining -= len(found)
                rows.append(self._row(gone, found, self._context.name))
        return rows

    def _row(self, node: int, found: list[Sample], holder: str | None) -> PastRow:
        return {
            "node": self._name_of(node),
            "node_id": id_text(node),
            "mesh": self._context.mesh,
            "from_replica": holder,
            "samples": found,
        }

    @staticmethod
    def merged(rows: Iterable[PastRow]) -> list[PastRow]:
        """Returns one row for each node: the one that it sent itself, else the copy with the newest sample."""
        best: dict[str, PastRow] = {}
        for row in rows:
            found = row.get("samples")
            if not isinstance(found, list) or not isinstance(key := row.get("node_id"), str):
                continue
            known = best.get(key)
            if known is None or _quality(row) > _quality(known):
                best[key] = row
        return list(best.values())


def departed_feeds(swim: Swim, store: FeedStore) -> Iterator[tuple[int, Feed]]:
    """Yields each departed node with the feed of its chain that is held here."""
    for node, feed in copied_feeds(store):
        member = swim.members.get(node)
        if member is None or not member.present:
            yield node, feed


def copied_feeds(store: FeedStore) -> Iterator[tuple[int, Feed]]:
    """Yields each other node with the feed of its chain that is held here."""
    feeds = [feed for name in store.chains() if name.startswith(NODE_CHAIN) for feed in store.feeds(name)]
    for feed in feeds:
        writer = node_id(feed.writer)
        if feed.chain == f"{NODE_CHAIN}{id_text(writer)}":
            yield writer, feed


def _quality(row: PastRow) -> tuple[bool, int, int]:
    found = row["samples"]
    last = found[-1][0] if found and isinstance(found[-1], list | tuple) and found[-1] else 0
    return row.get("from_replica") is None, last if isinstance(last, int) else 0, len(found)


async def _read_samples(source: Source, feed: Feed, from_ms: int, to_ms: int) -> list[Sample]:
    found = []
    for sample in samples(source, feed.chain, feed.writer, feed.base, feed.head, from_ms, to_ms):
        if sample is None:
            await asyncio.sleep(0)
        else:
            found.append(sample)
    return found


class LoadHistory:
    """Serves `history`, the load of one node over time."""

    def __init__(self, context: NodeContext, chains: NodeChains, sources: HistorySources) -> None:
        self._context = context
        self._chains = chains
        self._sources = sources

    def methods(self) -> dict[str, Handler]:
        return {**HISTORY.serve(self.history), **OWN_HISTORY.serve(self.own)}

    async def own(self, link: Link, request: OwnHistoryQuery) -> History:
        """Returns the history that this node has: its own, or that of a node whose chain it holds. Raises Refused
        `not_held`."""
        return await self._read_local(_checked(request))

    async def history(self, link: Link, request: HistoryQuery) -> History:
        return await self.find(_checked(request))

    async def find(self, query: HistoryQuery) -> History:
        """Returns the history of any node, alive or gone. Raises Refused `not_held` if no node that answers has any."""
        request = OwnHistoryQuery(**msgspec.structs.asdict(query))
        responses = await self._sources.ask(
            query.node, query.mesh, OWN_HISTORY, request, lambda: self._read_local(query)
        )
        valid = [response for response in responses if isinstance(response.get("course"), dict)]
        if not valid:
            raise not_held()
        return max(valid, key=_newest)

    async def _read_local(self, query: HistoryQuery) -> History:
        if int(query.node, 16) == self._context.id:
            journal = self._chains.journal
            return await _read_history(journal, journal.feed(), query, clock_shift_ms(query.now_ms), None)
        store = self._chains.store
        feed = copied_feed(store, query.node, self._context.name)
        return await _read_history(store, feed, query, 0, self._context.name)


async def _read_history(
    source: Source, feed: Feed, query: HistoryQuery, shift_ms: int, holder: str | None
) -> History:
    from_ms, to_ms = query.from_ms + shift_ms, query.to_ms + shift_ms
    spread = LoadResampler(from_ms, to_ms, query.steps)
    for part in read_loads(source, feed.chain, feed.writer, feed.base, feed.head, from_ms, to_ms):
        if part is None:
            await asyncio.sleep(0)
        else:
            spread.add(part)
    last_ms = newest_ms(source, feed.chain, feed.writer, feed.head)
    return {
        "node_id": query.node,
        "from_replica": holder,
        "last_ms": None if last_ms is None else last_ms - shift_ms,
        "course": msgspec.to_builtins(spread.time_series(shift_ms)),
    }


def _newest(answer: History) -> int:
    last_ms = answer.get("last_ms")
    return last_ms if isinstance(last_ms, int) else 0


def _checked(query: HistoryQuery) -> HistoryQuery:
    try:
        int(query.node, 16)
    except ValueError as error:
        raise RemoteError(f"history: {error}") from error
    if not 0 < query.to_ms - query.from_ms <= HISTORY_MAX_MS or not 0 < query.steps <= STEPS_MAX:
        raise RemoteError(f"history: at most a year in at most {STEPS_MAX} steps expected")
    return query
