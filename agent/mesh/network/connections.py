"""SSH links of one node to the members of its mesh: sentinels, push/pull, and calls to any member.

The node that needs a link first opens it, and both ends use it. Sentinel links stay open, so that the death of a
process is noticed when its connections close. Links to a gateway and to public hosts stay open too, so that other nodes
can reach this node where nobody can dial it. Other links are closed after IDLE_CLOSE_S without use.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Protocol

from agent.core.api.gossip import GOSSIP, PUSH_PULL, GossipMessage, NoteName, PushPullRequest
from agent.mesh.network.happy_eyeballs import AllFailed, dial_any, first_success, is_refusal, shared_task
from agent.mesh.network.open_links import IDLE_CLOSE_S, OpenLinks
from agent.process.system.addresses import is_loopback
from agent.process.tasks import PEER_ERRORS, Tasks
from discovery.backoff import Backoff
from discovery.error_log import log_gathered_errors
from discovery.errors import QuarterdeckError, Refused
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity
from discovery.links import Handler, Link
from discovery.member import Addr, Member
from discovery.rpc import Method, Request, Response
from discovery.swim import SendOverLink
from discovery.topic import Topic

logger = logging.getLogger(__name__)

DIAL_TIMEOUT_S = 3.0
PUSH_PULL_TIMEOUT_S = 10.0
SENTINEL_JITTER_S = 0.5
RETRY_BACKOFF_S = Backoff(1.0, 30.0)
QUEUED_DIALS_MAX = 2
"""Links that are opened at the same time when no caller waits for them. Without this limit, many nodes that start
together on one host slow each other down until every login times out and is tried again, for ever."""
LEAVE_TIMEOUT_S = 0.25
GOSSIP_HEAD_START_S = 1.0
"""Time for an open link to answer before a new link is tried too. A healthy node answers gossip within this."""
GOSSIP_TIMEOUT_S = 5.0
"""Time for an open link to answer before it counts as unresponsive. It is long because an answer is slow where many
packets get lost."""

__all__ = ["DIAL_TIMEOUT_S", "IDLE_CLOSE_S", "ConnectionPool"]


class SyncNotes(Protocol):
    """State that members compare at every push/pull. Each member sends a note that says what it has."""

    def note(self) -> object: ...
    def heard(self, node: int, note: object, *, act: bool = False) -> None: ...


def usable_addrs(pool: GossipPool, member: Member) -> list[Addr]:
    """Returns the addresses at which this node may dial a member: first the one that answered last, loopback only on its
    own host, and none outside the interface or network of `bind`."""
    same_host = member.record.host == pool.swim.local.record.host
    addrs = [member.addr] if member.addr else []
    addrs += [(host, port) for host, port in member.record.addrs]
    return [a for a in dict.fromkeys(addrs) if (same_host or not is_loopback(a)) and pool.port.may_reach(a)]


class ConnectionPool:
    """Links by node id. `usable_addrs(member)` lists the addresses at which this node may dial a member, best first."""

    def __init__(
        self,
        pool: GossipPool,
        identity: Identity,
        usable_addrs: Callable[[Member], list[Addr]],
        *,
        username: str = "member",
    ) -> None:
        self._pool = pool
        pool.link_messages.subscribe(self._send_over_link)
        self._identity = identity
        self.methods: Mapping[str, Handler] = {}
        """Methods that members may call over these links."""
        self.usable_addrs = usable_addrs
        self._username = username
        self.notes: Mapping[NoteName, SyncNotes] = {}
        """State that is compared beside membership, by the name under which its note travels."""
        self.push_pull_done: Topic[[]] = Topic()
        """Each push/pull that this node started, after its end."""
        self.seen_at: Topic[[int, str]] = Topic()
        """A member that this node has dialled, and the address from which it got that connection."""
        self.links = OpenLinks()
        self._dialling: dict[int, asyncio.Task[Link]] = {}
        self._queued: dict[int, asyncio.Task[Link]] = {}
        self._dial_slots = asyncio.Semaphore(QUEUED_DIALS_MAX)
        self._sentinels: tuple[int, ...] = ()
        self._outside: tuple[int, ...] = ()
        self._kept: dict[int, asyncio.Task[None]] = {}
        """The task that keeps a link open, for each of those members."""
        self._gateways: tuple[int, ...] = ()
        self._gateways_changed = asyncio.Event()
        self.gateway: int | None = None
        """The gateway to which a link is kept, so that other nodes can reach this node."""
        self._gateway_task: asyncio.Task[None] | None = None
        self._tasks = Tasks("links", PEER_ERRORS)
        self._closing = False

    def serve(self, methods: Mapping[str, Handler], notes: Mapping[NoteName, SyncNotes]) -> None:
        """Serves these methods on each link opened from now on, and compares these notes at every push/pull."""
        self.methods = methods
        self.notes = notes

    def for_pool(self, pool: GossipPool, username: str) -> ConnectionPool:
        """Returns another ConnectionPool of this node, for the members of another gossip pool. `username` is its login
        there."""
        connections = ConnectionPool(pool, self._identity, self.usable_addrs, username=username)
        connections.serve(self.methods, {})
        return connections

    def stretched(self, seconds: float) -> float:
        """Returns a timeout, or a head start before another attempt, stretched while all members answer slowly. An
        overloaded host that gives up early only does the same work again, and so stays overloaded."""
        return seconds * self._pool.swim.slowness

    def add_link(self, link: Link) -> None:
        """Adds a link whose other end is a member. The link proves that the member is alive, and carries calls to
        it."""
        node = link.login.node
        if node is None:
            return
        self.links.add(node, link)
        link.on_close(lambda: self._on_link_closed(node, link))
        self.mark_alive(node)

    def open_link(self, node: int) -> Link | None:
        """Returns an open and responsive link to that member, whichever end dialled it, or None."""
        return self.links.usable_link(node)

    def waiting_ms(self, node: int) -> int | None:
        """Returns for how many milliseconds that member has owed an answer; None when no call is waiting."""
        waiting_s = self.links.waiting_s(node, time.monotonic())
        return None if waiting_s is None else round(waiting_s * 1000)

    async def link_to(self, member: Member) -> Link:
        """Returns an open link to a member, or dials a new one. Unreachable says which addresses were tried."""
        return self.open_link(member.id) or await self._dial_once(member)

    async def _dial_once(self, member: Member) -> Link:
        task = self._dialling.get(member.id)
        if task is None:
            task = shared_task(self._dialling, member.id, self._dial(member))
        return await asyncio.shield(task)

    async def _queued_link(self, member: Member) -> Link:
        """Returns a link that no caller waits for. At most QUEUED_DIALS_MAX such links are dialled at a time."""

        async def dial_in_turn() -> Link:
            async with self._dial_slots:
                return await self.link_to(member)

        if (link := self.open_link(member.id)) is not None:
            return link
        task = self._queued.get(member.id) or shared_task(self._queued, member.id, dial_in_turn())
        return await asyncio.shield(task)

    async def call(
        self, member: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Calls a method of a member. Any answer, a refusal too, proves that the member is alive."""
        return await self.call_over(member.id, await self.link_to(member), method, request, timeout_s)

    async def call_queued(
        self, member: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Calls a member when no user waits for the answer, see `_queued_link`. `timeout_s` starts when the link is
        open, and is `stretched`: after a timeout the next call would need a new login."""
        link = await self._queued_link(member)
        return await self.call_over(member.id, link, method, request, self.stretched(timeout_s))

    async def call_over(
        self,
        node: int,
        link: Link,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
    ) -> Response:
        """Calls a member over a given link. A link that does not answer gets no new calls; calls that already run on it
        go on."""
        try:
            response = await self.links.call(link, method, request, timeout_s)
        except Refused:
            self.mark_alive(node)
            raise
        self.mark_alive(node)
        return response

    def mark_alive(self, node: int) -> None:
        """Tells SWIM that this member has just answered over a link that proved its key."""
        self._pool.swim.link_responded(node, time.monotonic())
        self._pool.flush()

    def keep_sentinels(self, nodes: tuple[int, ...]) -> None:
        """Sets the members to which sentinel links are kept. Missing links are opened after a random delay; links to
        other members may then close as idle."""
        self._sentinels = nodes
        self._update_kept()

    def sentinel_links(self) -> dict[int, Link] | None:
        """Returns a link to each sentinel; None if one has none."""
        found = {node: link for node in self._sentinels if (link := self.open_link(node)) is not None}
        return found if len(found) == len(self._sentinels) else None

    def keep_outside_links(self, nodes: tuple[int, ...]) -> None:
        """Sets the public hosts to which links are kept, as to sentinels."""
        self._outside = nodes
        self._update_kept()

    def _update_kept(self) -> None:
        nodes = dict.fromkeys((*self._sentinels, *self._outside))
        for node in self._kept.keys() - nodes.keys():
            self._kept.pop(node).cancel()
        for node in nodes:
            if node not in self._kept and not self._closing:
                self._kept[node] = self._tasks.keep_running(partial(self._keep_link, node))

    def keep_gateway_link(self, nodes: tuple[int, ...]) -> None:
        """Keeps a link open to one of these gateways: the first that can be dialled, and the next one when that link
        closes. With an empty tuple no link is kept. Call this with the present gateways whenever they change."""
        if nodes == self._gateways or self._closing:
            return
        self._gateways = nodes
        self._gateways_changed.set()
        if self._gateway_task is None:
            self._gateway_task = self._tasks.keep_running(self._run_gateway_link)

    def push_pull(self, node: int) -> None:
        """Starts a push/pull with one member, in the background."""
        member = self._pool.swim.members.get(node)
        if member is not None and not self._closing:
            self._tasks.spawn(self._push_pull(member))

    def _send_over_link(self, effect: SendOverLink) -> None:
        """Sends gossip to a member that datagrams don't reach, or a probe to a member that owes an answer."""
        member = self._pool.swim.members.get(effect.node)
        if member is not None and not self._closing and (effect.dial or self.open_link(member.id)):
            self._tasks.spawn(self._send_gossip(member, {"body": effect.body}, dial=effect.dial))

    async def _send_gossip(self, member: Member, request: GossipMessage, *, dial: bool) -> None:
        """Sends gossip over an open link. If no answer comes soon, a new link is tried as well: the path of the old
        link may be dead, or may lose many packets."""

        async def over_new_link() -> None:
            link = await self._dial_once(member)
            await self.call_over(member.id, link, GOSSIP, request, self.stretched(DIAL_TIMEOUT_S))

        attempts: list[Callable[[], Coroutine[Any, Any, object]]] = [over_new_link] if dial else []
        link = self.open_link(member.id)
        sent_at = time.monotonic()
        if link is not None:
            attempts.insert(
                0, lambda: self.call_over(member.id, link, GOSSIP, request, self.stretched(GOSSIP_TIMEOUT_S))
            )
        with contextlib.suppress(QuarterdeckError, AllFailed):
            await first_success(
                attempts,
                head_start_s=self.stretched(GOSSIP_HEAD_START_S),
                dispose=lambda none: None,
                final=is_refusal,
            )
        if link is not None and link.last_response_at < sent_at:
            self.links.mark_unresponsive(link, sent_at)

    async def send_leave(self, body: bytes) -> None:
        """Sends the goodbye over every open link, and waits at most 250 ms for the answers."""
        calls = [
            asyncio.create_task(link.call(GOSSIP, GossipMessage(body=body), LEAVE_TIMEOUT_S))
            for link in self.links.all
            if not link.closed
        ]
        if calls:
            await asyncio.wait(calls, timeout=LEAVE_TIMEOUT_S)
            for call in calls:
                call.cancel()
            results = await asyncio.gather(*calls, return_exceptions=True)
            log_gathered_errors(logger, "sending a leave message", results)

    def close_idle(self) -> None:
        """Closes links without use for IDLE_CLOSE_S that this node dialled and need not keep. Unresponsive links are
        closed at either end, once no call runs on them."""
        for node, link in self.links.idle_links(time.monotonic()):
            is_kept = node in self._kept or node == self.gateway
            if self.links.is_unresponsive(link) or (link.dialled and not is_kept):
                self._tasks.spawn(link.close())

    async def close(self) -> None:
        """Closes every link and ends every task."""
        self._closing = True
        for dialling in (*self._queued.values(), *self._dialling.values()):
            dialling.cancel()
        await self._tasks.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                results = await asyncio.gather(
                    *(link.close() for link in self.links.all), return_exceptions=True
                )
                log_gathered_errors(logger, "closing a connection", results)

    async def _dial(self, member: Member) -> Link:
        try:
            link, addr = await dial_any(
                self.usable_addrs(member),
                who=member.record.name,
                identity=self._identity,
                username=self._username,
                expect_pub=member.record.pub,
                methods=self.methods,
                timeout_s=self.stretched(DIAL_TIMEOUT_S),
            )
        except Refused as error:
            if error.code == "login":
                # that member does not know this node yet: send it this node's record first
                self._pool.swim.send_hello(member.id, time.monotonic())
                self._pool.flush()
            raise
        self._pool.swim.link_opened(member.id, addr, time.monotonic())
        self.add_link(link)
        return link

    async def _keep_link(self, node: int) -> None:
        await asyncio.sleep(random.uniform(0, SENTINEL_JITTER_S))
        retry_s = RETRY_BACKOFF_S.initial
        while True:
            member = self._pool.swim.members.get(node)
            if member is None:
                return
            try:
                link = await self._queued_link(member)
            except QuarterdeckError:
                await asyncio.sleep(retry_s * random.uniform(0.75, 1.25))
                retry_s = RETRY_BACKOFF_S.next_delay(retry_s)
                continue
            retry_s = RETRY_BACKOFF_S.initial
            await link.wait_closed()
            await asyncio.sleep(random.uniform(0.2, 1.0))

    async def _run_gateway_link(self) -> None:
        """Keeps one gateway link at a time. The new link is open before the old one may close as idle."""
        retry_s = RETRY_BACKOFF_S.initial
        while True:
            await asyncio.sleep(random.uniform(0, SENTINEL_JITTER_S))
            self._gateways_changed.clear()
            link = await self._dial_gateway()
            if link is None:
                self.gateway = None
                wait_s = retry_s * random.uniform(0.75, 1.25) if self._gateways else None
                retry_s = RETRY_BACKOFF_S.next_delay(retry_s)
            else:
                retry_s, wait_s = RETRY_BACKOFF_S.initial, None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._wait_gateway_change(link)

    async def _dial_gateway(self) -> Link | None:
        for node in self._gateways:
            member = self._pool.swim.members.get(node)
            if member is None or not member.present:
                continue
            try:
                link = await self.link_to(member)
            except QuarterdeckError:
                continue
            self.gateway = node
            return link
        return None

    async def _wait_gateway_change(self, link: Link | None) -> None:
        """Returns when the gateways have changed, or when this link has closed."""
        closed = asyncio.Event()
        if link is not None:
            link.on_close(closed.set)
        waiters = [asyncio.create_task(event.wait()) for event in (closed, self._gateways_changed)]
        try:
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiter in waiters:
                waiter.cancel()

    async def _push_pull(self, member: Member) -> None:
        swim = self._pool.swim
        try:
            request = PushPullRequest(body=swim.push_pull_request(time.monotonic()))
            for name, notes in self.notes.items():
                request[name] = notes.note()
            link = await self._queued_link(member)
            response = await self.call_over(
                member.id, link, PUSH_PULL, request, self.stretched(PUSH_PULL_TIMEOUT_S)
            )
            swim.push_pull_merge(response["body"], member.id, time.monotonic())
            self.push_pull_done.publish()
            if link.dialled and isinstance(host := response.get("seen_at"), str):
                self.seen_at.publish(member.id, host)
            for name, notes in self.notes.items():
                notes.heard(member.id, response.get(name), act=True)
        except (QuarterdeckError, KeyError, TypeError):
            self._pool.counters["push_pull_failed"] += 1
        self._pool.flush()

    def _on_link_closed(self, node: int, link: Link) -> None:
        """Reports a broken link to SWIM as a sign of death. A link that was closed in order is none: idle links close
        all the time."""
        if link.broken and not self.links.has_link(node) and not self._closing:
            self._pool.swim.link_closed(node, time.monotonic())
            self._pool.flush()
