"""Connects to whichever known host responds first, and updates the known hosts from its node list.

The client logs in only on the winning route, because a login may need a touch of the operator's hardware key.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, cast

from msgspec.structs import replace

from agent.protocol.api.nodes import HELLO, NODES, Hello, NodesResponse
from agent.protocol.lists.nodes import ListedNode
from agent.system.home import Home
from discovery.error_log import log_and_ignore
from discovery.errors import LinkClosed, QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity
from discovery.links import Link
from discovery.rpc import Empty, StreamMethod
from discovery.wording import some_names, with_advice
from tui.client.all_nodes import expected_request, list_all_nodes
from tui.client.client import Client
from tui.client.dial import held_links
from tui.client.dial.reconnect import optional_request
from tui.client.dial.routes import (
    Attempt,
    OpenRoute,
    Relay,
    Route,
    is_refusal,
    open_fastest_route,
    race_routes,
    routes_to,
)
from tui.client.dial.stored_access import NodeRemoved, Origin, stored_summary
from tui.client.dial.verified_client import VerifiedClient
from tui.keys.known_hosts import KnownHost, KnownHosts, lists_other_hosts
from tui.keys.signers import login_keys
lazy from agent.protocol.lists.listing import Query
lazy from agent.protocol.lists.operators import OPERATORS
lazy from tui.client.dial.agent_trust import trusts_pinned_agent

logger = logging.getLogger(__name__)

RELAY_DELAY_S = 1.5
"""Time for which only direct connections and ssh logins are tried, before a relay is tried too."""
RELAY_KEEPALIVE_S = 45.0
"""Interval of keepalive requests on a relayed connection. A relay closes a tunnel after 120 s without traffic."""
NODE_LIST_TIMEOUT_S = 2.0
VERIFY_TIMEOUT_S = 8.0
"""Limit of a verification during a connection attempt, so that a stalled host doesn't make its mesh look unreachable."""

type NodeList = tuple[list[ListedNode], list[str]]
"""An agent's nodes, and the ids of forgotten and locked-out nodes."""


class HostsUnreachable(Unreachable):
    """Raised when none of the known hosts of a mesh responds."""


class HostClient(VerifiedClient):
    """A client of a remote host's agent that remembers its route, so that it can log in there again."""

    def __init__(
        self, link: Link, hello: Hello, route: Route, home: Home, operator_key: Path | None, origin: Origin
    ) -> None:
        super().__init__(link, hello, home, operator_key, origin)
        self.route = route
        self.own_id = None
        self.early_nodes: list[NodesResponse] | None = None
        """The response to `expected_request`, if it was requested while connecting."""
        self.through = route.text if route.addr is None else ""
        if route.relay is not None:
            self._keepalive = asyncio.create_task(self._keep_relay_open())
            link.on_close(self._stop_keepalive)

    async def request_nodes_early(self) -> None:
        self.early_nodes = self.early_nodes or await _request_expected_nodes(self.link)

    async def stream[Request, Response](
        self, method: StreamMethod[Request, Response], request: Request
    ) -> AsyncGenerator[Response]:
        if self.early_nodes is not None and method.name == NODES.name and request == expected_request.get():
            parts, self.early_nodes = self.early_nodes, None
            for part in parts:
                yield cast(Response, part)
            return
        async with contextlib.aclosing(super().stream(method, request)) as items:
            async for item in items:
                yield item

    async def _keep_relay_open(self) -> None:
        while True:
            await asyncio.sleep(RELAY_KEEPALIVE_S)
            # The next real request reports a lost connection.
            with log_and_ignore(logger, "sending a keepalive", QuarterdeckError):
                await self.call(HELLO, Empty())

    def _stop_keepalive(self) -> None:
        self._keepalive.cancel()

    async def log_in_again(self, keys: Identity, username: str) -> Link:
        opened = await self.route.open()
        return await opened.log_in(keys, username)


@dataclass(frozen=True)
class _Reused:
    """An open route on which an earlier command has logged in."""

    route: Route
    link: Link
    hello: Hello
    node_list: NodeList | None
    early_nodes: list[NodesResponse] | None

    async def attach(self, keys: Sequence[Any]) -> tuple[Link, Hello]:
        return self.link, self.hello


