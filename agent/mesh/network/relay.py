"""Relays connections to members that the caller can't dial, but that this node can reach.

The caller names a member by id, never by host or port. The relay connects to one of the member's advertised addresses,
if an agent responds there, or uses a link that the member keeps open. The relayed bytes are an end-to-end SSH
connection, which the relay can interrupt but not read.

The publisher of another mesh is a valid target even if that mesh shares only its node counts. An operator's request for
a publisher is forwarded once, to a gateway of this mesh, because only nodes on the backbone have links to other meshes.

Refusals and timeouts are counted as `relay_CODE`:

- `login`: the login isn't allowed to relay.
- `unknown`: the target isn't a current member.
- `full`: the node has too many tunnels.
- `share`: the login has too many tunnels.
- `no_route`: this node can't reach the target.
- `idle`: a tunnel was closed after `idle_s` without data.
"""

import asyncio
import contextlib
import logging
import re
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Any, Protocol

import msgspec

from agent.mesh.network.happy_eyeballs import AllFailed, first_success
from agent.protocol.api.relay import ARRIVE, RELAY, RelayRequest, RelayResponse, Way
from agent.protocol.rights import READERS
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.identity import id_text
from discovery.links import Handler, IdleTimeout, Link, Login, SocketStream, Tunnel, TunnelHandler, splice
from discovery.links.tcp_options import TcpTimeout, set_tcp_options
from discovery.links.tunnel import Stream
from discovery.member import Addr, Member, addr_text
from discovery.nat import is_behind_nat
from discovery.rpc import Empty

logger = logging.getLogger(__name__)


CONNECT_TIMEOUT_S = 1.5
"""Total time allowed for connecting to any of a member's addresses and receiving its SSH banner."""
HEAD_START_S = 0.1
HELD_LINK_TIMEOUT_S = 3.0
FORWARD_TIMEOUT_S = 4.0
"""Total time allowed for forwarding a request through gateways. It leaves time to dial within the caller's 6 s."""
FORWARD_HEAD_START_S = 0.4
SSH_BANNER = b"SSH-2.0-AsyncSSH"
"""The prefix of the SSH banner that agents send.

A member can advertise any address. If a relay accepted other SSH servers, it could be used to reach the sshd of a host
that refuses `connect`.
"""

_NODE_ID = re.compile(r"[0-9a-f]{16}")
_NOT_A_NODE_ID = "not a node id: a relay connects only to members"


class RelayLimits(msgspec.Struct, frozen=True):
    """Limits on the number, bandwidth and idle time of relayed connections."""

    max_tunnels: int = 256
    max_tunnels_per_login: int = 16
    """Maximum number of tunnels for all logins with the same key."""
    bytes_per_s: float = 20e6
    """Bandwidth limit for each direction of a tunnel."""
    idle_s: float = 120.0


class OtherMeshes(Protocol):
    """The interface through which a relay finds routes to other meshes; see `agent.mesh.federation.publisher_routes`."""

    async def find_publisher(self, node: int) -> Member | None: ...
    def backbone_link(self, node: int) -> Link | None: ...
    def is_backbone_member(self, node: int) -> bool: ...
    def next_hops(self) -> list[Member]: ...
    async def link_to(self, hop: Member) -> Link: ...


