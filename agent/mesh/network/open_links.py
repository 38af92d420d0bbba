"""Open links by node id: which one to use, which ones don't answer, which ones to close.

A link that gave no answer gets no new calls until it answers again: the node may be stopped, or the network path may be
dead without any error. Calls that already run on it are left alone.
"""

from __future__ import annotations

import contextlib
import time
from math import inf

from agent.core.api.nodes import HELLO
from discovery.errors import Unreachable
from discovery.links import Link
from discovery.rpc import Empty, Method, Request, Response

IDLE_CLOSE_S = 90.0
"""Longer than a minute. Once a minute a node's load is recorded and sent to the holders of its journal, and that should
need no new link."""
UNRESPONSIVE_CLOSE_S = 20.0
"""An unresponsive link is closed after this time. Where many packets get lost a late answer may still come, and the
other end may use the link."""
QUICK_CALL_S = 10.0
"""Calls with a longer timeout don't count as unanswered while they run: they may take long on a healthy link."""


class OpenLinks:
    """The links that are open now. A link that closes is removed."""

    def __init__(self) -> None:
        self._links: dict[int, list[Link]] = {}
        self._used_at: dict[Link, float] = {}
        self._unresponsive: dict[Link, float] = {}
        self._pending: dict[Link, list[float]] = {}
        """Start times of the quick calls that wait for an answer, oldest first."""

    def __len__(self) -> int:
        return len(self._used_at)

    @property
    def all(self) -> list[Link]:
        return list(self._used_at)

    def add(self, node: int, link: Link) -> None:
        """Adds a link to that node."""
        self._links.setdefault(node, []).append(link)
        self._used_at[link] = time.monotonic()
        link.on_close(lambda: self._remove(node, link))

    def answered_since(self, node: int, since: float) -> bool:
        """Returns True if that node has answered since then over a link that is still open."""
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
        """Returns an unresponsive link to that node as soon as it answers. Raises Unreachable when none does. Where
        many packets get lost an open link is slow, but a new one takes longer still."""
        for link in self._links.get(node, ()):
            if not link.closed:
                await link.call(HELLO, Empty(), timeout_s)
                return link
        raise Unreachable("no open link")

    def is_unresponsive(self, link: Link) -> bool:
        """Returns True if the link failed to answer, and has not answered since."""
        since = self._unresponsive.get(link)
        if since is not None and link.last_response_at > since:
            del self._unresponsive[link]
            return False
        return since is not None

    def mark_unresponsive(self, link: Link, since: float = -inf) -> None:
        """Marks a link that failed to answer: it gets no new calls until it answers. Other links to the same node that
        have not answered after `since` are marked too, because the same path has probably failed."""
        if link not in self._used_at:
            return
        now = time.monotonic()
        self._unresponsive[link] = now
        for links in self._links.values():
            if link in links:
                self._unresponsive |= {other: now for other in links if other.last_response_at < since}

    async def call(
        self, link: Link, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Calls a method over a link, and marks the link unresponsive when nothing comes back."""
        started_at, unanswered = time.monotonic(), False
        is_pending = timeout_s <= QUICK_CALL_S and link in self._used_at
        if is_pending:
            self._pending.setdefault(link, []).append(started_at)
        try:
            return await link.call(method, request, timeout_s)
        except Unreachable:
            unanswered = link.last_response_at < started_at
            if unanswered and link in self._used_at:
                self._unresponsive[link] = time.monotonic()
            raise
        finally:
            if is_pending:
                self._pending[link].remove(started_at)
                if not self._pending[link]:
                    del self._pending[link]
            if link in self._used_at:
                self._used_at[link] = time.monotonic()
                if unanswered and not link.in_use and time.monotonic() - started_at >= UNRESPONSIVE_CLOSE_S:
                    link.abort()

    def waiting_s(self, node: int, now: float) -> float | None:
        """Returns for how many seconds that node has owed an answer; None when no quick call is waiting."""
        since = [
            max(self._pending[link][0], link.last_response_at)
            for link in self._links.get(node, ())
            if self._pending.get(link)
        ]
        return now - min(since) if since else None

    def idle_links(self, now: float) -> list[tuple[int, Link]]:
        """Returns links without use for IDLE_CLOSE_S, and unresponsive links without a running call."""
        return [
            (node, link)
            for node, links in self._links.items()
            for link in links
            if not link.in_use
            and now - max(self._used_at[link], link.last_response_at)
            > (UNRESPONSIVE_CLOSE_S if self.is_unresponsive(link) else IDLE_CLOSE_S)
        ]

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
