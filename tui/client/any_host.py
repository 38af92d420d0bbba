"""Connects to whichever known host responds first: at its agent's port, through its ssh login, or through a relay.

The routes are started at short intervals ("happy eyeballs") and race until an agent sends its greeting, so a host
that is off or frozen causes only a short delay. The client logs in only on the winning route, because a login may
need a touch of the operator's hardware key.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from msgspec.structs import replace

from agent.core.api.nodes import HELLO, Hello
from agent.mesh.network.happy_eyeballs import AllFailed, first_success
from agent.process.home import Home
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity, id_text, node_id
from discovery.links import Link, dial
from discovery.links.dialer import connect_tcp
from discovery.member import Addr, addr_text
from discovery.rpc import Empty
from discovery.wording import some_names, with_advice
from tui.client.all_nodes import list_all_nodes
from tui.client.client import Client
from tui.client.reconnect import optional_request
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.keys.signers import login_keys, prompt_for_touch

logger = logging.getLogger(__name__)

FIRST_HEAD_START_S = 0.15
"""Time for which only the most recently used host is tried, so that consecutive commands get consistent data."""
ADDR_HEAD_START_S = 0.01
"""Delay between the connection attempts to two addresses."""
DIRECT_HEAD_START_S = 0.4
"""Time for which only direct connections are tried, before ssh logins start too."""
LOGIN_HEAD_START_S = 0.7
"""Delay between the ssh logins at two hosts."""
RELAY_DELAY_S = 1.5
"""Time for which only direct connections and ssh logins are tried, before a relay is tried too."""
RELAY_KEEPALIVE_S = 45.0
"""Interval of keepalive requests on a relayed connection. A relay closes a tunnel after 120 s without traffic."""
GREETING_TIMEOUT_S = 4.0
LOGIN_TIMEOUT_S = 10.0
DIRECT_ROUTES_MAX = 128
SSH_ROUTES_MAX = 16
NODE_LIST_TIMEOUT_S = 2.0


class HostsUnreachable(Unreachable):
    """Raised when none of the known hosts of a mesh responds."""


class Relay(Protocol):
    """Opens a connection to one of `hosts` through an intermediate host. `MeshRelay` implements this."""

    async def open(self, hosts: Sequence[KnownHost]) -> OpenRoute: ...


@dataclass(frozen=True)
class Route:
    """A network path to a host's agent: directly to `addr`, through `relay`, or, if both are None, through ssh."""

    host: KnownHost
    addr: Addr | None
    relay: Relay | None = None

    @property
    def is_ssh(self) -> bool:
        return self.addr is None and self.relay is None

    @property
    def text(self) -> str:
        if self.relay is not None:
            return "a relay"
        if self.addr is None and self.host.login:
            return f"ssh {self.host.login.to}"
        return addr_text(self.addr or ("", 0))

    async def open(self) -> OpenRoute:
        """Connects over this route and waits for the agent's greeting, without logging in. Raises Unreachable."""
        if self.addr is not None:
            return OpenRoute(self, await _connect_and_await_greeting(self.addr), lambda: None)
        if self.relay is not None:
            return await self.relay.open([self.host])
        from tui.client.ssh_carrier import SshCarrier

        login = self.host.login
        addr = self.host.addr
        assert login is not None and addr is not None
        carrier = SshCarrier(login)
        # Seen from its own host, the agent may listen at any of these addresses.
        candidates = filter(None, (login.agent, ("127.0.0.1", addr[1]), addr))
        await carrier.open(list(dict.fromkeys(candidates)))
        return OpenRoute(self, carrier.sock, carrier.close)


@dataclass(frozen=True)
class OpenRoute:
    """A socket that is connected to an agent, before the login."""

    route: Route
    sock: socket.socket
    release: Callable[[], Any]
    """Ends the ssh process or the relay's tunnel, if there is one."""

    def close(self) -> None:
        self.sock.close()
        self.release()

    async def log_in(self, keys: Identity | Sequence[Any], username: str) -> Link:
        """Logs in, and returns a link that takes ownership of the socket.

        Raises Refused `host_key` if the peer isn't the expected node.
        """
        host = self.route.host
        try:
            link = await dial(
                self.route.addr or (host.name, host.addrs[0][1]),
                identity=keys,
                username=username,
                expect_pub=host.pub,
                timeout_s=LOGIN_TIMEOUT_S,
                sock=self.sock,
                on_touch_needed=prompt_for_touch,
                timeout_per_step=True,
            )
        except BaseException:
            self.release()
            raise
        link.on_close(self.release)
        if link.login.pub is None or id_text(node_id(link.login.pub)) != host.id:
            link.abort()
            raise Refused("host_key", f"{self.route.text}: another node responds there")
        return link


