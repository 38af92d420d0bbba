"""Manages this node's SSH links to the members of its mesh, and runs push/pull and other calls over them.

Either end can open a link, and both ends use it. Links to a few neighbours, called sentinels, stay open, so that a
crash is detected as soon as the connection closes. Links to a gateway and to public hosts stay open too, so that this
node is reachable even if it can't be dialled. Other links are closed after IDLE_CLOSE_S without use.
"""

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from agent.mesh.network.happy_eyeballs import AllFailed, dial_any, first_success, is_refusal, shared_task
from agent.mesh.network.open_links import OpenLinks
from agent.protocol.api.gossip import GOSSIP, PUSH_PULL, GossipMessage, NoteName, PushPullRequest
from agent.system.network.addresses import is_loopback
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery.backoff import Backoff
from discovery.error_log import log_and_ignore, log_gathered_errors
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity
from discovery.links import Handler, Link
from discovery.member import Addr, Member, addr_text
from discovery.rpc import Method
from discovery.swim import SendOverLink
from discovery.topic import Topic

logger = logging.getLogger(__name__)

DIAL_TIMEOUT_S = 3.0
PUSH_PULL_TIMEOUT_S = 10.0
SENTINEL_JITTER_S = 0.5
RETRY_BACKOFF_S = Backoff(1.0, 30.0)
QUEUED_DIALS_MAX = 2
"""Maximum number of concurrent dials for background work.

Without this limit, many nodes that start together on one host slow each other down until every login times out and is
retried, indefinitely.
"""
LEAVE_TIMEOUT_S = 0.25
GOSSIP_HEAD_START_S = 1.0
"""Time to wait for a gossip response on an open link before also dialling a new link. A healthy node is faster."""
GOSSIP_TIMEOUT_S = 5.0
"""Time without a gossip response after which a link counts as unresponsive. It is long, to allow for packet loss."""


class SyncNotes(Protocol):
    """The interface of a component whose state is compared between members.

    Pairs of members periodically exchange their member lists (a push/pull). Each such component attaches a small value
    to that exchange, called a note: for example, a checksum of its data.
    """

    def sync_note(self) -> object:
        """Returns a small value, such as a checksum, that another member compares with its own state."""

    def handle_sync_note(self, node: int, note: object, *, act: bool = False) -> None:
        """Handles the value that `sync_note` returned on the member `node`.

        Both sides of an exchange receive a value. `act` is True only on the side that started it, which repairs
        differences.
        """


def usable_addrs(pool: GossipPool, member: Member) -> list[Addr]:
    """Returns the addresses at which this node may dial a member, starting with the last one that worked.

    Loopback addresses are included only for a member on the same host. Addresses outside the `bind` scope are excluded.
    """
    same_host = member.record.host == pool.swim.local.record.host
    addrs = [member.addr] if member.addr else []
    addrs += [(host, port) for host, port in member.record.addrs]
    return [
        addr
        for addr in dict.fromkeys(addrs)
        if (same_host or not is_loopback(addr)) and pool.port.may_reach(addr)
    ]


