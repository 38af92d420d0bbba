"""Serves recorded load metrics: of all nodes around one moment (`past`), and of one node over time (`history`).

Each live node reads its own journal. The metrics of an offline node come from other nodes' copies of its journal.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import msgspec

from agent.chain.journal.load_records import Sample, Source, newest_ms, samples
from agent.chain.journal.load_rollup import STEPS_MAX, LoadResampler, read_loads
from agent.chain.replication.feed_store import FeedStore
from agent.chain.verify import NODE_CHAIN, Feed
from agent.context.node_context import NodeContext
from agent.operations.node_chains import NodeChains
from agent.protocol.api.history import HISTORY, OWN_HISTORY, History, HistoryQuery, OwnHistoryQuery
from agent.protocol.api.past import PastRow, PastSpan
from agent.rpc.history.history_sources import HistorySources, clock_shift_ms, copied_feed, not_held
from discovery.errors import RemoteError
from discovery.identity import id_text, node_id
from discovery.links import Handler, Link
from discovery.swim import Swim
from discovery.time_units import DAY_MS, HOUR_MS

logger = logging.getLogger(__name__)

SPAN_MAX_MS = 2 * HOUR_MS
"""Maximum time range of one `past` request."""
SAMPLES_PER_RESPONSE = 8_000
"""Number of offline nodes' samples after which a response adds no more nodes, so that it fits into a frame."""
HISTORY_MAX_MS = 366 * DAY_MS


@dataclass
class PastLoads:
    """Reads the load samples of a time range from the journals on this node."""

    context: NodeContext
    swim: Swim
    chains: NodeChains
    name_of: Callable[[int], str]

    async def own(self, span: PastSpan) -> list[PastRow]:
        """Returns the load samples of this node, and of offline nodes whose journals it stores."""
        from_ms = span["from_ms"]
        to_ms = span["to_ms"]
        if not 0 <= to_ms - from_ms <= SPAN_MAX_MS:
            raise RemoteError(f"past: a span of at most {SPAN_MAX_MS // HOUR_MS} h expected")
        chains = self.chains
        shift_ms = clock_shift_ms(span["now_ms"])
        own_feed = chains.journal.feed()
        loads = await _read_samples(chains.journal, own_feed, from_ms + shift_ms, to_ms + shift_ms)
        rows = [self._row(self.context.id, [(at - shift_ms, *rest) for at, *rest in loads], None)]

        remaining = SAMPLES_PER_RESPONSE
        for node, feed in departed_feeds(self.swim, self.chains.store):
            if remaining <= 0:
                logger.debug("past: the response is full; omitting the remaining offline nodes")
                break
            loads = await _read_samples(chains.store, feed, from_ms, to_ms)
            if loads:
                remaining -= len(loads)
                rows.append(self._row(node, loads, self.context.name))
        return rows

    def _row(self, node: int, loads: list[Sample], holder: str | None) -> PastRow:
        return {
            "node": self.name_of(node),
            "node_id": id_text(node),
            "mesh": self.context.mesh,
            "from_replica": holder,
            "samples": loads,
        }

    @staticmethod
    def best_per_node(rows: Iterable[PastRow]) -> list[PastRow]:
        """Returns one row of load samples per node, where several nodes have reported on the same node.

        Prefers the row that the node sent itself, and then the row with the newest sample.
        """
        best: dict[str, PastRow] = {}
        for row in rows:
            key = row.get("node_id")
            if not isinstance(row.get("samples"), list) or not isinstance(key, str):
                continue
            current = best.get(key)
            if current is None or _quality(row) > _quality(current):
                best[key] = row
        return list(best.values())


def departed_feeds(swim: Swim, store: FeedStore) -> Iterator[tuple[int, Feed]]:
    """Yields (node id, journal) for each dead or departed node of which this node stores a copy of the journal."""
    for node, feed in copied_feeds(store):
        member = swim.members.get(node)
        if member is None or not member.present:
            yield node, feed