class HostClient(Client):
    """A client of a remote host's agent that remembers its route, so that it can log in there again."""

    def __init__(self, link: Link, hello: Hello, route: Route) -> None:
        super().__init__(link, hello)
        self.route = route
        self.own_id = None
        self.through = route.text if route.addr is None else ""
        if route.relay is not None:
            self._keepalive = asyncio.create_task(self._keep_relay_open())
            link.on_close(self._stop_keepalive)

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


async def attach_any(
    home: Home,
    hosts: Sequence[KnownHost],
    operator_key: Path | None,
    meshes: Collection[str] = (),
    advice: str = "",
    *,
    has_partial_view: bool = False,
    relay: Relay | None = None,
    on_greeting: Callable[[], None] = lambda: None,
) -> HostClient:
    """Returns a client of the first of `hosts` that responds and accepts the operator's key.

    If `meshes` isn't empty, the host must belong to one of them. The host's node list updates this machine's known
    hosts, unless `has_partial_view` says that the list may be incomplete. `on_greeting` is called when an agent
    has responded, before the login.

    If no route works, raises Refused if a host rejected the login, and else HostsUnreachable, whose message ends
    with `advice` if given.
    """
    keys = await login_keys(home, operator_key)
    routes = _routes_to(hosts)
    failures: dict[Route, QuarterdeckError] = {}
    while True:
        remaining = [route for route in routes if route not in failures]
        try:
            opened = await _open_route_or_relay(remaining, relay, hosts, failures)
        except Unreachable:
            logger.debug("no route is left to try; %d have failed", len(failures))
            break

        on_greeting()
        route = opened.route
        if route.relay is not None:
            relay = None  # like any other route, the relay gets only one login attempt
        logger.debug("host %s: logging in via %s", route.host.name, route.text)
        try:
            link = await opened.log_in(keys, "op")
            client = await _create_client(link, route)
            is_wanted_mesh = not meshes or client.mesh in meshes
            if is_wanted_mesh:
                await _verify_mesh(home, client)
            if is_wanted_mesh and not has_partial_view:
                await _store_known_hosts(home, client)
        except QuarterdeckError as error:
            if isinstance(error, Refused) and error.code == "signing":
                raise  # the operator's key can't sign, so no other route would work
            _record_failed_login(route, error, remaining, failures)
            continue

        if is_wanted_mesh:
            return client
        logger.debug("host %s: skipped, because it belongs to mesh %s", route.host.name, client.mesh)
        await client.close()
        failures[route] = Unreachable(f"{route.text}: a node of mesh {client.mesh} responds there")
    raise _connection_error(hosts, routes, failures, advice)


async def _verify_mesh(home: Home, client: HostClient) -> None:
    """Closes the client and raises Unreachable, unless its host may respond for the mesh that it claims.

    A host of one mesh could otherwise replace the known hosts of another mesh.
    """
    host = client.route.host
    if host.mesh:
        is_trusted = host.mesh == client.mesh
    else:
        from tui.client.agent_trust import trusts_pinned_agent

        is_trusted = await trusts_pinned_agent(home, client.mesh, host)
    if not is_trusted:
        await client.close()
        raise Unreachable(f"{client.route.text}: can't be verified as a host of mesh {client.mesh}")


def _routes_to(hosts: Sequence[KnownHost]) -> list[Route]:
    """Returns a limited number of direct routes to the hosts, followed by their ssh routes."""
    direct = [Route(host, addr) for host in hosts for addr in host.addrs]
    over_ssh = [Route(host, None) for host in hosts if host.login and host.addr]
    return direct[:DIRECT_ROUTES_MAX] + over_ssh[:SSH_ROUTES_MAX]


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
        attempts.append(partial(_open_fastest_route, routes, failures))
    # A mesh that has refused the key would refuse it through a relay, too.
    was_refused = any(map(_is_refusal, failures.values()))
    if relay is not None and not was_refused:
        attempts.append(partial(relay.open, hosts))
    return await race_routes(attempts, RELAY_DELAY_S)


def _record_failed_login(
    route: Route, error: QuarterdeckError, remaining: Sequence[Route], failures: dict[Route, QuarterdeckError]
) -> None:
    """Adds `route` to `failures`. If the host rejected the operator, also adds the remaining routes to that host."""
    logger.debug("host %s: login via %s failed: %s", route.host.name, route.text, error)
    failures[route] = error
    if _is_refusal(error):
        for other in remaining:
            if other.host == route.host:
                failures[other] = error


async def is_agent_reachable_by_ssh(host: KnownHost) -> bool:
    """Returns True if the host's agent can be reached through the host's ssh login."""
    try:
        opened = await Route(host, None).open()
        opened.close()
    except QuarterdeckError as error:
        logger.debug("host %s: no agent through ssh (%s)", host.name, type(error).__name__)
        return False
    return True


