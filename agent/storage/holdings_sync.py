"""Keeps the nodes informed of each other's holdings: the lists of chains and artifacts that they store.

Each change is pushed to the live nodes at once. In addition, every gossip push/pull exchange includes the version of
the sender's list, and a receiver with a different version requests the changes. A list is accepted only from the node
that it describes, whose identity the connection authenticates.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from dataclasses import dataclass
from itertools import batched

import msgspec

from agent.protocol.api.copies import (
    HOLDINGS,
    HOLDINGS_CHANGED,
    HoldingsChangedRequest,
    HoldingsChangedResponse,
    HoldingsRequest,
)
from agent.storage.data_context import DataContext
from agent.storage.holdings import (
    ITEMS_MAX,
    HoldingsAnnouncement,
    Version,
    decode_announcement,
    decode_summary,
)
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.links import Handler, Link

logger = logging.getLogger(__name__)

PUSH_DELAY_S = 0.02
"""Delay before a push, so that changes that happen together are sent together."""
PUSH_TARGETS_MAX = 64
"""Maximum number of members that a change is pushed to, in id order after this node. The rest rely on push/pull."""
CONCURRENT_CALLS_MAX = 8
CALL_TIMEOUT_S = 5.0
CHANGES_PER_FRAME = 2_000
RETRY_S = 2.0
"""Delay before another request to a member that could not be reached."""


@dataclass(eq=False)
class HoldingsSync:
    """Exchanges the lists of stored chains and artifacts with other members."""

    context: DataContext
    live: Callable[[], Collection[int]]
    """Returns the ids of the other live members."""
    changed: Callable[[], None]
    """Called when there may be new events for the engine."""
    announces_holdings: Callable[[int], bool | None]
    """Returns True if a member's record shows that it stores anything.

    Members that store nothing get no requests, because they are the majority and each request needs a link.
    """

    def __post_init__(self) -> None:
        self._requested: set[int] = set()
        self._announced = BoundedDict[int, Version]()
        """Version of this node's holdings that each member has."""
        self._push_scheduled = False
        self._call_slots = asyncio.Semaphore(CONCURRENT_CALLS_MAX)
        self._tasks = Tasks("copies", PEER_ERRORS)
        self._closing = False
        self.counters: Counter[str] = Counter()
        """Counts `pushes`, `push_failed`, requests (`asked`, `ask_failed`) and invalid data (`bad_told`, `bad_note`)."""

    def methods(self) -> Mapping[str, Handler]:
        return {
            **HOLDINGS.serve(self._serve_holdings),
            **HOLDINGS_CHANGED.serve(self._serve_holdings_changed),
        }

    async def close(self) -> None:
        self._closing = True
        await self._tasks.close()

    # --- summaries in push/pull

    def summary(self) -> object:
        """Returns the version and digest of this node's list of replicas, to send in a gossip push/pull exchange."""
        return msgspec.to_builtins(self.context.own_holdings.summary())

    def apply_summary(self, node: int, note: object) -> None:
        """Requests a node's list of replicas if `note`, its version and digest, shows a change.

        `note` is None if the node sent neither.
        """
        if note is None:
            return
        summary = decode_summary(note)
        if summary is None:
            logger.debug("invalid holdings summary from %016x", node)
            self.counters["bad_note"] += 1
            return
        if self.context.holdings.is_current(node, summary):
            return
        # Number 0 means that the member has stored nothing since it started. Only stale items need clearing then.
        if summary.number or self.context.holdings.items_of(node):
            self.request_soon(node)

    def greet_member(self, node: int) -> None:
        """Exchanges the lists of stored chains and artifacts with a node that has just become live."""
        if node == self.context.holdings.node_id:
            return
        self._announced.pop(node, None)
        if self.announces_holdings(node) is not False or self.context.holdings.items_of(node):
            self.request_soon(node)
        self.schedule_push()

    def request_if_new_holder(self, node: int) -> None:
        """Requests a node's list of replicas if gossip shows that it has some, and no list has been received yet."""
        if self.announces_holdings(node) and self.context.holdings.version(node) is None:
            self.request_soon(node)

    # --- announcing

    def schedule_push(self) -> None:
        """Schedules sending the changes in this node's list of replicas to the other nodes.

        Does nothing if the list has always been empty.
        """
        if self._push_scheduled or self._closing or not self.context.own_holdings.number:
            return
        self._push_scheduled = True
        self._tasks.spawn(self._push_to_members())

    async def _push_to_members(self) -> None:
        await asyncio.sleep(PUSH_DELAY_S)
        self._push_scheduled = False
        behind = [
            node for node in self.live() if self._announced.get(node) != self.context.own_holdings.version
        ]
        me = self.context.holdings.node_id
        for node in sorted(behind, key=lambda node: (node < me, node))[:PUSH_TARGETS_MAX]:
            self._tasks.spawn(self._push_to(node))

    async def _push_to(self, node: int) -> None:
        with log_and_ignore(logger, "pushing holdings", QuarterdeckError):
            await self.announce_to(node)

    async def announce_to(self, node: int) -> None:
        """Sends this node's list of replicas to a member, and waits for the response. Raises QuarterdeckError on failure."""
        async with self._call_slots:
            announcement = self.context.own_holdings.announcement(self._announced.get(node))
            if announcement.version == self._announced.get(node):
                return
            self.counters["pushes"] += 1
            try:
                link = await self.context.link_to(node)
                request = HoldingsChangedRequest(version=list(announcement.version))
                # A long full list doesn't fit in one frame. The member requests it as a stream instead.
                if announcement.since is not None or len(announcement.changes) <= CHANGES_PER_FRAME:
                    request["told"] = msgspec.to_builtins(announcement)
                response = await link.call(HOLDINGS_CHANGED, request, CALL_TIMEOUT_S)
            except QuarterdeckError:
                self.counters["push_failed"] += 1
                raise
            if response.get("known"):
                self._announced[node] = announcement.version
            else:
                self._announced.pop(node, None)

    async def _serve_holdings_changed(
        self, link: Link, request: HoldingsChangedRequest
    ) -> HoldingsChangedResponse:
        """Handles another node's notification that its list of replicas has changed.

        The changes are in the request's `told` field. If they are missing or can't be applied, the list is requested
        over the same connection before responding.
        """
        node = _calling_member(link)
        body = request.get("told")
        if body is not None and self._apply_announcement(node, body):
            return {"known": True}
        await self._request_over(node, link)
        version = request.get("version")
        return {"known": list(self.context.holdings.version(node) or ()) == version}

    def _apply_announcement(self, node: int, body: object) -> bool:
        try:
            is_applied = self.context.holdings.apply_announcement(node, decode_announcement(body))
        except RemoteError:
            self.counters["bad_told"] += 1
            raise
        if is_applied:
            self.changed()
        return is_applied

    # --- requesting

    def request_soon(self, node: int) -> None:
        """Requests a node's list of replicas in the background, and retries after a failure."""
        if node in self._requested or self._closing:
            return
        self._requested.add(node)
        self._tasks.spawn(self._request_with_retry(node))

    async def _request_with_retry(self, node: int) -> None:
        try:
            async with self._call_slots:
                await self.request(node)
        except QuarterdeckError as error:
            logger.debug("requesting the holdings of %016x failed: %s", node, type(error).__name__)
            self.counters["ask_failed"] += 1
            await asyncio.sleep(RETRY_S)
            if node in self.live():
                asyncio.get_running_loop().call_soon(self.request_soon, node)
        finally:
            self._requested.discard(node)

    async def request(self, node: int) -> None:
        """Requests a member's list of replicas now. Raises QuarterdeckError if the call fails or the response is invalid."""
        await self._request_over(node, await self.context.link_to(node))

    async def _request_over(self, node: int, link: Link) -> None:
        self.counters["asked"] += 1
        # Try a delta first, and fall back to the full list.
        for since in (self.context.holdings.version(node), None):
            try:
                async with asyncio.timeout(CALL_TIMEOUT_S):
                    announcement = await _request_announcement(link, since)
            except TimeoutError as error:
                raise Unreachable(f"no complete list of copies within {CALL_TIMEOUT_S:g} s") from error
            if self.context.holdings.apply_announcement(node, announcement):
                self.changed()
                return
        self.counters["bad_told"] += 1
        raise RemoteError("a member sent two different lists of its copies")

    async def _serve_holdings(self, link: Link, request: HoldingsRequest) -> AsyncGenerator[list[object]]:
        """Yields this node's list of replicas, or only its changes since the requested version."""
        node = _calling_member(link)
        announcement = self.context.own_holdings.announcement(request.get("since"))
        yield [list(announcement.version), announcement.digest, announcement.since]
        for batch in batched(announcement.changes, CHANGES_PER_FRAME):
            yield msgspec.to_builtins(list(batch))
        self._announced[node] = announcement.version


async def _request_announcement(link: Link, since: Version | None) -> HoldingsAnnouncement:
    items = link.stream(HOLDINGS, HoldingsRequest(since=since))
    header: list[object] | None = None
    changes: list[object] = []
    async with contextlib.aclosing(items):
        async for item in items:
            if header is None:
                header = item
            else:
                changes += item
            if len(changes) > ITEMS_MAX:
                raise RemoteError(f"an announcement of more than {ITEMS_MAX} holdings")
    if header is None or len(header) != 3:
        raise RemoteError("invalid announcement of holdings: the first part is missing")
    return decode_announcement([*header, changes])


def _calling_member(link: Link) -> int:
    if link.login.kind != "member" or link.login.node is None:
        raise Refused("login", "only members may exchange lists of copies")
    return link.login.node
