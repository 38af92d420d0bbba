"""Tracks open links by node id, and finds those that are usable, unresponsive or idle.

A link on which a call timed out gets no new calls until it responds again, because the node may be frozen or the
network path silently dead. Running calls are unaffected.
"""

import contextlib
import logging
import time
from math import inf

from agent.protocol.api.nodes import HELLO
from discovery.errors import Unreachable
from discovery.links import Link
from discovery.rpc import Empty, Method

logger = logging.getLogger(__name__)


IDLE_CLOSE_S = 90.0
"""Time after which an unused link is closed.

It exceeds a minute, so that replicating each minute's load needs no new link.
"""
UNRESPONSIVE_CLOSE_S = 20.0
"""Time after which an unresponsive link is closed.

On a lossy network, it may recover or be in use by the peer until then.
"""
QUICK_CALL_S = 10.0
"""Maximum timeout of the calls that `waiting_s` tracks. Calls with a longer timeout can be slow on a healthy link."""


class OpenLinks:
    """Tracks the open connections to other nodes, and whether they respond. A connection is removed when it closes."""

    def __init__(self) -> None:
        self._links: dict[int, list[Link]] = {}
        self._used_at: dict[Link, float] = {}
        self._unresponsive: dict[Link, float] = {}
        self._pending: dict[Link, list[float]] = {}
        """Start times of each link's pending calls with a timeout of at most QUICK_CALL_S, oldest first."""

    def __len__(self) -> int:
        return len(self._used_at)

    @property
    def all(self) -> list[Link]:
        return list(self._used_at)

    def add(self, node: int, link: Link) -> None:
        self._links.setdefault(node, []).append(link)
        self._used_at[link] = time.monotonic()
        link.on_close(lambda: self._remove(node, link))

    def has_responded_since(self, node: int, since: float) -> bool:
        """Returns True if the node has responded after the monotonic time `since`, over a link that is still open."""
        return any(link.last_response_at > since for link in self._links.get(node, ()))

    def has_link(self, node: int) -> bool:
        """Returns True if any link to that node is open, responsive or not."""
        return node in self._links

    def usable_link(self, node: int) -> Link | None:
        """Returns an open and responsive link to that node, or None."""
        for link in self._links.get(node, ()):
            if not link.closed and not self.is_unresponsive(link):
                self._used_at[link] = time.monotonic()
                return link
        return None

    async def wait_responsive(self, node: int, timeout_s: float) -> Link:
        """Probes an existing link to a node, and returns the link if it responds. Raises Unreachable otherwise.

        On a lossy network an open link is slow, but dialling a new one is slower still.
        """
        for link in self._links.get(node, ()):
            if not link.closed:
                await link.call(HELLO, Empty(), timeout_s)
                return link
        raise Unreachable("no open link")

    def is_unresponsive(self, link: Link) -> bool:
        """Returns True if a call on the link has timed out, and no response has arrived since."""
        since = self._unresponsive.get(link)
        if since is not None and link.last_response_at > since:
            del self._unresponsive[link]
            return False
        return since is not None

    def mark_unresponsive(self, link: Link, since: float = -inf) -> None:
        """Excludes a link from new calls until it responds again.

        Other links to the same node without a response after `since` are marked too, because they probably share the
        failed path.
        """
        if link not in self._used_at:
            return
        now = time.monotonic()
        self._unresponsive[link] = now
        for links in self._links.values():
            if link in links:
                self._unresponsive |= {other: now for other in links if other.last_response_at < since}

    async def call[Request, Response](
        self, link: Link, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Calls a method over a link, and marks the link unresponsive when nothing comes back."""
        started_at = time.monotonic()
        got_no_response = False
        is_pending = timeout_s <= QUICK_CALL_S and link in self._used_at
        if is_pending:
            self._pending.setdefault(link, []).append(started_at)
        try:
            return await link.call(method, request, timeout_s)
        except Unreachable:
            got_no_response = link.last_response_at < started_at
            if got_no_response and link in self._used_at:
                self._unresponsive[link] = time.monotonic()
            raise
        finally:
            if is_pending:
                self._pending[link].remove(started_at)
                if not self._pending[link]:
                    del self._pending[link]
            if link in self._used_at:
                self._used_at[link] = time.monotonic()
                is_overdue = time.monotonic() - started_at >= UNRESPONSIVE_CLOSE_S
                if got_no_response and is_overdue and not link.in_use:
                    logger.debug("closing a link that has stayed unresponsive")
                    link.abort()

    def waiting_s(self, node: int, now: float) -> float | None:
        """Returns how long this node has been waiting for a response from `node`, or None if it isn't waiting.

        Only calls with a timeout of at most QUICK_CALL_S count.
        """
        since = [
            max(self._pending[link][0], link.last_response_at)
            for link in self._links.get(node, ())
            if self._pending.get(link)
        ]
        return now - min(since) if since else None

    def idle_links(self, now: float) -> list[tuple[int, Link]]:
        """Returns (node id, link) for the links unused for IDLE_CLOSE_S, or for UNRESPONSIVE_CLOSE_S if unresponsive."""
        idle = []
        for node, links in self._links.items():
            for link in links:
                if link.in_use:
                    continue
                idle_s = now - max(self._used_at[link], link.last_response_at)
                timeout_s = UNRESPONSIVE_CLOSE_S if self.is_unresponsive(link) else IDLE_CLOSE_S
                if idle_s > timeout_s:
                    idle.append((node, link))
        return idle

    def least_recently_used(self) -> Link | None:
        """Returns the least recently used link without a running call, or None."""
        return min(
            (link for link in self._used_at if not link.in_use), key=self._used_at.__getitem__, default=None
        )

    def _remove(self, node: int, link: Link) -> None:
        links = self._links.get(node, [])
        with contextlib.suppress(ValueError):
            links.remove(link)
        if not links:
            self._links.pop(node, None)
        self._used_at.pop(link, None)
        self._unresponsive.pop(link, None)