async def _open_fastest_route(routes: Sequence[Route], failures: dict[Route, QuarterdeckError]) -> OpenRoute:
    """Races `routes`, and returns the first on which an agent sends its greeting.

    Records failed routes in `failures`.
    """
    preferred_host = routes[0].host

    async def attempt(route: Route) -> OpenRoute:
        logger.debug("host %s: trying %s", route.host.name, route.text)
        try:
            return await route.open()
        except QuarterdeckError as error:
            logger.debug("host %s: route failed: %s", route.host.name, error)
            failures[route] = error
            raise

    to_preferred: list[Attempt] = []
    to_others: list[Attempt] = []
    over_ssh: list[Attempt] = []
    for route in routes:
        if route.addr is None:
            over_ssh.append(partial(attempt, route))
        elif route.host == preferred_host:
            to_preferred.append(partial(attempt, route))
        else:
            to_others.append(partial(attempt, route))

    race_preferred = partial(race_routes, to_preferred, ADDR_HEAD_START_S)
    race_others = partial(race_routes, to_others, ADDR_HEAD_START_S)
    race_direct = partial(race_routes, [race_preferred, race_others], FIRST_HEAD_START_S)
    race_ssh = partial(race_routes, over_ssh, LOGIN_HEAD_START_S)
    # If the last connection needed ssh, this one probably does too, so ssh starts almost at once.
    head_start_s = ADDR_HEAD_START_S if preferred_host.through_ssh else DIRECT_HEAD_START_S
    return await race_routes([race_direct, race_ssh], head_start_s)


Attempt = Callable[[], Coroutine[Any, Any, OpenRoute]]


async def race_routes(attempts: Sequence[Attempt], head_start_s: float) -> OpenRoute:
    """Starts the attempts `head_start_s` apart, and returns the first route that opens.

    Raises Unreachable if all fail.
    """
    try:
        return await first_success(attempts, head_start_s=head_start_s, dispose=OpenRoute.close)
    except AllFailed as error:
        raise Unreachable(str(error)) from error


async def _connect_and_await_greeting(addr: Addr) -> socket.socket:
    """Opens a TCP connection and waits until the peer has sent data, which stays unread.

    Connecting alone proves nothing, because the kernel also accepts connections for a frozen agent.
    """
    loop = asyncio.get_running_loop()
    greeted = asyncio.Event()
    try:
        async with asyncio.timeout(GREETING_TIMEOUT_S):
            sock = await connect_tcp(loop, addr)
            with contextlib.ExitStack() as on_failure:
                on_failure.callback(sock.close)
                loop.add_reader(sock, greeted.set)
                try:
                    await greeted.wait()
                finally:
                    loop.remove_reader(sock)
                on_failure.pop_all()
                return sock
    except (OSError, UnicodeError) as error:
        reason = "connection refused" if isinstance(error, ConnectionRefusedError) else "no response"
        raise Unreachable(f"{addr_text(addr)}: {reason}") from error


async def _create_client(link: Link, route: Route) -> HostClient:
    try:
        return HostClient(link, await link.call(HELLO, Empty(), LOGIN_TIMEOUT_S), route)
    except BaseException:
        link.abort()
        raise


async def _store_known_hosts(home: Home, client: HostClient) -> None:
    """Updates this machine's known hosts from the connected agent's node list.

    Skipped if the list is slow or refused.
    """
    route = client.route
    host = replace(
        route.host, mesh=client.mesh, name=client.name, pub=client.link.login.pub, through_ssh=route.is_ssh
    )
    # A host without a mesh was known only by its pinned key. Keep the address that worked.
    if not route.host.mesh and route.addr is not None:
        host = replace(host, hostname=route.addr[0])

    try:
        with optional_request(), log_and_ignore(logger, "updating the known hosts", TimeoutError):
            async with asyncio.timeout(NODE_LIST_TIMEOUT_S):
                KnownHosts(home).update(host, await list_all_nodes(client, client.mesh))
    except BaseException:
        client.link.abort()
        raise


def _is_refusal(error: QuarterdeckError) -> bool:
    """Returns True if the expected host rejected the login, so that another route to that host wouldn't help."""
    return isinstance(error, Refused) and error.code not in ("host_key", "busy")


def _connection_error(
    hosts: Sequence[KnownHost], routes: Sequence[Route], failures: dict[Route, QuarterdeckError], advice: str
) -> QuarterdeckError:
    """Returns the error to report after all routes failed: a rejected login if there was any, else HostsUnreachable
    with the host names and the most informative failure."""
    for error in failures.values():
        if _is_refusal(error):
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
