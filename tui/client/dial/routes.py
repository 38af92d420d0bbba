"""Opens the network paths to a host's agent: to its port, through its ssh login, or through a relay.

The routes are started at short intervals ("happy eyeballs") and race until an agent sends its greeting, so a host
that is off or frozen causes only a short delay.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from agent.mesh.network.happy_eyeballs import AllFailed, first_success
from agent.protocol.api.nodes import HELLO, Hello
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity, id_text, node_id
from discovery.links import Link, dial
from discovery.links.dialer import connect_tcp
from discovery.member import Addr, addr_text
from discovery.rpc import Empty
from tui.client.dial import held_links
from tui.keys.known_hosts import KnownHost
from tui.keys.signers import prompt_for_touch
lazy from tui.client.ssh.ssh_carrier import SshCarrier

logger = logging.getLogger(__name__)

FIRST_HEAD_START_S = 0.15
"""Time for which only the most recently used host is tried, so that consecutive commands get consistent data."""
ADDR_HEAD_START_S = 0.01
"""Delay between the connection attempts to two addresses."""
DIRECT_HEAD_START_S = 0.4
"""Time for which only direct connections are tried, before ssh logins start too."""
LOGIN_HEAD_START_S = 0.7
"""Delay between the ssh logins at two hosts."""
GREETING_TIMEOUT_S = 4.0
LOGIN_TIMEOUT_S = 10.0
DIRECT_ROUTES_MAX = 128
SSH_ROUTES_MAX = 16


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

    @property
    def peer(self) -> Addr:
        """The agent's address, for messages."""
        return self.addr or (self.host.name, self.host.addrs[0][1])

    async def open(self) -> OpenRoute:
        """Connects over this route and waits for the agent's greeting, without logging in. Raises Unreachable."""
        if self.addr is not None:
            return OpenRoute(self, await _connect_and_await_greeting(self.addr), lambda: None)
        if self.relay is not None:
            return await self.relay.open([self.host])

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
        try:
            link = await dial(
                self.route.peer,
                identity=keys,
                username=username,
                expect_pub=self.route.host.pub,
                timeout_s=LOGIN_TIMEOUT_S,
                sock=self.sock,
                on_touch_needed=prompt_for_touch,
                timeout_per_step=True,
            )
        except BaseException:
            self.release()
            raise
        link.on_close(self.release)
        self._require_host(link)
        return link

    async def attach(self, keys: Sequence[Any]) -> tuple[Link, Hello]:
        """Logs in as an operator and calls `hello`. Later commands may reuse this connection."""
        route = self.route
        logger.debug("host %s: logging in via %s", route.host.name, route.text)
        if held_links.holder is None or route.relay is not None:  # a relay's tunnel ends with this process
            link = await self.log_in(keys, "op")
            return link, await say_hello(link)
        try:
            # After this, the ssh process ends when the background process closes the socket.
            held = await held_links.log_in(
                self.sock, route.text, route.peer, keys, "op", route.host.pub, LOGIN_TIMEOUT_S
            )
            self._require_host(held.link)
        except BaseException:
            self.release()
            raise
        return held

    def _require_host(self, link: Link) -> None:
        if link.login.pub is None or id_text(node_id(link.login.pub)) != self.route.host.id:
            link.abort()
            raise Refused("host_key", f"{self.route.text}: another node responds there")


async def say_hello(link: Link) -> Hello:
    """Returns the agent's description of itself. Closes the link if that fails."""
    try:
        return await link.call(HELLO, Empty(), LOGIN_TIMEOUT_S)
    except BaseException:
        link.abort()
        raise


def routes_to(hosts: Sequence[KnownHost]) -> list[Route]:
    """Returns a limited number of direct routes to the hosts, followed by their ssh routes."""
    direct = [Route(host, addr) for host in hosts for addr in host.addrs]
    over_ssh = [Route(host, None) for host in hosts if host.login and host.addr]
    return direct[:DIRECT_ROUTES_MAX] + over_ssh[:SSH_ROUTES_MAX]


def is_refusal(error: QuarterdeckError) -> bool:
    """Returns True if the expected host rejected the login, so that another route to that host wouldn't help."""
    return isinstance(error, Refused) and error.code not in ("host_key", "busy")


async def is_agent_reachable_by_ssh(host: KnownHost) -> bool:
    """Returns True if the host's agent can be reached through the host's ssh login."""
    try:
        opened = await Route(host, None).open()
        opened.close()
    except QuarterdeckError as error:
        logger.debug("host %s: no agent through ssh (%s)", host.name, type(error).__name__)
        return False
    return True


async def open_fastest_route(routes: Sequence[Route], failures: dict[Route, QuarterdeckError]) -> OpenRoute:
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


type Attempt = Callable[[], Coroutine[Any, Any, OpenRoute]]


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
