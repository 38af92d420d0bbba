"""A network in memory. It carries the agents' real datagrams and frames, and replaces only UDP, TCP and SSH."""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections import Counter, deque
from collections.abc import Mapping, Sequence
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

OFFICE = ("198.51.100.7", 50000)
"""Source address of all connections."""
MODULES_THAT_DIAL = (
    "agent.mesh.network.duplicate_identity",
    "agent.mesh.network.happy_eyeballs",
    "agent.mesh.network.relay_dialer",
    "agent.mesh.network.ssh_join",
    "tui.client.routes",
    "tui.client.client",
    "tui.client.connect",
    "discovery.links",  # last, because the other modules import the function from here
)


class Network:
    """Connects the ports of the running nodes. Every port can reach every other."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.ports: dict[Addr, Port] = {}
        self.file_numbers = itertools.count(1)
        self._sessions = itertools.count(1)

    def install(self, patch: pytest.MonkeyPatch) -> None:
        for module in MODULES_THAT_DIAL:
            patch.setattr(f"{module}.dial", self.dial)
        patch.setattr("discovery.gossip_pool.connect_outcome", self.connect_outcome)
        patch.setattr(Listener, "serve", lambda listener, methods: setattr(listener, "methods", methods))

    async def connect_outcome(self, addr: Addr) -> str:
        return "open" if addr in self.ports else "refused"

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
        await asyncio.sleep(0)
        port = self.ports.get((addr[0], addr[1]))
        if port is None or port.listener is None:
            raise Unreachable(f"{addr}: connection refused")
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
        client_end = _Wire(session_id)
        server_end = _Wire(session_id)
        client = Link(client_end, host, addr, methods or {}, Limits(), Counter(), dialled=True)
        server = Link(server_end, login, OFFICE, listener.methods, Limits(), Counter(), dialled=False)
        client_end.peer = server
        server_end.peer = client
        listener.links.add(server)
        server.on_close(lambda: listener.links.discard(server))
        listener.on_link(server)
        return client


class Port:
    """The port of one agent. It has the methods that `UdpMux` calls on a socket."""

    family = socket.AF_INET

    def __init__(self, network: Network, addr: Addr, host_key: Identity) -> None:
        self.host_key = host_key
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
        if receiver is not None:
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

    def __init__(self, session_id: bytes) -> None:
        self._session_id = session_id

    def session_id(self) -> bytes:
        return self._session_id

    def write(self, data: bytes | bytearray) -> None:
        asyncio.get_running_loop().call_soon(self._deliver, bytes(data))

    def _deliver(self, data: bytes) -> None:
        if not self.peer.closed:
            self.peer.data_received(data)

    def close(self, code: str) -> None:
        asyncio.get_running_loop().call_soon(self.peer.on_lost, code)
        asyncio.get_running_loop().call_soon(self.peer.abort)

    def abort(self) -> None:
        asyncio.get_running_loop().call_soon(self.peer.on_lost, "closed")

    def unsent(self) -> int:
        return 0

    def watch_host(self, on: bool) -> None:
        pass

    def silent_s(self) -> float:
        return 0.0


@lru_cache
def public_line(pub: bytes) -> str:
    """Returns a public key in OpenSSH's format. The checks need the same few lines thousands of times."""
    return openssh_line(pub)


def _offered_line(identity: Identity | Sequence[Any]) -> str:
    """Returns the first public key of the argument `identity` of `dial`."""
    if isinstance(identity, Identity):
        return public_line(identity.pub)
    return key_line(asyncssh.load_keypairs(identity)[0].public_data)