def copied_feeds(store: FeedStore) -> Iterator[tuple[int, Feed]]:
    """Yields (node id, journal) for each locally stored copy of another node's journal."""
    feeds = [feed for name in store.chains() if name.startswith(NODE_CHAIN) for feed in store.feeds(name)]
    for feed in feeds:
        writer = node_id(feed.writer)
        if feed.chain == f"{NODE_CHAIN}{id_text(writer)}":
            yield writer, feed


def _quality(row: PastRow) -> tuple[bool, int, int]:
    """Ranks competing rows of load samples for the same node; the highest is the best.

    The key is (sent by the node itself, time of the last sample, number of samples).
    """
    loads = row["samples"]
    last_ms = 0
    # The row may come from another node, so its samples can be malformed.
    last = loads[-1] if loads else None
    if isinstance(last, list | tuple) and last and isinstance(last[0], int):
        last_ms = last[0]
    return row.get("from_replica") is None, last_ms, len(loads)


async def _read_samples(source: Source, feed: Feed, from_ms: int, to_ms: int) -> list[Sample]:
    loads = []
    for sample in samples(source, feed, from_ms, to_ms):
        if sample is None:
            await asyncio.sleep(0)
        else:
            loads.append(sample)
    return loads


@dataclass
class LoadHistory:
    """Serves `history`, the load of one node over time."""

    context: NodeContext
    chains: NodeChains
    sources: HistorySources

    def methods(self) -> dict[str, Handler]:
        return {**HISTORY.serve(self.history), **OWN_HISTORY.serve(self.own)}

    async def own(self, link: Link, request: OwnHistoryQuery) -> History:
        """Returns a node's load history from a locally stored journal. Raises Refused `not_held` if there is none."""
        return await self._read_local(_validate(request))

    async def history(self, link: Link, request: HistoryQuery) -> History:
        return await self.find(_validate(request))

    async def find(self, query: HistoryQuery) -> History:
        """Returns the load history of a live or offline node. Raises Refused `not_held` if no reachable node stores it."""
        request = OwnHistoryQuery(**msgspec.structs.asdict(query))
        responses = await self.sources.ask(
            query.node, query.mesh, OWN_HISTORY, request, lambda: self._read_local(query)
        )
        valid = [response for response in responses if isinstance(response.get("course"), dict)]
        if not valid:
            raise not_held()
        return max(valid, key=_last_sample_ms)

    async def _read_local(self, query: HistoryQuery) -> History:
        if int(query.node, 16) == self.context.id:
            journal = self.chains.journal
            return await _read_history(journal, journal.feed(), query, clock_shift_ms(query.now_ms), None)
        store = self.chains.store
        feed = copied_feed(store, query.node, self.context.name)
        return await _read_history(store, feed, query, 0, self.context.name)


async def _read_history(
    source: Source, feed: Feed, query: HistoryQuery, shift_ms: int, holder: str | None
) -> History:
    from_ms = query.from_ms + shift_ms
    to_ms = query.to_ms + shift_ms
    resampler = LoadResampler(from_ms, to_ms, query.steps)
    for load in read_loads(source, feed, from_ms, to_ms):
        if load is None:
            await asyncio.sleep(0)
        else:
            resampler.add(load)
    last_ms = newest_ms(source, feed)
    return {
        "node_id": query.node,
        "from_replica": holder,
        "last_ms": None if last_ms is None else last_ms - shift_ms,
        "course": msgspec.to_builtins(resampler.time_series(shift_ms)),
    }


def _last_sample_ms(history: History) -> int:
    last_ms = history.get("last_ms")
    return last_ms if isinstance(last_ms, int) else 0


def _validate(query: HistoryQuery) -> HistoryQuery:
    try:
        int(query.node, 16)
    except ValueError as error:
        raise RemoteError(f"history: {error}") from error
    if not 0 < query.to_ms - query.from_ms <= HISTORY_MAX_MS or not 0 < query.steps <= STEPS_MAX:
        raise RemoteError(f"history: at most a year in at most {STEPS_MAX} steps expected")
    return query
