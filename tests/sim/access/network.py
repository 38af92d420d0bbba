"""A network in memory. It carries the agents' real datagrams and frames, and replaces only UDP, TCP and SSH."""

import asyncio
import contextlib
import io
import itertools
import socket
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import asyncssh
import pytest

from discovery.errors import Refused, Unreachable
from discovery.identity import Identity, openssh_line
from discovery.links import Handler, Link, Listener, Login, key_line
from discovery.links.limits import Limits
from discovery.member import Addr
from discovery.sshkey import pub_fingerprint
from tests.sim.access.clock import SimulatedLoop
from tui.client.dial.routes import OpenRoute, Route

OFFICE = ("198.51.100.7", 50000)
"""Source address of all connections."""
UNREACHABLE_AFTER_S = 1.0
MODULES_THAT_DIAL = (
    "agent.mesh.admission.catch_up",
    "agent.mesh.network.duplicate_identity",
    "agent.mesh.network.happy_eyeballs",
    "agent.mesh.network.relay_dialer",
    "agent.mesh.network.ssh_join",
    "tui.client.dial.routes",
    "tui.client.client",
    "tui.client.dial.connect",
    "discovery.links",  # last, because the other modules import the function from here
)


@dataclass(eq=False)
class Place:
    """A machine's position in the network."""

    hostname: str
    side: int | None = None
    """The side of a partition. A machine without a side reaches all others."""

    def reaches(self, other: Place) -> bool:
        return None in (self.side, other.side) or self.side == other.side

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Runs the block, and all tasks that it starts, on this machine."""
        token = HERE.set(self)
        try:
            yield
        finally:
            HERE.reset(token)


HERE: ContextVar[Place] = ContextVar("place")
"""The machine on which the current code runs."""


class Network:
    """Connects the ports of the running nodes."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.ports: dict[Addr, Port] = {}
        self.file_numbers = itertools.count(1)
        self._sessions = itertools.count(1)
        self._links: dict[Link, tuple[Place, Place]] = {}

    def install(self, patch: pytest.MonkeyPatch) -> None:
        for module in MODULES_THAT_DIAL:
            patch.setattr(f"{module}.dial", self.dial)
        patch.setattr("discovery.gossip_pool.connect_outcome", self.connect_outcome)
        patch.setattr(Route, "open", lambda route: self._open_route(route))
        patch.setattr(Listener, "serve", lambda listener, methods: setattr(listener, "methods", methods))

    async def connect_outcome(self, addr: Addr) -> str:
        port = self.ports.get(addr)
        if port is None:
            return "refused"
        return "open" if HERE.get().reaches(port.place) else "timeout"

    async def _open_route(self, route: Route) -> OpenRoute:
        """Only direct routes work. The socket is a placeholder, because `dial` connects by address."""
        if route.addr is None:
            raise Unreachable(f"{route.text}: not simulated")
        await self._reach(route.addr)
        return OpenRoute(route, io.BytesIO(), lambda: None)

    async def _reach(self, addr: Addr) -> Port:
        await asyncio.sleep(0)
        port = self.ports.get((addr[0], addr[1]))
        if port is None or port.listener is None:
            raise Unreachable(f"{addr}: connection refused")
        if not HERE.get().reaches(port.place):
            await asyncio.sleep(UNREACHABLE_AFTER_S)
            raise Unreachable(f"{addr}: no route to host")
        return port

    def break_severed_links(self) -> None:
        """Ends the connections between machines that no longer reach each other."""
        for link, (one, other) in list(self._links.items()):
            if not one.reaches(other):
                with one.entered():
                    self.loop.call_soon(link.abort)

    async def dial(
        self,
        addr: Addr,
        *,
        identity: Identity | Sequence[Any],
        username: str,
        expect_pub: bytes | None,
        methods: Mapping[str, Handler] | None = None,
        mesh_keys: Sequence[bytes] = (),
        **options: object,
    ) -> Link:
        """Does what `discovery.links.dial` does. The listener's real `authorise` decides on the login."""
        port = await self._reach(addr)
        listener = port.listener
        host_key = port.host_key
        if expect_pub not in (None, host_key.pub):
            raise Refused("host_key", f"{addr} has a different host key")
        login = listener.authorise(_offered_line(identity), username, OFFICE)
        shares_mesh_key = not set(mesh_keys).isdisjoint(listener.mesh_keys())
        if login is None or (login.kind == "member" and not shares_mesh_key):
            raise Refused("login", f"{addr} does not accept the key")
        kind = "backbone" if username == "backbone" else "member"
        host = Login(
            kind,
            host_key.id,
            host_key.pub,
            pub_fingerprint(host_key.pub),
            None,
            public_line(host_key.pub),
            has_proven_mesh_key=shares_mesh_key,
        )
        session_id = next(self._sessions).to_bytes(8, "big")
        client_end = _Wire(session_id, port.place)
        server_end = _Wire(session_id, HERE.get())
        client = Link(client_end, host, addr, _served(methods or {}), Limits(), Counter(), dialled=True)
        server = Link(
            server_end, login, OFFICE, _served(listener.methods), Limits(), Counter(), dialled=False
        )
        client_end.peer = server
        server_end.peer = client
        listener.links.add(server)
        server.on_close(lambda: listener.links.discard(server))
        self._links[client] = (HERE.get(), port.place)
        client.on_close(lambda: self._links.pop(client))
        with port.place.entered():
            listener.on_link(server)
        return client


