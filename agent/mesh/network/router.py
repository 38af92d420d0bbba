"""Routes calls to any visible node of any mesh: directly if possible, and otherwise through a relay.

The target's host key is verified on every route, so a relay can neither read the traffic nor substitute another node.
`direct_dialer` and `relay_dialer` open the links, and this module chooses between them.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Any, Literal, NamedTuple

from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.direct_dialer import LATE_RESPONSE_S, DirectDialer
from agent.mesh.network.happy_eyeballs import (
    AllFailed,
    first_success,
    is_refusal,
    most_useful_error,
    shared_task,
)
from agent.mesh.network.link_silence import is_silent
from agent.mesh.network.open_links import OpenLinks
from agent.mesh.network.relay_choice import further_relays
from agent.mesh.network.relay_dialer import RelayDialer, TargetRefused, attempt_text
from agent.protocol.api.nodes import HELLO
from agent.protocol.tickets import with_ticket
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery.backoff import Backoff
from discovery.error_log import log_and_ignore, log_gathered_errors
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity
from discovery.links import Link
from discovery.member import Member
from discovery.nat import is_behind_nat
from discovery.rpc import Declaration, Empty, Method

logger = logging.getLogger(__name__)

type Via = Literal["direct", "relay"]

RELAYS_RETRY_S = 30.0
"""Time for which ordinary hosts aren't used as relays to a node that responds over UDP, but timed out on every route.

