"""Relaying: copies bytes between a caller and a member that the caller can't dial but this node reaches.

A caller names a member by its id, never a host or a port. The bytes go to an address that this member advertises, if an
SSH server answers there, or over a link that the member keeps to this node. They are an SSH connection in which caller
and member prove their keys to each other: this node can cut it, but not read it.

Refusals, each counted as `relay_CODE`: `login` this login may not · `unknown` no current member ·
`full` too many tunnels · `share` too many tunnels of this login · `no_route` the member can't be reached from here.
Also counted: `relay_idle`, closed without a byte for `idle_s`.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from agent.mesh.network.happy_eyeballs import AllFailed, first_success
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.links import Handler, IdleTimeout, Link, SocketStream, Tunnel, TunnelMethod, splice
from discovery.links.ssh_channel import set_tcp_options
from discovery.links.tunnel import Stream
from discovery.member import Addr, Member, addr_text
from discovery.nat import is_behind_nat

CONNECT_TIMEOUT_S = 1.5
"""For all addresses of a member together, up to the banner of its SSH server."""
HEAD_START_S = 0.1
HELD_LINK_TIMEOUT_S = 3.0
SSH_BANNER = b"SSH-2.0-"

_NODE_ID = re.compile(r"[0-9a-f]{16}")


class RelayLimits(msgspec.Struct, frozen=True):
    """Limits on what a relay does for others."""

    max_tunnels: int = 256
    max_tunnels_per_login: int = 16
    """A login is counted by its key."""
    bytes_per_s: float = 20e6
    """For each direction of a tunnel."""
    idle_s: float = 120.0


class Relay:
    """Serves the methods `relay` and `arrive` of one node.

    `find(id)` returns a member of any mesh in view.
    `open_link(id)` returns an open link with that member of this node's own mesh. `accept_socket(sock, addr)` gives a
    connection to this node's own listener.
    """

    def __init__(
        self,
        *,
        name: str,
        mesh: str,
        find: Callable[[int], Member | None],
        usable_addrs: Callable[[Member], list[Addr]],
        open_link: Callable[[int], Link | None],
        accept_socket: Callable[[socket.socket, Addr], str | None],
        limits: RelayLimits | None = None,
    ) -> None:
        self._name = name
        self._mesh = mesh
        self._find = find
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
        return {"relay": TunnelMethod(self._relay), "arrive": TunnelMethod(self._arrive)}

    async def close(self) -> None:
        """Closes every tunnel."""
        self._closing = True
        for task in self.tunnels:
            task.cancel()
        await asyncio.gather(*self.tunnels, return_exceptions=True)

    # --- calls from callers

    async def _relay(self, link: Link, params: Any, tunnel: Tunnel) -> None:
        """Serves `{"target": id}`; with `"held": true` only over a link that the target keeps to this node. Accepts
        with `{"way": "dialled" | "held"}`."""
        target = self._authorize(link, params)
        with self._tunnel_slot(link.login.fingerprint):
            stream, way = await self._open_route(target, only_held=bool(params.get("held")))
            tunnel.accept({"way": way})
            await self._copy(tunnel, stream)

    def _authorize(self, link: Link, params: Any) -> Member:
        """Returns the member that the caller asked for, if this login may reach it."""
        login, name = link.login, self._name
        text = params.get("target") if isinstance(params, dict) else None
        if not isinstance(text, str) or not _NODE_ID.fullmatch(text):
            raise self._refusal("unknown", "not a node id: a relay connects only to members")
        member = self._find(int(text, 16))
        if member is None or not member.present:
            raise self._refusal("unknown", f"{text}: no current member of a mesh that {name} sees")
        if login.kind == "mesh" and member.record.mesh != self._mesh:
            raise self._refusal("unknown", f"{member.record.name}: no member of {self._mesh}")
        return member

    async def _open_route(self, target: Member, *, only_held: bool) -> tuple[Stream, str]:
        """Returns a stream to the target, and the way that it takes: `dialled` or `held`."""
        ways = (
            ["held"] if only_held else ["held", "dialled"] if is_behind_nat(target) else ["dialled", "held"]
        )
        failures = []
        for way in ways:
            try:
                return await (
                    self._connect(target) if way == "dialled" else self._over_held_link(target)
                ), way
            except QuarterdeckError as why:
                failures.append(str(why))
        raise self._refusal(
            "no_route", f"{self._name} can't reach {target.record.name}: {', and '.join(failures)}"
        )

    async def _over_held_link(self, target: Member) -> Tunnel:
        if (held := self._open_link(target.id)) is None:
            raise Unreachable(f"it has no open link to {self._name}")
        try:
            return await held.tunnel("arrive", {}, HELD_LINK_TIMEOUT_S)
        except QuarterdeckError as why:
            raise Unreachable(f"through its own link: {why}") from why

    async def _connect(self, target: Member) -> SocketStream:
        addrs = self._usable_addrs(target)
        if not addrs:
            raise Unreachable("has no address that this node can connect to")
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return await first_success(
                    [lambda addr=addr: _connect_ssh(addr) for addr in addrs],  # type: ignore[misc]
                    head_start_s=HEAD_START_S,
                    dispose=lambda stream: stream.close(),
                )
        except AllFailed as why:
            raise why.errors[-1] from why
        except TimeoutError as why:
            raise Unreachable(f"no answer within {CONNECT_TIMEOUT_S:g} s") from why

    # --- calls from relays

    async def _arrive(self, link: Link, params: Any, tunnel: Tunnel) -> None:
        """Takes a caller that a member relays to this node. The listener sees a connection from that member's
        address."""
        login = link.login
        member = self._find(login.node) if login.kind == "member" and login.node is not None else None
        if member is None or member.record.mesh != self._mesh or member.record.pub != login.pub:
            raise self._refusal(
                "login", f"only a member of {self._mesh} may relay connections to {self._name}"
            )
        with self._tunnel_slot(None):
            ours, theirs = socket.socketpair()
            code = self._accept_socket(theirs, link.addr)
            if code is not None:
                ours.close()
                raise self._refusal("full", f"{self._name} accepts no connection now ({code})")
            tunnel.accept()
            await self._copy(tunnel, SocketStream(ours))

    # --- tunnels

    @contextlib.contextmanager
    def _tunnel_slot(self, login: str | None) -> Iterator[None]:
        """Counts one tunnel while it is open, within the limits of the node and of this login."""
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
            self.counters["relay_idle"] += 1

    def _refusal(self, code: str, sentence: str) -> Refused:
        self.counters[f"relay_{code}"] += 1
        return Refused(code, sentence)


async def _connect_ssh(addr: Addr) -> SocketStream:
    """Returns a connection to this address on which an SSH server has sent its banner. Raises Unreachable for anything
    else."""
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
        return SocketStream(sock, first=received)
    except OSError as why:
        sock.close()
        raise Unreachable(f"{addr_text(addr)}: {why.strerror or why}") from why
    except BaseException:
        sock.close()
        raise