async def attach_any(
    home: Home,
    hosts: Sequence[KnownHost],
    operator_key: Path | None,
    meshes: Collection[str] = (),
    advice: str = "",
    *,
    origin: Origin = Origin.STORED,
    has_partial_view: bool = False,
    for_upgrade: bool = False,
    relay: Relay | None = None,
    on_greeting: Callable[[], None] = lambda: None,
) -> HostClient:
    """Returns a client of the first of `hosts` that responds and accepts the operator's key.

    If `meshes` isn't empty, the host must belong to one of them. The host's node list updates this machine's known
    hosts, unless `has_partial_view` says that the list may be incomplete. `on_greeting` is called when an agent
    has responded, before the login. `origin` says where `hosts` come from. A host that is too old for this program
    counts as a rejected login, unless `for_upgrade` is set.

    If no route works, raises Refused if a host rejected the login, and else HostsUnreachable, whose message ends
    with `advice` if given.
    """
    keys = await login_keys(home, operator_key)
    routes = routes_to(_trusted_first(home, hosts))
    failures: dict[Route, QuarterdeckError] = {}
    reused = await _reuse_connection(home, routes, keys)
    while True:
        remaining = [route for route in routes if route not in failures]
        try:
            opened = reused or await _open_route_or_relay(remaining, relay, hosts, failures)
        except Unreachable:
            logger.debug("no route is left to try; %d have failed", len(failures))
            break
        node_list, early_nodes = (reused.node_list, reused.early_nodes) if reused else (None, None)
        reused = None

        on_greeting()
        route = opened.route
        if route.relay is not None:
            relay = None  # like any other route, the relay gets only one login attempt
        try:
            link, hello = await opened.attach(keys)
            client = HostClient(link, hello, route, home, operator_key, origin)
            if not meshes or client.mesh in meshes:
                if not for_upgrade:
                    await client.require_supported()
                await _verify_mesh(home, client)
                if not await client.catch_up():
                    client.early_nodes = early_nodes
                if not has_partial_view:
                    storing = _store_known_hosts(home, client, _responding_host(client), node_list)
                    await asyncio.gather(storing, client.request_nodes_early())
                return client
        except QuarterdeckError as error:
            if isinstance(error, Refused) and error.code == "signing":
                raise  # the operator's key can't sign, so no other route would work
            _record_failed_login(route, error, remaining, failures)
            continue

        logger.debug("host %s: skipped, because it belongs to mesh %s", route.host.name, client.mesh)
        await client.close()
        failures[route] = Unreachable(f"{route.text}: a node of mesh {client.mesh} responds there")
    raise _connection_error(hosts, routes, failures, advice)


async def _reuse_connection(home: Home, routes: Sequence[Route], keys: Sequence[Any]) -> _Reused | None:
    """Returns an earlier command's connection to the preferred host, if that host still responds on it."""
    for route in routes:
        if route.host != routes[0].host:
            continue
        held = await held_links.borrow(route.text, route.host.id, keys, "op")
        if held is None:
            continue
        # All requests share one round trip.
        client = Client(held.link, held.hello)
        listing = _list_nodes(KnownHosts(home), client, replace(route.host, name=client.name))
        try:
            hello, node_list, early_nodes = await asyncio.gather(
                held.fresh_hello(), listing, _request_expected_nodes(held.link)
            )
        except LinkClosed:
            return None
        return None if hello is None else _Reused(route, held.link, hello, node_list, early_nodes)
    return None


async def _request_expected_nodes(link: Link) -> list[NodesResponse] | None:
    """Returns the response to `expected_request`. After an error, the command sends its request as usual."""
    request = expected_request.get()
    if request is not None:
        with log_and_ignore(logger, "listing the nodes early", QuarterdeckError, TimeoutError):
            async with asyncio.timeout(NODE_LIST_TIMEOUT_S):
                return [part async for part in link.stream(NODES, request)]
    return None


async def _verify_mesh(home: Home, client: HostClient) -> None:
    """Closes the client and raises Unreachable, unless its host can be trusted to belong to the mesh that it claims.

    A host of one mesh could otherwise replace the known hosts of another mesh.
    """
    host = client.route.host
    if host.mesh:
        is_trusted = host.mesh == client.mesh
    else:
        is_trusted = await trusts_pinned_agent(home, client.mesh, host)
    if not is_trusted:
        await client.close()
        raise Unreachable(f"{client.route.text}: can't be verified as a host of mesh {client.mesh}")


def _trusted_first(home: Home, hosts: Sequence[KnownHost]) -> list[KnownHost]:
    """Sorts hosts so that those that don't accept admins, or lack the right `secrets`, are tried last.

    Root on the connected host can use the operator's ticket, the signed proof of their role, to query other hosts.
    """
    meshes = {host.mesh for host in hosts if host.mesh}
    without_secrets = {node for mesh in meshes for node in stored_summary(home, mesh).without_secrets}
    return sorted(hosts, key=lambda host: (host.max_role != "admin", host.id in without_secrets))


async def _open_route_or_relay(
    routes: Sequence[Route],
    relay: Relay | None,
    hosts: Sequence[KnownHost],
    failures: dict[Route, QuarterdeckError],
) -> OpenRoute:
    """Returns the first of `routes` that connects. Also tries the relay if they fail or are slow.

    Raises Unreachable if neither a route nor the relay connects.
    """
    attempts: list[Attempt] = []
    if routes:
        attempts.append(partial(open_fastest_route, routes, failures))
    # A mesh that has refused the key would refuse it through a relay, too.
    was_refused = any(map(is_refusal, failures.values()))
    if relay is not None and not was_refused:
        attempts.append(partial(relay.open, hosts))
    return await race_routes(attempts, RELAY_DELAY_S)