class Port:
    """The port of one agent. It has the methods that `UdpMux` calls on a socket."""

    family = socket.AF_INET

    def __init__(self, network: Network, addr: Addr, host_key: Identity) -> None:
        self.host_key = host_key
        self.place = HERE.get()
        self.listener: Listener | None = None
        self._network = network
        self._addr = addr
        self._file_number = next(network.file_numbers)
        self._received: deque[tuple[bytes, Addr]] = deque()
        network.ports[addr] = self

    def getsockname(self) -> Addr:
        return self._addr

    def fileno(self) -> int:
        return self._file_number

    def sendto(self, packet: bytes, addr: Addr) -> None:
        receiver = self._network.ports.get(addr)
        if receiver is not None and self.place.reaches(receiver.place):
            with receiver.place.entered():
                self._network.loop.call_soon(receiver._deliver, packet, self._addr)

    def _deliver(self, packet: bytes, sender: Addr) -> None:
        on_readable = self._network.loop.readers.get(self._file_number)
        if on_readable is not None:
            self._received.append((packet, sender))
            on_readable()

    def recvfrom(self, size: int) -> tuple[bytes, Addr]:
        if not self._received:
            raise BlockingIOError
        return self._received.popleft()

    def close(self) -> None:
        self._network.ports.pop(self._addr, None)


class _Wire:
    """One direction of a connection; see `discovery.links.link.Wire`."""

    peer: Link

    def __init__(self, session_id: bytes, destination: Place) -> None:
        self._session_id = session_id
        self._destination = destination

    def session_id(self) -> bytes:
        return self._session_id

    def write(self, data: bytes | bytearray) -> None:
        self._at_destination(self._deliver, bytes(data))

    def _at_destination(self, callback: Callable[..., None], *arguments: object) -> None:
        with self._destination.entered():
            asyncio.get_running_loop().call_soon(callback, *arguments)

    def _deliver(self, data: bytes) -> None:
        if not self.peer.closed:
            self.peer.data_received(data)

    def close(self, code: str) -> None:
        self._at_destination(self.peer.on_lost, code)
        self._at_destination(self.peer.abort)

    def abort(self) -> None:
        self._at_destination(self.peer.on_lost, "closed")

    def unsent(self) -> int:
        return 0

    def watch_host(self, on: bool) -> None:
        pass

    def silent_s(self) -> float:
        return 0.0


def _served(methods: Mapping[str, Handler]) -> dict[str, Handler]:
    """Leaves out relaying, which needs real sockets."""
    return {name: handler for name, handler in methods.items() if name != "relay"}


@lru_cache
def public_line(pub: bytes) -> str:
    """Returns a public key in OpenSSH's format. The checks need the same few lines thousands of times."""
    return openssh_line(pub)


def _offered_line(identity: Identity | Sequence[Any]) -> str:
    """Returns the first public key of the argument `identity` of `dial`."""
    if isinstance(identity, Identity):
        return public_line(identity.pub)
    return key_line(asyncssh.load_keypairs(identity)[0].public_data)
