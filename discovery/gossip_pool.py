"""Runs one gossip pool, by connecting the SWIM engine to encryption, a UDP port and the event loop.

This layer passes decrypted datagrams to the engine and executes its effects, including the TCP checks that confirm that
a process has exited.
"""

import asyncio
import logging
import socket
import time
from collections import Counter
from collections.abc import Callable

from discovery.member import Addr
from discovery.seal import Keyring, Opener, Sealer
from discovery.swim import Connect, PersistIncarnation, Send, SendOverLink, SshHello, Swim
from discovery.swim.effects import Effect
from discovery.topic import Topic
from discovery.udp_mux import UdpMux

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 1.0
FIRST_BYTE_TIMEOUT_S = 0.2
"""Time to wait for the first byte of the SSH banner, which a server sends as soon as it accepts."""
MAX_CONNECT_CHECKS = 64


class GossipPool:
    """Connects a SWIM gossip engine to a UDP port, which other pools may share. Use only on the event loop's thread.

    `on_effect` receives the engine's outputs that the pool doesn't handle itself, such as membership changes and
    requests for a full state exchange. `on_persist` receives this node's incarnation number to save, and must not wait
    for the disk.
    """

    def __init__(
        self,
        swim: Swim,
        sealer: Sealer,
        opener: Opener,
        port: UdpMux,
        *,
        on_effect: Callable[[Effect], None],
        on_persist: Callable[[int], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.swim = swim
        self.counters: Counter[str] = Counter()
        self.link_messages: Topic[[SendOverLink]] = Topic()
        """Publishes gossip that must be sent over an SSH link. The connection pool subscribes."""
        self.ssh_hellos: Topic[[SshHello]] = Topic()
        """Publishes join requests that must be sent over SSH."""
        self._sealer = sealer
        self.opener = opener
        self.port = port
        self._on_effect = on_effect
        self._on_persist = on_persist
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")
        self._checks: set[asyncio.Task[None]] = set()
        self._flushing = False
        self._closed = False

    def start(self) -> None:
        """Starts to receive datagrams and to run timers."""
        self.port.attach(self)
        self.flush()

    def close(self) -> None:
        """Stops the pool at once, and leaves the port open. For a graceful leave, call `Swim.leave` first."""
        if self._closed:
            return
        self._closed = True
        if self._timer:
            self._timer.cancel()
        for task in self._checks:
            task.cancel()
        self.port.detach(self)

    def rotate(self, keyring: Keyring) -> None:
        """Replaces the key ring. Its first key encrypts from now on, and any of its keys can decrypt."""
        self._sealer.rotate(keyring)
        self.opener.rotate(keyring)

    def receive(self, body: bytes, sender: int, addr: Addr, now: float) -> None:
        """Passes a decrypted datagram to the engine. The caller must call `flush` afterwards."""
        if not self._closed:
            self.swim.receive(body, sender, addr, now)

    def on_refused(self, addr: Addr, now: float) -> None:
        """Passes an ICMP "port unreachable" for `addr` to the engine. The caller must call `flush` afterwards."""
        if not self._closed:
            self.swim.datagram_refused(addr, now)

    def flush(self) -> None:
        """Executes the SWIM engine's pending actions, such as sending datagrams, and reschedules its timer.

        Call this after calling any input method of `self.swim` directly.
        """
        if self._flushing or self._closed:
            return
        self._flushing = True
        try:
            while effects := self.swim.drain():
                for effect in effects:
                    self._apply_effect(effect)
        finally:
            self._flushing = False
        self._schedule_wake()

    def _apply_effect(self, effect: Effect) -> None:
        match effect:
            case Send(addr=addr, body=body):
                self.port.send(self._sealer.seal(body, self.opener.key_for(addr)), addr)
            case Connect(node=node, incarnation=incarnation, addrs=addrs):
                if len(self._checks) >= MAX_CONNECT_CHECKS:
                    logger.debug("skipping the TCP check of %016x: too many in progress", node)
                    self.counters["connect_check_dropped"] += 1
                    return
                task = self._loop.create_task(self._check_connects(node, incarnation, addrs))
                self._checks.add(task)
                task.add_done_callback(self._checks.discard)
            case SendOverLink():
                self.link_messages.publish(effect)
            case SshHello(addr=addr):
                if self.port.may_reach(addr):
                    self.ssh_hellos.publish(effect)
            case PersistIncarnation(incarnation=incarnation):
                self._on_persist(incarnation)
            case _:
                self._on_effect(effect)

    def _schedule_wake(self) -> None:
        deadline = self.swim.deadline()
        if self._closed or deadline == self._timer_at:
            return
        if self._timer:
            self._timer.cancel()
        self._timer_at = deadline
        self._timer = self._loop.call_at(deadline, self._wake)

    def _wake(self) -> None:
        self._timer = None
        self._timer_at = float("inf")
        self.swim.wake(self._clock())
        self.flush()

    async def _check_connects(self, node: int, incarnation: int, addrs: tuple[Addr, ...]) -> None:
        """Tests whether a node still runs by connecting to all `addrs` by TCP, and passes each result to the engine."""

        async def check(addr: Addr) -> None:
            outcome = await connect_outcome(addr) if self.port.may_reach(addr) else "error"
            logger.debug("TCP check of %016x at %s: %s", node, addr, outcome)
            self.swim.connect_result(node, incarnation, addr, outcome, self._clock())

        await asyncio.gather(*(check(addr) for addr in addrs))
        self.flush()


async def connect_outcome(addr: Addr) -> str:
    """Tries a TCP connection to `addr`. Returns `open`, `refused`, or `error` (no route, or no response in 1 s).

    If the peer accepts the connection but closes it without sending anything, it is tried once more. The listening
    socket of an exiting process can briefly behave like that, so it doesn't prove that the process is alive.
    """
    outcome, closed_early = await _connect_once(addr)
    if closed_early:
        outcome, _ = await _connect_once(addr)
    return outcome


async def _connect_once(addr: Addr) -> tuple[str, bool]:
    """Returns (outcome, closed_early), where `closed_early` is True if the peer closed before sending a byte."""
    loop = asyncio.get_running_loop()
    family = socket.AF_INET6 if ":" in addr[0] else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as sock:
        sock.setblocking(False)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await loop.sock_connect(sock, addr)
        except ConnectionRefusedError:
            return "refused", False
        except ConnectionError:
            return "error", True
        except OSError, TimeoutError:
            return "error", False
        try:
            async with asyncio.timeout(FIRST_BYTE_TIMEOUT_S):
                return "open", not await loop.sock_recv(sock, 1)
        except TimeoutError:
            return "open", False
        except OSError:
            return "open", True
