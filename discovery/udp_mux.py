"""One UDP socket for several gossip pools, on the same port number as the TCP socket for SSH.

A datagram goes to the pools whose keyring has its key id. That id is one byte of a hash, so two pools may share it;
then each tries. Pools can be attached and detached while the port stays open. Refused datagrams come back from the
socket's error queue (Linux, IP_RECVERR) with the refusing address, but not with the sending pool, so all pools are
informed. A refusal is only a hint, which `swim` checks.
"""

import asyncio
import errno
import logging
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable
from typing import Protocol

from discovery.error_log import log_and_ignore
from discovery.errors import LocalError
from discovery.ip_mapping import ANY_ADDRESS, map_ipv4, unmap_ipv4
from discovery.member import Addr
from discovery.seal import OVERHEAD, Forged, IncompatibleVersion, Opener, SealError, UnknownKey, packet_key_id

logger = logging.getLogger(__name__)

RECEIVE_BATCH = 64
SOCKET_BUFFER_BYTES = 1 << 20
_BIND_ATTEMPTS = 32

_IP_RECVERR = 11
_IP_FREEBIND = 15
_IPV6_RECVERR = 25
_ORIGIN_ICMP = (2, 3)
_EXTENDED_ERR = struct.Struct("=IBBBBII")


def bind_pair(host: str, port: int, *, early: bool = False) -> tuple[socket.socket, socket.socket]:
    """Returns (udp, tcp): two bound, non-blocking sockets on the same port number; port 0 picks a free one.

    `::` means all addresses of both families, or of IPv4 alone on a host without IPv6. Raises LocalError if the address or
    port isn't available. With `early`, the address needn't be assigned to this host yet; the sockets start to work once it
    is.
    """
    if host in ANY_ADDRESS:
        with log_and_ignore(logger, "binding to IPv6", _FamilyMissing):
            return _bind_pair("::", port)
        host = "0.0.0.0"
    return _bind_pair(host, port, early)


class _FamilyMissing(LocalError):
    """The host doesn't support the requested address family, or doesn't have the address."""


def _bind_pair(host: str, port: int, early: bool = False) -> tuple[socket.socket, socket.socket]:
    try:
        info = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
    except socket.gaierror as error:
        raise LocalError(f"bind {host}: {error.strerror or error}; use an address of this host") from error
    family, _, _, _, target = info
    for _ in range(_BIND_ATTEMPTS):
        sockets: list[socket.socket] = []
        try:
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                sock = socket.socket(family, kind)
                sockets.append(sock)
                if early:
                    with log_and_ignore(logger, "setting IP_FREEBIND", OSError):
                        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
                if family == socket.AF_INET6:
                    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host not in ANY_ADDRESS)
            tcp, udp = sockets
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind(target)
            udp.bind((target[0], tcp.getsockname()[1], *target[2:]))
        except OSError as error:
            for sock in sockets:
                sock.close()
            if error.errno == errno.EADDRINUSE and port == 0:
                continue  # The kernel chose a TCP port whose UDP counterpart is in use.
            raise _bind_error(error, host, port) from error

        tcp.setblocking(False)
        _configure_udp(udp)
        return udp, tcp
    raise LocalError("no port is free for both UDP and TCP; choose one with --port")


def _bind_error(error: OSError, host: str, port: int) -> LocalError:
    if error.errno == errno.EADDRINUSE:
        return LocalError(
            f"port {port}: already in use; stop the program that uses it, or choose another port with --port"
        )
    error_type = _FamilyMissing if error.errno in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL) else LocalError
    return error_type(
        f"bind {host} port {port}: {error.strerror}; use an address and port that this user may bind"
    )


def _configure_udp(udp: socket.socket) -> None:
    udp.setblocking(False)
    with log_and_ignore(logger, "setting SO_RCVBUF", OSError):
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
    with log_and_ignore(logger, "setting IP_RECVERR", OSError):
        udp.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)
    if udp.family == socket.AF_INET6:
        with log_and_ignore(logger, "setting IPV6_RECVERR", OSError):
            udp.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVERR, 1)