Such a node is overloaded or frozen, and each relay would add another connection to it.
"""
ROUTE_HEAD_START_S = 0.7
"""Time for which the preferred route is tried alone."""
NAT_HEAD_START_S = 0.1
"""Head start of a direct dial to a node behind NAT. It suffices within a LAN, and list queries wait only 1 s per node."""
PROBE_AFTER_S = 0.5
"""Time without a response to a call after which its link is probed."""
PROBE_TIMEOUT_S = 0.8
"""Time that a link gets to respond to a liveness probe."""
CONNECT_TIMEOUT_S = 12.0
LOGIN_RETRY_S = (0.3, 0.7, 1.5)
MAX_RELAYS = 4
"""Maximum number of gateways and consoles that are tried as relays, per mesh."""


class Router:
    """Provides links and RPC calls to the nodes of any mesh, and reports whether each route is direct or relayed.

    `relays(mesh)` returns a mesh's gateways and consoles, best first, and `members(mesh)` all its nodes; both exclude
    this node. `mesh_identity` is the key of this node's mesh. If it is None, this node can't log in to other meshes.
    """

    def __init__(
        self,
        mesh: str,
        identity: Identity,
        connections: ConnectionPool,
        *,
        mesh_identity: Identity | None,
        relays: Callable[[str], Sequence[Member]],
        members: Callable[[str], Iterable[Member]],
    ) -> None:
        self._mesh = mesh
        self._identity = identity
        self._connections = connections
        self.scale_timeout = connections.scale_timeout
        self._relays = relays
        self._members = members
        self._tasks = Tasks("links", PEER_ERRORS)
        self._direct = DirectDialer(mesh, identity, connections, mesh_identity)
        self._relayed = RelayDialer(mesh, connections, self._direct, self._tasks)
        self.direct_links = self._direct.links
        """Direct links to nodes of other meshes. Links within this mesh are in the ConnectionPool."""
        self.relayed_links = self._relayed.links
        self._incoming_relayed: set[Link] = set()
        """Links that members opened to this node through a relay."""
        self._relays_retry_at: dict[tuple[int, int], float] = {}
        """Time until which ordinary hosts aren't used as relays, by the target's (id, incarnation)."""
        self._connecting: dict[int, asyncio.Task[tuple[Link, Via]]] = {}

    def mark_relayed(self, link: Link) -> None:
        """Marks an incoming link as relayed, so that calls over it report the route `relay`.

        The peer has to announce this, because a relayed link looks like any other connection from the relay's host.
        """
        if not link.dialled and link not in self._incoming_relayed:
            self._incoming_relayed.add(link)
            link.on_close(lambda: self._incoming_relayed.discard(link))

    async def link_to(self, target: Member) -> tuple[Link, Via]:
        """Returns (link, route) for a node, and dials a new link if none is open.

        Raises Unreachable with the attempted routes, or Refused if the target refuses the login. Refused `host_key`
        means that a different node responded.
        """
        link = self._direct.open_link(target)
        if link is not None:
            return link, "relay" if link in self._incoming_relayed else "direct"

        link = self.relayed_links.usable_link(target.id)
        if link is not None:
            if self._direct.is_preferred(target):
                self._direct.postpone(target)
                self._tasks.spawn(self._upgrade_to_direct(target))
            return link, "relay"

        task = self._connecting.get(target.id)
        if task is None:
            task = shared_task(self._connecting, target.id, self._connect(target))
        return await asyncio.shield(task)

    def with_ticket[Request, Response](
        self, target: Member, method: Declaration[Request, Response], request: Request
    ) -> Request:
        """Adds the operator's signed proof (ticket) to an outgoing request, if its method needs one.

        The proof is taken from the incoming request that this node is currently serving.
        """
        return with_ticket(self._identity, target, method, request)

    async def call[Request, Response](
        self, target: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> tuple[Response, Via]:
        """Calls a method on a node, and returns (response, route). Raises the errors of `link_to` and `Link.call`.

        A link's network path can fail silently. If the link stops responding, the request is repeated on another route,
        and the first response wins. The method must therefore be idempotent, as ops are through their id.
        """
        request = self.with_ticket(target, method, request)
        link, via = await self.link_to(target)
        first = asyncio.create_task(self._call_over(target, link, via, method, request, timeout_s))
        retry: asyncio.Task[tuple[Response, Via]] | None = None
        sent_at = time.monotonic()
        try:
            silent_since = await _silent_since(link, first, self.scale_timeout)
            if silent_since is None:
                return await first
            logger.debug("%s: repeating %s on another route", target.record.name, method.name)
            self.mark_unresponsive(link, silent_since)
            retry = asyncio.create_task(self._call_on_other_route(target, method, request, timeout_s))
            return await self._first_response(link, first, retry)
        except asyncio.CancelledError:
            was_probing = retry is None and time.monotonic() - sent_at > self.scale_timeout(PROBE_AFTER_S)
            if was_probing and link.last_response_at < sent_at:
                # Some lists wait less than a probe takes, and would use the cut link again and again.
                self._tasks.spawn(self._reroute_if_silent(target, link))
            raise
        finally:
            for task in (first, retry):
                if task is not None and not task.done():
                    task.cancel()
                elif task is not None and not task.cancelled():
                    task.exception()  # This keeps asyncio from logging the losing attempt's error.

    async def _first_response[Response](
        self, link: Link, first: asyncio.Task[tuple[Response, Via]], retry: asyncio.Task[tuple[Response, Via]]
    ) -> tuple[Response, Via]:
        """Returns whichever response arrives first: to the call `first` on the unresponsive `link`, or to its `retry`."""
        await asyncio.wait({first, retry}, return_when=asyncio.FIRST_COMPLETED)
        if not first.done() and isinstance(retry.exception(), Unreachable):
            # No other route works, but the original link may only be slow because of packet loss.
            await asyncio.wait({first}, timeout=LATE_RESPONSE_S)
            if not first.done() and self._is_unresponsive(link):
                raise Unreachable(str(retry.exception()), maybe_arrived=True)
            return await first
        if first.done() and not isinstance(first.exception(), Unreachable):
            return first.result()
        return await retry

    async def reroute(self, target: Member, silent_link: Link) -> Link | None:
        """Stops using a link that has just failed a probe. Returns another link to the node, if any route works."""
        self.mark_unresponsive(silent_link, time.monotonic() - self.scale_timeout(PROBE_TIMEOUT_S))
        try:
            link, _ = await self.link_to(target)
        except QuarterdeckError as error:
            logger.debug("%s: no other route: %s", target.record.name, error)
            return None
        return None if link is silent_link else link

    async def _reroute_if_silent(self, target: Member, link: Link) -> None:
        if await is_silent(link, self.scale_timeout(PROBE_TIMEOUT_S)):
            await self.reroute(target, link)

    async def _call_on_other_route[Request, Response](
        self, target: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> tuple[Response, Via]:
        link, via = await self.link_to(target)
        return await self._call_over(target, link, via, method, request, timeout_s)

    async def _call_over[Request, Response](
        self,
        target: Member,
        link: Link,
        via: Via,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
    ) -> tuple[Response, Via]:
        is_own_mesh = target.record.mesh == self._mesh
        if is_own_mesh and link not in self._relayed.outgoing:
            return await self._connections.call_over(target.id, link, method, request, timeout_s), via
        links = self.relayed_links if link in self._relayed.outgoing else self.direct_links
        try:
            response = await links.call(link, method, request, timeout_s)
        except Refused:
            if is_own_mesh:
                self._connections.mark_alive(target.id)
            raise
        if is_own_mesh:
            self._connections.mark_alive(target.id)
        return response, via

    def _all_links(self) -> tuple[OpenLinks, ...]:
        return self._connections.links, self.direct_links, self.relayed_links

    def has_responded_since(self, node: int, since: float) -> bool:
        """Returns True if the node has responded after the monotonic time `since`, over any open link."""
        return any(links.has_responded_since(node, since) for links in self._all_links())

    def mark_unresponsive(self, link: Link, since: float = -inf) -> None:
        """Excludes a link from new calls until it responds again. See `OpenLinks.mark_unresponsive`."""
        for links in self._all_links():
            links.mark_unresponsive(link, since)

    def _is_unresponsive(self, link: Link) -> bool:
        return any(links.is_unresponsive(link) for links in self._all_links())

    def abort_member_links(self, is_selected: Callable[[int], bool]) -> None:
        """Closes the direct and relayed links to the selected nodes of this mesh."""
        for link in [*self._connections.links.all, *self._relayed.to_members]:
            node = link.login.node
            if node is not None and is_selected(node):
                link.abort()

    def close_idle(self) -> None:
        """Closes idle links, and sends keepalives on the relayed links that are in use. Call this every few seconds."""
        now = time.monotonic()
        for links in (self.direct_links, self.relayed_links):
            for _, link in links.idle_links(now):
                self._tasks.spawn(link.close())
        self._relayed.send_keepalives(now)
        self._direct.prune(now)
        self._relays_retry_at = {node: at for node, at in self._relays_retry_at.items() if at > now}

    async def close(self) -> None:
        """Closes every link and ends every task."""
        attempts = [*self._connecting.values(), *self._direct.dialling.values()]
        for task in attempts:
            task.cancel()
        results = await asyncio.gather(*attempts, return_exceptions=True)
        log_gathered_errors(logger, "connecting to a node", results)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.0):
                links = (*self.relayed_links.all, *self.direct_links.all)
                results = await asyncio.gather(*(link.close() for link in links), return_exceptions=True)
                log_gathered_errors(logger, "closing a connection", results)
        await self._tasks.close()

    # --- choosing a route

    async def _upgrade_to_direct(self, target: Member) -> None:
        """Opens a direct link, which later calls then use. The relayed link closes once it is idle."""
        with log_and_ignore(logger, "replacing a relayed link with a direct one", QuarterdeckError):
            await self._direct.link_to(target)

    async def _connect(self, target: Member) -> tuple[Link, Via]:
        """Connects to a node directly or through a relay, and returns (connection, route).

        If a member of this mesh refuses the login, it is retried: gossip about this node may not have reached that
        member yet.
        """
        for pause_s in LOGIN_RETRY_S:
            try:
                return await self._connect_once(target)
            except Refused as error:
                if error.code != "login" or target.record.mesh != self._mesh:
                    raise
            logger.debug("%s: login refused; retrying in %s s", target.record.name, pause_s)
            await asyncio.sleep(pause_s)
        return await self._connect_once(target)

    def _plan_routes(self, target: Member) -> _RoutePlan:
        if target.addr is None or is_behind_nat(target):
            return _RoutePlan(direct_first=self._direct.is_preferred(target), further_relays="at once")
        retry_at = self._relays_retry_at.get((target.id, target.record.incarnation), 0.0)
        if time.monotonic() < retry_at or self._is_slow_after_start(target):
            return _RoutePlan(direct_first=True, further_relays="never")
        if self._direct.is_preferred(target):
            # A node that has responded directly before is more likely slow than unreachable.
            return _RoutePlan(direct_first=True, further_relays="in the end")
        return _RoutePlan(direct_first=False, further_relays="at once")

    def _is_slow_after_start(self, target: Member) -> bool:
        """Returns True if `target` has just joined, and a direct connection attempt to it was slow.

        That suggests that the target is busy with the logins of other nodes.
        """
        return time.monotonic() < target.since + RELAYS_RETRY_S and not self._direct.is_preferred(target)

    async def _connect_once(self, target: Member) -> tuple[Link, Via]:
        """Tries all routes to a node within CONNECT_TIMEOUT_S. Raises Refused, or Unreachable with each route's failure."""
        name = target.record.name
        self._direct.credentials(target)  # Without a key for the login, no route can work.
        failures: list[str] = []
        errors: list[QuarterdeckError] = []
        incarnation = target.id, target.record.incarnation
        plan = self._plan_routes(target)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                link, via = await self._race_routes(target, plan, failures, errors)
                if via == "relay" and plan.direct_first:
                    logger.debug("%s: falling back to a relay", name)
                    self._direct.postpone(target)
                return link, via
        except TargetRefused as error:
            raise error.refusal from error
        except QuarterdeckError as error:
            errors.append(error)
        except TimeoutError:
            failures.append(f"timed out after {CONNECT_TIMEOUT_S:g} s")

        logger.debug("%s: no route works", name)
        if plan.further_relays != "never" and not self._direct.is_preferred(target):
            self._relays_retry_at[incarnation] = time.monotonic() + RELAYS_RETRY_S
        refusal = most_useful_error(errors) if errors else None
        if isinstance(refusal, Refused):
            raise refusal
        nat = "is behind NAT, and " if is_behind_nat(target) else ""
        raise Unreachable(
            f"{name}: {nat}can't be reached from here ({', '.join(failures)}); `qd nodes` shows its state"
        )

    async def _race_routes(
        self, target: Member, plan: _RoutePlan, failures: list[str], errors: list[QuarterdeckError]
    ) -> tuple[Link, Via]:
        """Dials directly and through relays in the planned order, and returns the first (link, route) that works.

        The messages and exceptions of failed routes are appended to `failures` and `errors`, so they survive a timeout.
        """
        name = target.record.name

        async def dial_directly() -> tuple[Link, Via]:
            try:
                return await self._direct.new_or_recovered_link(target), "direct"
            except QuarterdeckError as error:
                if is_refusal(error):
                    assert isinstance(error, Refused)
                    raise TargetRefused(error) from error
                failures.append(attempt_text("direct", error, name))
                raise

        async def dial_relayed() -> tuple[Link, Via]:
            relays = self._gateways(target)
            if plan.further_relays == "at once":
                relays += self._further_relays(target)
            return await self._relayed.link_to(relays, target, failures), "relay"

        if plan.direct_first and is_behind_nat(target):
            head_start_s = NAT_HEAD_START_S
        else:
            head_start_s = self.scale_timeout(ROUTE_HEAD_START_S)
        try:
            return await first_success(
                [dial_directly, dial_relayed] if plan.direct_first else [dial_relayed, dial_directly],
                head_start_s=head_start_s,
                dispose=lambda _: None,  # A surplus link stays open until it is idle.
                is_fatal=lambda error: isinstance(error, TargetRefused),
            )
        except AllFailed as failure:
            errors.extend(failure.errors)
            # More relays can't help if the node itself is down or overloaded.
            is_hopeless = target.suspect_since is not None or self._is_slow_after_start(target)
            if plan.further_relays != "in the end" or is_hopeless:
                raise most_useful_error(errors) from failure
        return await self._relayed.link_to(self._further_relays(target), target, failures), "relay"

    def _gateways(self, target: Member) -> list[Member]:
        """Returns up to MAX_RELAYS gateways and consoles of the target's mesh, followed by those of this node's mesh."""
        gateways = []
        for mesh in dict.fromkeys((target.record.mesh, self._mesh)):
            relays = [relay for relay in self._relays(mesh) if relay.id not in (self._identity.id, target.id)]
            gateways += relays[:MAX_RELAYS]
        return gateways

    def _further_relays(self, target: Member) -> list[Member]:
        """Returns a few ordinary nodes of the target's mesh that may be able to relay to it."""
        links = self._direct.links_for(target)
        return further_relays(self._members(target.record.mesh), target, links.has_link)


async def _silent_since(
    link: Link, call: asyncio.Task[Any], scale_timeout: Callable[[float], float]
) -> float | None:
    """Waits for a call to finish, and meanwhile checks at growing intervals that its connection still responds.

    Returns None once the call is done. If a probe gets no response, returns the time at which that probe was sent.
    """
    backoff = Backoff(scale_timeout(PROBE_AFTER_S), math.inf)
    wait_s = backoff.initial
    while True:
        await asyncio.wait({call}, timeout=wait_s)
        if call.done():
            return None
        probed_at = time.monotonic()
        probe = asyncio.create_task(link.call(HELLO, Empty(), scale_timeout(PROBE_TIMEOUT_S)))
        try:
            await asyncio.wait({call, probe}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            probe.cancel()
            results = await asyncio.gather(probe, return_exceptions=True)
            log_gathered_errors(logger, "probing a connection", results)
        if not call.done() and link.last_response_at < probed_at:
            return probed_at
        wait_s = backoff.next_delay(wait_s)


class _RoutePlan(NamedTuple):
    """The order in which the routes to a node are tried."""

    direct_first: bool
    further_relays: Literal["at once", "in the end", "never"]
    """When ordinary hosts are tried as relays, in addition to gateways and consoles."""