class Relay:
    """Serves the RPC methods `relay`, which opens a tunnel to a member, and `arrive`, which accepts a relayed connection.

    `find(id)` returns a member of any visible mesh. `open_link(id)` returns an open link to a member of this mesh.
    `accept_socket(sock, addr)` passes a connection to this node's SSH listener.
    """

    def __init__(
        self,
        *,
        name: str,
        mesh: str,
        find: Callable[[int], Member | None],
        other_meshes: OtherMeshes,
        usable_addrs: Callable[[Member], list[Addr]],
        open_link: Callable[[int], Link | None],
        accept_socket: Callable[[socket.socket, Addr], str | None],
        limits: RelayLimits | None = None,
    ) -> None:
        self._name = name
        self._mesh = mesh
        self._find = find
        self._other_meshes = other_meshes
        self._usable_addrs = usable_addrs
        self._open_link = open_link
        self._accept_socket = accept_socket
        self._limits = limits or RelayLimits()
        self.counters: Counter[str] = Counter()
        """Refusals and closed tunnels, by code."""
        self._tunnels_by_login: Counter[str] = Counter()
        self.tunnels: set[asyncio.Task[Any]] = set()
        """The task of each open tunnel."""
        self._closing = False

    def methods(self) -> Mapping[str, Handler]:
        return {RELAY.name: TunnelHandler(self._relay), **ARRIVE.serve(self._arrive)}

    async def close(self) -> None:
        """Closes every tunnel."""
        self._closing = True
        for task in self.tunnels:
            task.cancel()
        # The link that serves a tunnel logs the errors of its task.
        await asyncio.gather(*self.tunnels, return_exceptions=True)

    # --- relaying for a caller

    async def _relay(self, link: Link, params: object, tunnel: Tunnel) -> None:
        # Decoded here, so that a request for a host or port is refused and counted like any other unknown target.
        try:
            request = RELAY.decode_request(params)
        except RemoteError as error:
            raise self._refusal("unknown", _NOT_A_NODE_ID) from error
        target = await self._authorize(link, request["target"])
        routes = self._choose_routes(link.login, target, only_held=request.get("held", False))
        with self._tunnel_slot(link.login.fingerprint):
            stream, route = await self._open_route(target, routes)
            logger.debug("relaying a %s login to %s: %s", link.login.kind, target.record.name, route)
            tunnel.accept(RelayResponse(way=route))
            await self._copy(tunnel, stream)

    async def _authorize(self, link: Link, target_id: str) -> Member:
        """Returns the requested target member.

        Raises Refused `unknown` if it isn't running, or this login may not reach it.
        """
        if not _NODE_ID.fullmatch(target_id):
            raise self._refusal("unknown", _NOT_A_NODE_ID)
        node = int(target_id, 16)
        is_foreign_caller = link.login.kind == "mesh"
        member = self._find(node)
        if member is None and not is_foreign_caller:
            member = await self._other_meshes.find_publisher(node)
        if member is None or not member.present:
            raise self._refusal(
                "unknown", f"{target_id}: not a current member of a mesh that {self._name} sees"
            )
        if is_foreign_caller and member.record.mesh != self._mesh:
            raise self._refusal("unknown", f"{member.record.name}: not a member of {self._mesh}")
        return member

    def _choose_routes(self, login: Login, target: Member, *, only_held: bool) -> list[Way]:
        """Returns the ways in which this relay should try to reach `target`, best first.

        `held` uses a connection that is already open, `dialled` opens a new one, and `forwarded` goes through a
        gateway. With `only_held`, no other way than `held` is tried.
        """
        if only_held:
            return ["held"]
        is_other_mesh = target.record.mesh != self._mesh
        # Only requests of operators are forwarded. The next hop sees a member, so no request can loop.
        if is_other_mesh and login.kind in READERS:
            # Dialling comes last: a private address of another site may belong to a different host here.
            return ["held", "forwarded", "dialled"]
        if is_other_mesh or is_behind_nat(target):
            return ["held", "dialled"]
        return ["dialled", "held"]

    async def _open_route(self, target: Member, routes: list[Way]) -> tuple[Stream, Way]:
        """Tries the routes in order, and returns (stream, route) for the first that works. Raises Refused `no_route`."""
        openers: dict[Way, Callable[[Member], Awaitable[Stream]]] = {
            "dialled": self._connect,
            "held": self._over_held_link,
            "forwarded": self._forward,
        }
        failures = []
        for route in routes:
            try:
                return await openers[route](target), route
            except QuarterdeckError as error:
                logger.debug("no %s route to %s: %s", route, target.record.name, type(error).__name__)
                failures.append(str(error))
        raise self._refusal(
            "no_route", f"{self._name} can't reach {target.record.name}: {', and '.join(failures)}"
        )

    async def _forward(self, target: Member) -> Tunnel:
        """Returns a tunnel to a node of another mesh. It runs through one of our hosts that is connected to other meshes."""

        async def tunnel_through(hop: Member) -> Tunnel:
            link = await self._other_meshes.link_to(hop)
            return await link.tunnel(RELAY, RelayRequest(target=id_text(target.id)), FORWARD_TIMEOUT_S)

        attempts = [partial(tunnel_through, hop) for hop in self._other_meshes.next_hops()]
        if not attempts:
            raise Unreachable(f"{self._mesh} has no other gateway")
        try:
            async with asyncio.timeout(FORWARD_TIMEOUT_S):
                return await first_success(
                    attempts, head_start_s=FORWARD_HEAD_START_S, dispose=lambda tunnel: tunnel.close()
                )
        except AllFailed as error:
            raise error.errors[-1] from error
        except TimeoutError as error:
            raise Unreachable(f"no gateway responded within {FORWARD_TIMEOUT_S:g} s") from error

    async def _over_held_link(self, target: Member) -> Tunnel:
        if target.record.mesh == self._mesh:
            held = self._open_link(target.id)
        else:
            held = self._other_meshes.backbone_link(target.id)
        if held is None:
            raise Unreachable(f"it has no open link to {self._name}")
        try:
            return await held.tunnel(ARRIVE, Empty(), HELD_LINK_TIMEOUT_S)
        except QuarterdeckError as error:
            raise Unreachable(f"through its own link: {error}") from error

    async def _connect(self, target: Member) -> SocketStream:
        addrs = self._usable_addrs(target)
        if not addrs:
            raise Unreachable("has no address that this node can connect to")
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return await first_success(
                    [partial(_connect_ssh, addr) for addr in addrs],
                    head_start_s=HEAD_START_S,
                    dispose=lambda stream: stream.close(),
                )
        except AllFailed as error:
            raise error.errors[-1] from error
        except TimeoutError as error:
            raise Unreachable(f"no response within {CONNECT_TIMEOUT_S:g} s") from error

    # --- accepting relayed connections

    async def _arrive(self, link: Link, request: Empty, tunnel: Tunnel) -> None:
        """Accepts a connection that another node, of this mesh or another, relays to this node.

        The listener sees a connection from the relay's address, and authenticates it like any other.
        """
        login = link.login
        if not self._may_relay_here(login):
            raise self._refusal(
                "login",
                f"only a member of {self._mesh} or of the backbone may relay connections to {self._name}",
            )
        # A node of another mesh gets one login's share, so that it can't use up the tunnels of this mesh.
        quota_key = login.fingerprint if login.kind == "backbone" else None
        with self._tunnel_slot(quota_key):
            tunnel_end, listener_end = socket.socketpair()
            code = self._accept_socket(listener_end, link.addr)
            if code is not None:
                tunnel_end.close()
                raise self._refusal("full", f"{self._name} is not accepting connections ({code})")
            tunnel.accept()
            await self._copy(tunnel, SocketStream(tunnel_end))

    def _may_relay_here(self, login: Login) -> bool:
        if login.node is None:
            return False
        if login.kind == "backbone":
            return self._other_meshes.is_backbone_member(login.node)
        member = self._find(login.node)
        if login.kind != "member" or member is None:
            return False
        return member.record.mesh == self._mesh and member.record.pub == login.pub

    # --- tunnels

    @contextlib.contextmanager
    def _tunnel_slot(self, login: str | None) -> Iterator[None]:
        """Counts one open tunnel during the block. Raises Refused if this node or this login already has too many."""
        task = asyncio.current_task()
        assert task is not None
        if self._closing or len(self.tunnels) >= self._limits.max_tunnels:
            raise self._refusal("full", f"{self._name} already relays {len(self.tunnels)} connections")
        if login is not None and self._tunnels_by_login[login] >= self._limits.max_tunnels_per_login:
            raise self._refusal(
                "share", f"{self._name} already relays {self._tunnels_by_login[login]} connections for you"
            )
        self.tunnels.add(task)
        if login is not None:
            self._tunnels_by_login[login] += 1
        try:
            yield
        finally:
            self.tunnels.discard(task)
            if login is not None:
                self._tunnels_by_login[login] -= 1
                if not self._tunnels_by_login[login]:
                    del self._tunnels_by_login[login]

    async def _copy(self, tunnel: Tunnel, stream: Stream) -> None:
        limits = self._limits
        try:
            await splice(tunnel, stream, idle_s=limits.idle_s, bytes_per_s=limits.bytes_per_s)
        except IdleTimeout:
            logger.debug("closed an idle tunnel")
            self.counters["relay_idle"] += 1

    def _refusal(self, code: str, message: str) -> Refused:
        logger.debug("relaying refused: %s", code)
        self.counters[f"relay_{code}"] += 1
        return Refused(code, message)


class _TcpStream(SocketStream):
    """Connection from a relay to its target, with the same timeouts as a link."""

    def __init__(self, sock: socket.socket, first: bytes) -> None:
        super().__init__(sock, first)
        self._timeout = TcpTimeout(sock)

    async def write(self, data: bytes) -> None:
        self._timeout.before_write()
        await super().write(data)


async def _connect_ssh(addr: Addr) -> SocketStream:
    """Connects to an address, and checks its SSH banner. Raises Unreachable unless an agent responds."""
    loop = asyncio.get_running_loop()
    family = socket.AF_INET6 if ":" in addr[0] else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        await loop.sock_connect(sock, addr)
        set_tcp_options(sock)
        received = b""
        while len(received) < len(SSH_BANNER):
            chunk = await loop.sock_recv(sock, 4096)
            if not chunk:
                raise Unreachable(f"{addr_text(addr)} closed the connection")
            received += chunk
        if not received.startswith(SSH_BANNER):
            raise Unreachable(f"{addr_text(addr)} is not a node")
        return _TcpStream(sock, first=received)
    except OSError as error:
        sock.close()
        raise Unreachable(f"{addr_text(addr)}: {error.strerror or error}") from error
    except BaseException:
        sock.close()
        raise
