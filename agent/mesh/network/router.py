"""Links and calls to any node in view, of this mesh or another: direct where possible, else through a relay.

This node logs in to a member of its own mesh as `member`, with its own key, and to a node of another mesh as `mesh`,
with the key of its mesh. The target's own key is checked on every route. So a relay can't connect this node to another
one without being noticed, and can't read the bytes that pass.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import socket
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from math import inf
from typing import Any, Literal, NamedTuple

from agent.core.api.nodes import HELLO
from agent.core.api.relay import BY_RELAY, RELAY, RelayRequest
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.happy_eyeballs import (
    AllFailed,
    describe_failure,
    dial_any,
    first_success,
    is_refusal,
    shared_task,
)
from agent.mesh.network.link_silence import is_silent
from agent.mesh.network.open_links import OpenLinks
from agent.mesh.network.relay_choice import further_relays
from agent.process.tasks import PEER_ERRORS, Tasks
from discovery.backoff import Backoff
from discovery.error_log import log_gathered_errors
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity, id_text
from discovery.links import Link, SocketStream, Tunnel, dial, splice
from discovery.member import Member
from discovery.nat import is_behind_nat
from discovery.rpc import Empty, Method, Request, Response

logger = logging.getLogger(__name__)

Via = Literal["direct", "relay"]

DIRECT_TIMEOUT_S = 2.0
"""For all addresses of a node together."""
DIRECT_RETRY_S = 30.0
"""Time for which relays are tried first after a slow direct failure."""
RELAYS_RETRY_S = 30.0
"""Time for which other hosts aren't asked again to relay to a node that has answered datagrams, after it was too slow
for every route. Such a node is overloaded or stopped, and each relay would be one more connection to it."""
SLOW_FAILURE_S = 0.5
"""A direct attempt that fails faster than this costs little, and is repeated for each new link."""
NEW_LINK_HEAD_START_S = 1.0
"""Time for which a new direct link is tried before an unresponsive one is probed again."""
LATE_ANSWER_S = 4.0
"""Time for an unresponsive link to answer where no other route exists."""
ROUTE_HEAD_START_S = 0.7
"""Time for which the preferred route is tried alone."""
NAT_HEAD_START_S = 0.1
"""The same for a direct link to a node behind NAT: enough in its own LAN, and a list waits only 1 s for a node."""
PROBE_AFTER_S = 0.5
"""A call without an answer after this time has its link probed."""
PROBE_TIMEOUT_S = 0.8
"""Time for the link to answer that probe."""
RELAY_HEAD_START_S = 0.4
RELAY_TIMEOUT_S = 6.0
HANDSHAKE_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 12.0
LOGIN_RETRY_S = (0.3, 0.7, 1.5)
MAX_RELAYS = 4
"""Number of gateways and consoles of the target's mesh that are tried, and of this node's own mesh."""
MAX_RELAYED_LINKS = 12
"""Links through relays at the same time: a relay allows 16 tunnels for one key. A new link closes an idle one, or
waits."""
SLOT_POLL_S = 0.05
SLOT_TIMEOUT_S = 5.0
REASON_CHARS = 160
KEEPALIVE_S = 45.0
"""Interval at which a relayed link with a running call is probed. A relay closes tunnels that are silent for 120 s."""
KEEPALIVE_TIMEOUT_S = 5.0


class Router:
    """Links to nodes of any mesh, and calls to them, with the route that they took.

    `relays(mesh)` returns the gateways and consoles of that mesh, best first, and `members(mesh)` all its nodes; both
    without this node. `mesh_identity` is the key of this node's mesh, or None when this node holds none; then it can't log
    in to other meshes.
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
        self.stretched = connections.stretched
        self._mesh_identity = mesh_identity
        self._relays = relays
        self._members = members
        self.direct_links = OpenLinks()
        """Links to nodes of other meshes. Links to this node's own mesh are in the ConnectionPool."""
        self.relayed_links = OpenLinks()
        self._relay_dials = 0
        self._outgoing_relayed: set[Link] = set()
        """Links that this node opened through a relay."""
        self._incoming_relayed: set[Link] = set()
        """Links that members opened to this node through a relay."""
        self._direct_retry_at: dict[int, float] = {}
        self._relays_retry_at: dict[tuple[int, int], float] = {}
        """By id and incarnation of the target."""
        self._dialling: dict[int, asyncio.Task[Link]] = {}
        self._connecting: dict[int, asyncio.Task[tuple[Link, Via]]] = {}
        self._keepalive_at = time.monotonic()
        self._tasks = Tasks("links", PEER_ERRORS)

    def mark_relayed(self, link: Link) -> None:
        """Marks an incoming link as relayed, because the node at its other end says so. Here it looks like any
        connection from the relay's host. Calls back over it then report the route `relay`."""
        if not link.dialled and link not in self._incoming_relayed:
            self._incoming_relayed.add(link)
            link.on_close(lambda: self._incoming_relayed.discard(link))

    async def link_to(self, target: Member) -> tuple[Link, Via]:
        """Returns an open link to a node, or dials a new one, and its route.

        Raises Unreachable with the routes that were tried, or Refused when the target refuses this node. Refused
        `host_key` means that another node answered in its place.
        """
        if link := self._open_direct_link(target):
            return link, "relay" if link in self._incoming_relayed else "direct"
        if link := self.relayed_links.usable_link(target.id):
            if self._direct_allowed(target):
                self._direct_retry_at[target.id] = time.monotonic() + DIRECT_RETRY_S
                self._tasks.spawn(self._upgrade_to_direct(target))
            return link, "relay"
        task = self._connecting.get(target.id)
        if task is None:
            task = shared_task(self._connecting, target.id, self._connect(target))
        return await asyncio.shield(task)

    async def call(
        self, target: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> tuple[Response, Via]:
        """Returns the answer of a node, and the route that it took. Raises as `link_to` and `Link.call` do.

        The path of an open link may die without any error. When the link stops answering, the same request also goes
        another way, and the first answer counts. So each method called here must allow a repeated request; an op does,
        by its id.
        """
        link, via = await self.link_to(target)
        first = asyncio.create_task(self._call_over(target, link, via, method, request, timeout_s))
        again: asyncio.Task[tuple[Response, Via]] | None = None
        sent_at = time.monotonic()
        try:
            silent_since = await _silent_since(link, first, self.stretched)
            if silent_since is None:
                return await first
            self.mark_unresponsive(link, silent_since)
            again = asyncio.create_task(self._call_another_way(target, method, request, timeout_s))
            await asyncio.wait({first, again}, return_when=asyncio.FIRST_COMPLETED)
            if not first.done() and isinstance(again.exception(), Unreachable):
                # no other route works; this link is only slow if many packets get lost
                await asyncio.wait({first}, timeout=LATE_ANSWER_S)
                if not first.done() and self._is_unresponsive(link):
                    raise Unreachable(str(again.exception()), maybe_arrived=True)
                return await first
            if first.done() and not isinstance(first.exception(), Unreachable):
                return first.result()
            return await again
        except asyncio.CancelledError:
            was_probing = again is None and time.monotonic() - sent_at > self.stretched(PROBE_AFTER_S)
            if was_probing and link.last_response_at < sent_at:
                # Some lists wait less than a probe takes, and would use the cut link again and again.
                self._tasks.spawn(self._reroute_if_silent(target, link))
            raise
        finally:
            for task in (first, again):
                if task is not None and not task.done():
                    task.cancel()
                elif task is not None and not task.cancelled():
                    task.exception()

    async def reroute(self, target: Member, silent_link: Link) -> Link | None:
        """Stops using a link that has just failed a probe. Returns another link to the node, if any route works."""
        self.mark_unresponsive(silent_link, time.monotonic() - self.stretched(PROBE_TIMEOUT_S))
        try:
            link, _ = await self.link_to(target)
        except QuarterdeckError as error:
            logger.debug("no other route: %s", error)
            return None
        return None if link is silent_link else link

    async def _reroute_if_silent(self, target: Member, link: Link) -> None:
        if await is_silent(link, self.stretched(PROBE_TIMEOUT_S)):
            await self.reroute(target, link)

    async def _call_another_way(
        self, target: Member, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> tuple[Response, Via]:
        link, via = await self.link_to(target)
        return await self._call_over(target, link, via, method, request, timeout_s)

    async def _call_over(
        self,
        target: Member,
        link: Link,
        via: Via,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
    ) -> tuple[Response, Via]:
        own = target.record.mesh == self._mesh
        if own and link not in self._outgoing_relayed:
            return await self._connections.call_over(target.id, link, method, request, timeout_s), via
        links = self.relayed_links if link in self._outgoing_relayed else self.direct_links
        try:
            answer = await links.call(link, method, request, timeout_s)
        except Refused:
            if own:
                self._connections.mark_alive(target.id)
            raise
        if own:
            self._connections.mark_alive(target.id)
        return answer, via

    def _all_links(self) -> tuple[OpenLinks, ...]:
        return self._connections.links, self.direct_links, self.relayed_links

    def answered_since(self, node: int, since: float) -> bool:
        """Returns True if that node has answered since then over any open link, direct or relayed."""
        return any(links.answered_since(node, since) for links in self._all_links())

    def mark_unresponsive(self, link: Link, since: float = -inf) -> None:
        """Marks a link that failed to answer, see `OpenLinks.mark_unresponsive`: the next call takes another link."""
        for links in self._all_links():
            links.mark_unresponsive(link, since)

    def _is_unresponsive(self, link: Link) -> bool:
        return any(links.is_unresponsive(link) for links in self._all_links())

    def abort_member_links(self, is_selected: Callable[[int], bool]) -> None:
        """Closes the direct and relayed links to the selected nodes of this mesh."""
        for links in self._all_links():
            for link in links.all:
                node = link.login.node
                if link.login.kind == "member" and node is not None and is_selected(node):
                    link.abort()

    def close_idle(self) -> None:
        """Closes idle links, and keeps relays from closing those with a running call. Call it every few seconds."""
        now = time.monotonic()
        for links in (self.direct_links, self.relayed_links):
            for _, link in links.idle_links(now):
                self._tasks.spawn(link.close())
        if now - self._keepalive_at > KEEPALIVE_S:
            self._keepalive_at = now
            for link in self.relayed_links.all:
                if link.in_use:
                    self._tasks.spawn(self._send_keepalive(link))
        self._direct_retry_at = {node: at for node, at in self._direct_retry_at.items() if at > now}
        self._relays_retry_at = {node: at for node, at in self._relays_retry_at.items() if at > now}

    async def close(self) -> None:
        """Closes every link and ends every task."""
        attempts = [*self._connecting.values(), *self._dialling.values()]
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

    # --- direct links

    def _open_direct_link(self, target: Member) -> Link | None:
        if target.record.mesh == self._mesh:
            return self._connections.open_link(target.id)
        return self.direct_links.usable_link(target.id)

    async def _new_or_responsive_link(self, target: Member) -> Link:
        """Returns a new direct link, or an unresponsive one that answers again."""
        links = self._connections.links if target.record.mesh == self._mesh else self.direct_links
        if not links.has_link(target.id):
            return await self._direct_link(target)
        try:
            return await first_success(
                [lambda: self._direct_link(target), lambda: links.wait_responsive(target.id, LATE_ANSWER_S)],
                head_start_s=self.stretched(NEW_LINK_HEAD_START_S),
                dispose=lambda made: None,  # the link stays open
                final=is_refusal,
            )
        except AllFailed as failure:
            raise describe_failure(failure.errors) from failure

    def _direct_allowed(self, target: Member) -> bool:
        return self._direct_retry_at.get(target.id, 0.0) <= time.monotonic()

    async def _direct_link(self, target: Member) -> Link:
        """Returns a direct link within DIRECT_TIMEOUT_S. A slow failure is remembered for DIRECT_RETRY_S."""
        if link := self._open_direct_link(target):
            return link
        started_at, timeout_s = time.monotonic(), self.stretched(DIRECT_TIMEOUT_S)
        try:
            async with asyncio.timeout(timeout_s):
                if target.record.mesh == self._mesh:
                    return await self._connections.link_to(target)
                return await self._dial_other_mesh(target)
        except (QuarterdeckError, TimeoutError) as error:
            if time.monotonic() - started_at > SLOW_FAILURE_S:
                self._direct_retry_at[target.id] = time.monotonic() + DIRECT_RETRY_S
            if isinstance(error, TimeoutError):
                raise Unreachable(f"{target.record.name}: no response within {timeout_s:.0f} s") from error
            raise

    async def _dial_other_mesh(self, target: Member) -> Link:
        task = self._dialling.get(target.id)
        if task is None:
            task = shared_task(self._dialling, target.id, self._dial_now(target))
        return await asyncio.shield(task)

    async def _dial_now(self, target: Member) -> Link:
        link, _ = await dial_any(
            self._connections.usable_addrs(target),
            who=target.record.name,
            identity=self._credentials(target)[0],
            username="mesh",
            expect_pub=target.record.pub,
            methods={},
            timeout_s=DIRECT_TIMEOUT_S,
        )
        self.direct_links.add(target.id, link)
        return link

    async def _upgrade_to_direct(self, target: Member) -> None:
        """Opens a direct link, which later calls then use. The relayed link closes once it is idle."""
        with contextlib.suppress(QuarterdeckError):
            await self._direct_link(target)

    def _credentials(self, target: Member) -> tuple[Identity, str]:
        """Returns the key and the username with which this node logs in to the target."""
        if target.record.mesh == self._mesh:
            return self._identity, "member"
        identity = self._mesh_identity
        if identity is None:
            raise Refused("login", f"this node has no key of {self._mesh} to log in to {target.record.mesh}")
        return identity, "mesh"

    # --- links through a relay

    async def _connect(self, target: Member) -> tuple[Link, Via]:
        """Connects by any route. A member of this mesh may refuse the login because it has not heard of this node yet:
        then this waits and tries again."""
        for pause_s in LOGIN_RETRY_S:
            try:
                return await self._connect_once(target)
            except Refused as error:
                if error.code != "login" or target.record.mesh != self._mesh:
                    raise
            await asyncio.sleep(pause_s)
        return await self._connect_once(target)

    def _plan_routes(self, target: Member) -> _RoutePlan:
        if target.addr is None or is_behind_nat(target):
            return _RoutePlan(self._direct_allowed(target), "at once")
        retry_at = self._relays_retry_at.get((target.id, target.record.incarnation), 0.0)
        if time.monotonic() < retry_at or self._is_slow_after_start(target):
            return _RoutePlan(True, "never")
        # A node that has answered directly is more likely slow than out of reach.
        return (
            _RoutePlan(True, "in the end") if self._direct_allowed(target) else _RoutePlan(False, "at once")
        )

    def _is_slow_after_start(self, target: Member) -> bool:
        """Returns True for a node that has just come, and took too long: it is busy with the logins of all others."""
        return time.monotonic() < target.since + RELAYS_RETRY_S and not self._direct_allowed(target)

    async def _connect_once(self, target: Member) -> tuple[Link, Via]:
        name = target.record.name
        self._credentials(target)
        tried: list[str] = []
        errors: list[QuarterdeckError] = []
        incarnation = target.id, target.record.incarnation
        direct_first, further_relays = self._plan_routes(target)

        async def direct() -> tuple[Link, Via]:
            try:
                return await self._new_or_responsive_link(target), "direct"
            except QuarterdeckError as error:
                if is_refusal(error):
                    assert isinstance(error, Refused)
                    raise _TargetRefused(error) from error
                tried.append(_attempt_text("direct", error, name))
                raise

        async def relayed() -> tuple[Link, Via]:
            relays = self._gateways(target) + (
                self._further_relays(target) if further_relays == "at once" else []
            )
            return await self._dial_by_relays(relays, target, tried), "relay"

        async def by_any_route() -> tuple[Link, Via]:
            try:
                return await first_success(
                    [direct, relayed] if direct_first else [relayed, direct],
                    head_start_s=NAT_HEAD_START_S
                    if direct_first and is_behind_nat(target)
                    else self.stretched(ROUTE_HEAD_START_S),
                    dispose=lambda made: None,  # the link stays open until it is idle
                    final=lambda why: isinstance(why, _TargetRefused),
                )
            except AllFailed as failure:
                errors.extend(failure.errors)
                is_hopeless = target.suspect_since is not None or self._is_slow_after_start(target)
                if further_relays != "in the end" or is_hopeless:
                    raise describe_failure(errors) from failure
            return await self._dial_by_relays(self._further_relays(target), target, tried), "relay"

        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                link, via = await by_any_route()
                if via == "relay" and direct_first:
                    self._direct_retry_at[target.id] = time.monotonic() + DIRECT_RETRY_S
                return link, via
        except _TargetRefused as no:
            raise no.why from no
        except QuarterdeckError as error:
            errors.append(error)
        except TimeoutError:
            tried.append(f"timed out after {CONNECT_TIMEOUT_S:g} s")
        if further_relays != "never" and not self._direct_allowed(target):
            self._relays_retry_at[incarnation] = time.monotonic() + RELAYS_RETRY_S
        refusal = describe_failure(errors) if errors else None
        if isinstance(refusal, Refused):
            raise refusal
        nat = "is behind NAT, and " * is_behind_nat(target)
        raise Unreachable(
            f"{name}: {nat}can't be reached from here ({', '.join(tried)}); `qd nodes` shows its state"
        )

    def _gateways(self, target: Member) -> list[Member]:
        """Returns some gateways and consoles of the target's mesh, and of this node's."""
        return [
            relay
            for mesh in dict.fromkeys((target.record.mesh, self._mesh))
            for relay in [r for r in self._relays(mesh) if r.id not in (self._identity.id, target.id)][
                :MAX_RELAYS
            ]
        ]

    def _further_relays(self, target: Member) -> list[Member]:
        """Returns some other nodes of the target's mesh."""
        links = self._connections.links if target.record.mesh == self._mesh else self.direct_links
        return further_relays(self._members(target.record.mesh), target, links.has_link)

    async def _dial_by_relays(self, relays: list[Member], target: Member, tried: list[str]) -> Link:
        """Returns a link through the first relay that reaches the target. Adds the reason of each failed relay to
        `tried`."""
        relays = list({relay.id: relay for relay in relays}.values())
        relays.sort(key=lambda r: not self._direct_allowed(r) and self._open_direct_link(r) is None)
        attempts: list[Callable[[], Coroutine[Any, Any, Link]]] = [
            lambda relay=relay: self._dial_through(relay, target, tried)  # type: ignore[misc]
            for relay in relays
        ]
        if not attempts:
            raise Unreachable("no relay")
        await self._wait_relay_slot()
        self._relay_dials += 1
        try:
            link = await first_success(
                attempts,
                head_start_s=self.stretched(RELAY_HEAD_START_S),
                dispose=lambda made: made.abort(),
                final=lambda why: isinstance(why, _TargetRefused),
            )
        except AllFailed as error:
            raise describe_failure(error.errors) from error
        finally:
            self._relay_dials -= 1
        self.relayed_links.add(target.id, link)
        return link

    async def _dial_through(self, relay: Member, target: Member, tried: list[str]) -> Link:
        """Returns a link to the target through this relay. If the relay dialled a wrong host, it is asked for the link
        that the target itself keeps to it."""
        name = relay.record.name
        target_id = id_text(target.id)
        try:
            carrier = await self._direct_link(relay)
            tunnel = await carrier.tunnel(RELAY, RelayRequest(target=target_id), RELAY_TIMEOUT_S)
            try:
                link = await self._handshake(tunnel, carrier, relay, target)
            except (Refused, Unreachable) as error:
                if not _relay_dialled(tunnel):
                    raise
                try:
                    tunnel = await carrier.tunnel(
                        RELAY, RelayRequest(target=target_id, held=True), RELAY_TIMEOUT_S
                    )
                except QuarterdeckError:
                    raise error from None
                link = await self._handshake(tunnel, carrier, relay, target)
        except (_TargetRefused, _WrongNode) as error:
            tried.append(f"{name}: {error}")
            raise
        except QuarterdeckError as error:
            tried.append(
                f"not through {name}" if isinstance(error, Unreachable) else _attempt_text(name, error, name)
            )
            raise Unreachable(f"{name}: {error}") from error
        self._outgoing_relayed.add(link)
        link.on_close(lambda: self._outgoing_relayed.discard(link))
        if target.record.mesh == self._mesh:
            self._tasks.spawn(self._announce_relayed(link))
        return link

    async def _announce_relayed(self, link: Link) -> None:
        """Tells the target that this link goes through a relay, so that it can report the route of calls that it sends
        back."""
        with contextlib.suppress(QuarterdeckError):
            await link.call(BY_RELAY, Empty(), KEEPALIVE_TIMEOUT_S)

    async def _handshake(self, tunnel: Tunnel, carrier: Link, relay: Member, target: Member) -> Link:
        """Logs in to the target inside the tunnel. Raises _TargetRefused when the target itself refuses, and _WrongNode
        when another node answers."""
        identity, username = self._credentials(target)
        ours, theirs = socket.socketpair()
        self._tasks.spawn(splice(tunnel, SocketStream(theirs)))
        try:
            return await dial(
                target.record.addrs[0] if target.record.addrs else carrier.addr,
                identity=identity,
                username=username,
                expect_pub=target.record.pub,
                methods=self._connections.methods if username == "member" else {},
                timeout_s=HANDSHAKE_TIMEOUT_S,
                sock=ours,
            )
        except Refused as error:
            if is_refusal(error):
                raise _TargetRefused(error) from error
            raise _WrongNode(
                "host_key",
                f"relay {relay.record.name} connected this node to the wrong host: {error.sentence}",
            ) from error

    async def _wait_relay_slot(self) -> None:
        """Waits until one more relayed link is allowed. Closes the least recently used idle link for it. Raises Refused
        `busy` when all links stay in use."""
        deadline = time.monotonic() + SLOT_TIMEOUT_S
        while len(self.relayed_links) + self._relay_dials >= MAX_RELAYED_LINKS:
            if (idle := self.relayed_links.least_recently_used()) is not None:
                await idle.close()
            elif time.monotonic() < deadline:
                await asyncio.sleep(SLOT_POLL_S)
            else:
                many = f"{MAX_RELAYED_LINKS} connections through other nodes are in use"
                raise Refused("busy", f"{many}; try again when one has ended")

    async def _send_keepalive(self, link: Link) -> None:
        with contextlib.suppress(QuarterdeckError):
            await link.call(HELLO, Empty(), KEEPALIVE_TIMEOUT_S)


def _attempt_text(route: str, why: QuarterdeckError, dialled: str) -> str:
    """Returns a route with the reason why it failed, without the name of the dialled node before that reason."""
    return f"{route}: {str(why).removeprefix(f'{dialled}: ')[:REASON_CHARS]}"


def _relay_dialled(tunnel: Tunnel) -> bool:
    """Returns True if the relay opened a new connection for this tunnel, which may have reached a wrong host."""
    if not isinstance(tunnel.response, dict):
        return False
    return RELAY.decode_response(tunnel.response).get("way") == "dialled"


async def _silent_since(
    link: Link, call: asyncio.Task[Any], stretched: Callable[[float], float]
) -> float | None:
    """Waits for a call over this link. Returns None when the call is done, or the time since when the link is silent as
    soon as it fails to answer a probe."""
    backoff = Backoff(stretched(PROBE_AFTER_S), math.inf)
    wait_s = backoff.initial
    while True:
        await asyncio.wait({call}, timeout=wait_s)
        if call.done():
            return None
        probed_at = time.monotonic()
        probe = asyncio.create_task(link.call(HELLO, Empty(), stretched(PROBE_TIMEOUT_S)))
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
    """When other hosts than the gateways are asked to relay."""


class _TargetRefused(QuarterdeckError):
    """The target itself refused this node, at the end of a relay."""

    def __init__(self, why: Refused) -> None:
        super().__init__(why.sentence)
        self.why = why


class _WrongNode(Refused):
    """Another node answered at the end of a relay, with another key."""