class ConnectionPool:
    """Opens, reuses and closes the SSH connections (links) to the members of one gossip pool.

    `usable_addrs(member)` returns the addresses at which this node may dial a member, best first. `mesh_keys()` returns
    the shared keys, one of which both ends must prove that they have.
    """

    def __init__(
        self,
        pool: GossipPool,
        identity: Identity,
        usable_addrs: Callable[[Member], list[Addr]],
        mesh_keys: Callable[[], Sequence[bytes]],
        username: str = "member",
    ) -> None:
        self._pool = pool
        pool.link_messages.subscribe(self._send_over_link)
        self._identity = identity
        self.methods: Mapping[str, Handler] = {}
        """Methods that members may call over these links."""
        self.usable_addrs = usable_addrs
        self.mesh_keys = mesh_keys
        self._username = username
        self.notes: Mapping[NoteName, SyncNotes] = {}
        """The components whose state is compared in each push/pull, by their key in the message."""
        self.push_pull_done: Topic[[]] = Topic()
        """Published after each successful push/pull that this node started."""
        self.seen_at: Topic[[int, str]] = Topic()
        """Published with (member id, IP address) when a member reports the source address of this node's connection."""
        self.links = OpenLinks()
        self._dialling: dict[int, asyncio.Task[Link]] = {}
        self._queued: dict[int, asyncio.Task[Link]] = {}
        self._dial_slots = asyncio.Semaphore(QUEUED_DIALS_MAX)
        self._sentinels: tuple[int, ...] = ()
        self._public_hosts: tuple[int, ...] = ()
        self._persistent_links: dict[int, asyncio.Task[None]] = {}
        """The tasks that keep the persistent links open, by member id."""
        self._gateways: tuple[int, ...] = ()
        self._gateways_changed = asyncio.Event()
        self.gateway: int | None = None
        """The gateway to which a link is kept, so that other nodes can reach this node."""
        self._gateway_task: asyncio.Task[None] | None = None
        self._tasks = Tasks("links", PEER_ERRORS)
        self._closing = False

    def serve(self, methods: Mapping[str, Handler], notes: Mapping[NoteName, SyncNotes]) -> None:
        """Sets the RPC methods that members may call over connections opened from now on.

        `notes` has the components that attach a value, such as a checksum, to each periodic state exchange with a
        member.
        """
        self.methods = methods
        self.notes = notes

    def for_pool(self, pool: GossipPool, username: str) -> ConnectionPool:
        """Returns a ConnectionPool for another gossip group, such as the one between meshes. It logs in as `username`."""
        connections = ConnectionPool(pool, self._identity, self.usable_addrs, lambda: (), username)
        connections.serve(self.methods, {})
        return connections

    def refuse_late_link(self, link: Link) -> None:
        """Closes a new connection and raises Unreachable, if the peer was removed from the mesh in the meantime."""
        if link.login.node is None or not self._pool.swim.admits(link.login.node):
            link.abort()
            raise Unreachable(f"{addr_text(link.addr)}: no longer a member")

    def scale_timeout(self, seconds: float) -> float:
        """Lengthens a timeout or delay while the members in general respond slowly.

        An overloaded host that timed out early would only repeat the same work, and so stay overloaded.
        """
        return seconds * self._pool.swim.slowness

    def add_link(self, link: Link) -> None:
        """Registers an authenticated link to a member for reuse, and marks that member as alive."""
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
        """Returns how long this node has been waiting for a response from a member, or None if no call is pending."""
        waiting_s = self.links.waiting_s(node, time.monotonic())
        return None if waiting_s is None else round(waiting_s * 1000)

    async def link_to(self, member: Member) -> Link:
        """Returns an open link to a member, and dials one if needed. Raises Unreachable or Refused if that fails."""
        return self.open_link(member.id) or await self._dial_once(member)

    async def _dial_once(self, member: Member) -> Link:
        """Dials a member, or joins the attempt that is already in progress."""
        task = self._dialling.get(member.id) or shared_task(self._dialling, member.id, self._dial(member))
        return await asyncio.shield(task)

    async def _queued_link(self, member: Member) -> Link:
        """Returns a link for background work. At most QUEUED_DIALS_MAX such links are dialled at a time."""

        async def dial_in_turn() -> Link:
            async with self._dial_slots:
                return await self.link_to(member)

        link = self.open_link(member.id)
        if link is not None:
            return link
        task = self._queued.get(member.id) or shared_task(self._queued, member.id, dial_in_turn())
        return await asyncio.shield(task)

    async def call[Request, Response](
        self, member: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Calls a method on a member. Any response, including a refusal, marks the member as alive."""
        return await self.call_over(member.id, await self.link_to(member), method, request, timeout_s)

    async def call_queued[Request, Response](
        self, member: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Calls a method on a member for background work, which may have to queue for a dial.

        The timeout starts once the link is open. It is scaled up under load, because a timeout would force a new login.
        """
        link = await self._queued_link(member)
        return await self.call_over(member.id, link, method, request, self.scale_timeout(timeout_s))

    async def call_over[Request, Response](
        self, node: int, link: Link, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Calls a member over a specific link.

        After a timeout the link gets no new calls, but its running calls continue.
        """
        try:
            response = await self.links.call(link, method, request, timeout_s)
        except Refused:
            self.mark_alive(node)
            raise
        self.mark_alive(node)
        return response

    def mark_alive(self, node: int) -> None:
        """Tells the failure detector that a member has just responded over an authenticated connection."""
        self._pool.swim.link_responded(node, time.monotonic())
        self._pool.flush()

    def keep_sentinels(self, nodes: tuple[int, ...]) -> None:
        """Sets the members to which this node stays connected, so that it notices at once when they crash.

        Missing connections are opened after a random delay. Those to previously chosen members may close once idle.
        """
        self._sentinels = nodes
        self._update_persistent_links()

    def sentinel_links(self) -> dict[int, Link] | None:
        """Returns the connections that stay open to a few members to detect their crashes, by member id.

        Returns None unless all of these connections are open and responsive.
        """
        links = {}
        for node in self._sentinels:
            link = self.open_link(node)
            if link is not None:
                links[node] = link
        return links if len(links) == len(self._sentinels) else None

    def keep_outside_links(self, nodes: tuple[int, ...]) -> None:
        """Sets the public hosts to which this node keeps links open, so that it is reachable behind NAT."""
        self._public_hosts = nodes
        self._update_persistent_links()

    def _update_persistent_links(self) -> None:
        nodes = dict.fromkeys((*self._sentinels, *self._public_hosts))
        for node in self._persistent_links.keys() - nodes.keys():
            self._persistent_links.pop(node).cancel()
        for node in nodes:
            if node not in self._persistent_links and not self._closing:
                self._persistent_links[node] = self._tasks.keep_running(partial(self._keep_link, node))

    def keep_gateway_link(self, nodes: tuple[int, ...]) -> None:
        """Keeps a link open to the first reachable gateway in `nodes`, and fails over when that link closes.

        Call this whenever the running gateways change. An empty tuple keeps no link.
        """
        if nodes == self._gateways or self._closing:
            return
        self._gateways = nodes
        self._gateways_changed.set()
        if self._gateway_task is None:
            self._gateway_task = self._tasks.keep_running(self._run_gateway_link)

    def push_pull(self, node: int) -> None:
        """Starts a two-way exchange of member lists (a push/pull) with `node`, in the background."""
        member = self._pool.swim.members.get(node)
        if member is not None and not self._closing:
            self._tasks.spawn(self._push_pull(member))

    def _send_over_link(self, effect: SendOverLink) -> None:
        """Sends gossip over SSH, for a member that UDP doesn't reach or whose response is overdue."""
        member = self._pool.swim.members.get(effect.node)
        if member is not None and not self._closing and (effect.dial or self.open_link(member.id)):
            self._tasks.spawn(self._send_gossip(member, {"body": effect.body}, dial=effect.dial))

    async def _send_gossip(self, member: Member, request: GossipMessage, *, dial: bool) -> None:
        """Sends a gossip message to a member over an open SSH connection.

        With `dial`, also tries a new connection if there is none or the response is slow, because the existing
        connection's network path may be dead or lossy.
        """

        async def over_open_link(link: Link) -> None:
            await self.call_over(member.id, link, GOSSIP, request, self.scale_timeout(GOSSIP_TIMEOUT_S))

        async def over_new_link() -> None:
            link = await self._dial_once(member)
            await self.call_over(member.id, link, GOSSIP, request, self.scale_timeout(DIAL_TIMEOUT_S))

        attempts: list[Callable[[], Coroutine[Any, Any, object]]] = [over_new_link] if dial else []
        link = self.open_link(member.id)
        sent_at = time.monotonic()
        if link is not None:
            attempts.insert(0, partial(over_open_link, link))
        with log_and_ignore(logger, "sending gossip over a link", QuarterdeckError, AllFailed):
            await first_success(
                attempts,
                head_start_s=self.scale_timeout(GOSSIP_HEAD_START_S),
                dispose=lambda _: None,
                is_fatal=is_refusal,
            )
        if link is not None and link.last_response_at < sent_at:
            self.links.mark_unresponsive(link, sent_at)

    async def send_leave(self, body: bytes) -> None:
        """Sends the leave message over every open link, and waits up to LEAVE_TIMEOUT_S for the responses."""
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
        """Closes the idle links that this node dialled, except persistent ones, and all idle unresponsive links."""
        for node, link in self.links.idle_links(time.monotonic()):
            is_persistent = node in self._persistent_links or node == self.gateway
            if self.links.is_unresponsive(link) or (link.dialled and not is_persistent):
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
                node_name=member.record.name,
                identity=self._identity,
                username=self._username,
                mesh_keys=self.mesh_keys(),
                expect_pub=member.record.pub,
                methods=self.methods,
                timeout_s=self.scale_timeout(DIAL_TIMEOUT_S),
            )
        except Refused as error:
            if error.code == "login":
                logger.debug("%s: login refused, so this node's record is sent first", member.record.name)
                self._pool.swim.send_hello(member.id, time.monotonic())
                self._pool.flush()
            raise
        self.refuse_late_link(link)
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
                logger.debug(
                    "%s: persistent link failed; retrying in about %s s", member.record.name, retry_s
                )
                await asyncio.sleep(retry_s * random.uniform(0.75, 1.25))
                retry_s = RETRY_BACKOFF_S.next_delay(retry_s)
                continue
            retry_s = RETRY_BACKOFF_S.initial
            await link.wait_closed()
            await asyncio.sleep(random.uniform(0.2, 1.0))

    async def _run_gateway_link(self) -> None:
        """Keeps a connection open to one gateway, and reconnects when it closes or the gateways change.

        When switching gateways, the old connection is kept until the new one is open.
        """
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
                retry_s = RETRY_BACKOFF_S.initial
                wait_s = None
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
            except QuarterdeckError as error:
                logger.debug("gateway %s: no link: %s", member.record.name, type(error).__name__)
                continue
            self.gateway = node
            return link
        return None

    async def _wait_gateway_change(self, link: Link | None) -> None:
        """Waits until the list of running gateways changes, or the connection `link` closes."""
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
                request[name] = notes.sync_note()
            link = await self._queued_link(member)
            response = await self.call_over(
                member.id, link, PUSH_PULL, request, self.scale_timeout(PUSH_PULL_TIMEOUT_S)
            )
            swim.push_pull_merge(response["body"], member.id, time.monotonic())
            self.push_pull_done.publish()
            host = response.get("seen_at")
            if link.dialled and isinstance(host, str):
                self.seen_at.publish(member.id, host)
            for name, notes in self.notes.items():
                notes.handle_sync_note(member.id, response.get(name), act=True)
        except (QuarterdeckError, KeyError, TypeError) as error:
            logger.debug("push/pull with %s failed: %s", member.record.name, type(error).__name__)
            self._pool.counters["push_pull_failed"] += 1
        self._pool.flush()

    def _on_link_closed(self, node: int, link: Link) -> None:
        """Reports a possible crash to the failure detector (SWIM) if the last connection to a member broke.

        An orderly close isn't reported, because idle connections are closed routinely.
        """
        if link.broken and not self.links.has_link(node) and not self._closing:
            self._pool.swim.link_closed(node, time.monotonic())
            self._pool.flush()