def _record_failed_login(
    route: Route, error: QuarterdeckError, remaining: Sequence[Route], failures: dict[Route, QuarterdeckError]
) -> None:
    """Adds `route` to `failures`. If the host rejected the operator, also adds the remaining routes to that host."""
    logger.debug("host %s: login via %s failed: %s", route.host.name, route.text, error)
    failures[route] = error
    if is_refusal(error):
        for other in remaining:
            if other.host == route.host:
                failures[other] = error


def _responding_host(client: HostClient) -> KnownHost:
    route = client.route
    host = replace(
        route.host, mesh=client.mesh, name=client.name, pub=client.link.login.pub, through_ssh=route.is_ssh
    )
    # A host without a mesh was known only by its pinned key. Keep the address that worked.
    if not route.host.mesh and route.addr is not None:
        host = replace(host, hostname=route.addr[0])
    return host


async def refresh_known_hosts(home: Home, client: VerifiedClient) -> None:
    """Updates this machine's known hosts from the node list of an agent that was reached by its address.

    Does nothing unless the agent is a known host itself, or an admitted member of a mesh with known hosts.
    """
    known = KnownHosts(home)
    host = known.with_id(client.node_id)
    if host is None and known.of(client.mesh) and client.node_id in client.access_sync().access.state.members:
        host = KnownHost(mesh=client.mesh, name=client.name, id=client.node_id, addr=client.link.addr)
    if host is not None and host.mesh == client.mesh:
        await _store_known_hosts(home, client, replace(host, pub=client.link.login.pub))


async def _store_known_hosts(
    home: Home, client: VerifiedClient, host: KnownHost, node_list: NodeList | None = None
) -> None:
    """Updates this machine's known hosts from the node list of `host`, the connected agent.

    Skipped if the list is slow or refused, or if the agent can't be verified. Raises NodeRemoved.
    """
    known = KnownHosts(home)
    try:
        node_list = node_list or await _list_nodes(known, client, host)
        if node_list is None:
            return
        rows, forgotten_ids = node_list
        # A stolen host could replace the hosts with which it is compared before a secret is sent.
        needs_check = client.origin is not Origin.NAMED and known.would_change_hosts(host, *node_list)
        if not needs_check or await _is_verified(client):
            removed_ids = stored_summary(home, client.mesh).removed
            rows = [row for row in rows if row.id not in removed_ids]
            known.update(host, rows, [*forgotten_ids, *removed_ids])
    except BaseException:
        client.link.abort()
        raise


async def _list_nodes(known: KnownHosts, client: Client, host: KnownHost) -> NodeList | None:
    """Returns the agent's node list, or None if the agent is slow or refuses.

    The ids are requested only if the agent lists none of the other known hosts.
    """
    with optional_request(), log_and_ignore(logger, "listing the nodes", TimeoutError):
        async with asyncio.timeout(NODE_LIST_TIMEOUT_S):
            rows = await list_all_nodes(client, client.mesh)
            knows_other_hosts = any(other.id != host.id for other in known.of(client.mesh))
            if knows_other_hosts and not lists_other_hosts(host, rows):
                return rows, await _removed_ids(client)
            return rows, []
    return None


async def _removed_ids(client: Client) -> list[str]:
    """Returns the ids of the nodes that the mesh has forgotten or locked out."""
    more = (await client.fetch(OPERATORS, Query(mesh=client.mesh, all=True))).more
    return [*more.get("forgotten", {}), *more.get("stolen", ())]


async def _is_verified(client: VerifiedClient) -> bool:
    try:
        async with asyncio.timeout(VERIFY_TIMEOUT_S):
            await client.access_sync().verify(None)
    except (TimeoutError, Refused) as error:
        if isinstance(error, NodeRemoved) or (isinstance(error, Refused) and error.code == "signing"):
            raise
        logger.debug("host %s: its node list isn't stored: %r", client.name, error)
        return False
    return True


def _connection_error(
    hosts: Sequence[KnownHost], routes: Sequence[Route], failures: dict[Route, QuarterdeckError], advice: str
) -> QuarterdeckError:
    """Returns the error to raise after all routes have failed.

    That is a rejected login if there was any, or else HostsUnreachable with the most informative failure.
    """
    for error in failures.values():
        if is_refusal(error):
            return error

    names = sorted({host.name for host in hosts})
    if len(names) > 1:
        summary = f"none of {some_names(names)} responds"
    else:
        summary = f"{''.join(names)} doesn't respond"
    failed_routes = [route for route in routes if route in failures]
    if not failed_routes:
        return HostsUnreachable(summary)

    # A response, such as a wrong host key, explains most. Next comes ssh, whose errors say more than a TCP timeout.
    route = min(
        failed_routes, key=lambda route: (not isinstance(failures[route], Refused), route.addr is not None)
    )
    error = failures[route]
    if isinstance(error, Refused):
        destination = route.host.login.to if route.host.login else "HOST"
        fix = f"if the host was reinstalled, run `qd deploy {destination}`"
    elif advice:
        return HostsUnreachable(f"{summary}: {advice}")
    else:
        fix = "check that a host is on, and that this machine is online"
    return HostsUnreachable(with_advice(f"{summary}: {error}", fix))