class Receiver(Protocol):
    """The interface through which `UdpMux` delivers datagrams to a gossip pool."""

    opener: Opener

    def receive(self, body: bytes, sender: int, addr: Addr, now: float) -> None:
        """Handles one decrypted datagram of this pool. `flush` follows after the batch."""

    def on_refused(self, addr: Addr, now: float) -> None:
        """Handles an ICMP "port unreachable" for `addr`. `flush` is called afterwards."""

    def flush(self) -> None:
        """Performs the actions, such as sending replies, that `receive` and `on_refused` have queued."""


class UdpMux:
    """Shares one UDP port among gossip pools. All calls and callbacks happen on the event loop's thread.

    `on_incompatible(addr, theirs, ours)` reports a datagram of another wire version, once for all pools. `counters` has
    the datagrams that no pool could open, by reason code, and failed sends.

    A node that is bound to specific addresses has a socket for each (`add_socket`). `source_for(host)` then returns the
    address from which to send to a host, or None for a host to which this node must not talk.
    """

    def __init__(
        self,
        sock: socket.socket,
        *,
        on_incompatible: Callable[[Addr, int, int], None],
        source_for: Callable[[str], str | None] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.counters: Counter[str] = Counter()
        self.is_expected: Callable[[bytes], bool] = lambda packet: False
        """Returns True for a datagram of a pool that this node knows, but hasn't joined. It is dropped and not counted."""
        self._sock = sock
        self._sockets = {str(sock.getsockname()[0]): sock}
        """All sockets by their address, `sock` included."""
        self._source_for = source_for
        self._on_incompatible = on_incompatible
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._pools: tuple[Receiver, ...] = ()
        self._closed = False

    def attach(self, pool: Receiver) -> None:
        """Starts to deliver datagrams to this pool."""
        if self._closed:
            raise LocalError("this port is closed")
        if pool in self._pools:
            return
        if not self._pools:
            for sock in self._sockets.values():
                self._loop.add_reader(sock.fileno(), self._on_readable, sock)
        self._pools = (*self._pools, pool)

    def detach(self, pool: Receiver) -> None:
        """Stops delivering datagrams to `pool`. Those that no other pool can decrypt then count as `unknown_key`."""
        if pool not in self._pools:
            return
        self._pools = tuple(other for other in self._pools if other is not pool)
        if not self._pools:
            for sock in self._sockets.values():
                self._loop.remove_reader(sock.fileno())

    def add_socket(self, sock: socket.socket) -> None:
        """Takes ownership of a UDP socket that is bound to an additional local address."""
        self._sockets[sock.getsockname()[0]] = sock
        if self._pools:
            self._loop.add_reader(sock.fileno(), self._on_readable, sock)

    def remove_socket(self, host: str) -> None:
        """Closes the socket that is bound to the local IP address `host`."""
        sock = self._sockets.pop(host)
        if self._pools:
            self._loop.remove_reader(sock.fileno())
        sock.close()

    def may_reach(self, addr: Addr) -> bool:
        """Returns True if this node may talk to that address, by UDP and by TCP."""
        return self._source_for is None or self._source_for(addr[0]) is not None

    def close(self) -> None:
        """Closes the sockets, even if pools are still attached."""
        if not self._closed:
            self._closed = True
            for host in list(self._sockets):
                self.remove_socket(host)
            self._pools = ()

    def send(self, packet: bytes, addr: Addr) -> None:
        """Sends one datagram. A failure is counted and otherwise ignored, because any datagram may be lost."""
        if self._closed:
            return
        sock: socket.socket | None = self._sock
        if self._source_for is not None:
            sock = self._sockets.get(self._source_for(addr[0]) or "")
        if sock is None:
            return
        target = (map_ipv4(addr[0]), addr[1]) if sock.family == socket.AF_INET6 else addr
        for _ in range(2):
            try:
                sock.sendto(packet, target)
                return
            except BlockingIOError:
                self.counters["send_full"] += 1
                return
            except ConnectionRefusedError:
                # this error belongs to an earlier datagram; the present one is still unsent
                self._read_errors_soon(sock)
            except OSError as error:
                counter = f"send_{errno.errorcode.get(error.errno or 0, 'error').lower()}"
                if not self.counters[counter]:  # An unroutable address fails again at every probe.
                    logger.debug("sending to %s failed: errno %s", addr, error.errno)
                self.counters[counter] += 1
                self._read_errors_soon(sock)
                return

    def _on_readable(self, sock: socket.socket) -> None:
        """Reads a batch of datagrams, and delivers each to the gossip pool whose key decrypts it.

        Each pool that received a datagram is flushed once at the end, which sends its replies.
        """
        now = self._clock()
        pools_to_flush: list[Receiver] = []
        for _ in range(RECEIVE_BATCH):
            try:
                packet, source = sock.recvfrom(2048)
            except BlockingIOError, InterruptedError:
                break
            except OSError:
                # An ICMP error for an earlier send makes the read fail. More datagrams may still be waiting.
                if not self._read_errors(sock):
                    break
                continue
            addr = (unmap_ipv4(source[0]), source[1])
            pools = self._pools
            try:
                if len(pools) > 1:
                    pool, (sender, body) = self._open(pools, packet, now, addr)
                else:
                    pool = pools[0]
                    sender, body = pool.opener.open(packet, now, addr)
            except IncompatibleVersion as error:
                self.counters[error.code] += 1
                self._on_incompatible(addr, error.theirs, error.ours)
            except SealError as error:
                is_for_unjoined_pool = isinstance(error, UnknownKey | Forged) and self.is_expected(packet)
                if not is_for_unjoined_pool:
                    # Anyone can send datagrams, so only the first of each kind is logged.
                    if not self.counters[error.code]:
                        logger.debug("dropped a datagram from %s: %s", addr, error.code)
                    self.counters[error.code] += 1
            else:
                pool.receive(body, sender, addr, now)
                if pool not in pools_to_flush:
                    pools_to_flush.append(pool)
            # A callback may have detached the last pool.
            if not self._pools:
                break
        for pool in pools_to_flush:
            pool.flush()

    @staticmethod
    def _open(
        pools: tuple[Receiver, ...], packet: bytes, now: float, addr: Addr
    ) -> tuple[Receiver, tuple[int, bytes]]:
        """Decrypts a packet, and returns (pool, (sender id, body)). Raises the most specific SealError if no pool can."""
        key_id = packet_key_id(packet)
        if key_id is None or len(packet) < OVERHEAD:
            # The packet has another wire version or is too short, so every pool raises the same error.
            return pools[0], pools[0].opener.open(packet, now)
        refusal: SealError | None = None
        for pool in pools:
            if not pool.opener.has_key_id(key_id):
                continue
            try:
                return pool, pool.opener.open(packet, now, addr)
            except SealError as error:
                if refusal is None or isinstance(refusal, Forged):
                    refusal = error
        raise refusal or UnknownKey("sealed with a key of no pool on this node")

    def _read_errors(self, sock: socket.socket) -> bool:
        """Reads the socket's error queue, and reports each ICMP "port unreachable" to all gossip pools.

        Returns True if the queue had any entries.
        """
        if self._closed:
            return False
        refused: dict[Addr, None] = {}
        has_entries = False
        for _ in range(RECEIVE_BATCH):
            try:
                _, ancillary, _, addr = sock.recvmsg(0, 512, socket.MSG_ERRQUEUE)
            except OSError:
                break
            has_entries = True
            for _level, _kind, data in ancillary:
                if len(data) < _EXTENDED_ERR.size:
                    continue
                error_number, origin, *_ = _EXTENDED_ERR.unpack_from(data)
                if error_number == errno.ECONNREFUSED and origin in _ORIGIN_ICMP and addr:
                    refused[unmap_ipv4(addr[0]), addr[1]] = None
        if refused:
            for pool in self._pools:
                for refused_addr in refused:
                    pool.on_refused(refused_addr, self._clock())
                pool.flush()
        return has_entries

    def _read_errors_soon(self, sock: socket.socket) -> None:
        """Schedules a read of the error queue. Reading it now could re-enter a pool that is in the middle of a send."""
        self._loop.call_soon(self._read_errors, sock)
