"""One gossip pool: connects the engine `swim` and the encryption `seal` to a port and a clock.

This layer is thin: it passes opened datagrams to `swim` and carries out its effects. A refused datagram is only a hint,
which `swim` checks by a new TCP connection that is made here.
"""

from __future__ import annotations

import asyncio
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

CONNECT_TIMEOUT_S = 1.0
FIRST_BYTE_TIMEOUT_S = 0.2
"""Time for the first byte of an SSH server, which speaks first and at once."""
MAX_CONNECT_CHECKS = 64


class GossipPool:
    """Runs one `Swim` on a port that it may share. All calls and callbacks happen on the event loop's thread.

    `on_effect` receives what the pool doesn't do itself (joins, changes, evictions, push/pulls, sentinels …);
    `on_persist` starts to store the incarnation, and must not wait for the disk.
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
        """Gets messages to send over a link; the connection pool subscribes."""
        self.ssh_hellos: Topic[[SshHello]] = Topic()
        """Gets hellos to send over SSH."""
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
        """Stops at once; nothing more is sent, and the port stays open. Call `Swim.leave` before, for a goodbye."""
        if self._closed:
            return
        self._closed = True
        if self._timer:
            self._timer.cancel()
        for task in self._checks:
            task.cancel()
        self.port.detach(self)

    def rotate(self, keyring: Keyring) -> None:
        """Encrypts with this ring's first key from now on, and decrypts with any of its keys."""
        self._sealer.rotate(keyring)
        self.opener.rotate(keyring)

    def receive(self, body: bytes, sender: int, addr: Addr, now: float) -> None:
        """Handles one opened datagram from the port. `flush` follows."""
        if not self._closed:
            self.swim.receive(body, sender, addr, now)

    def on_refused(self, addr: Addr, now: float) -> None:
        """Handles a closed port at `addr` that a datagram reached. `flush` follows."""
        if not self._closed:
            self.swim.datagram_refused(addr, now)

    def flush(self) -> None:
        """Carries out the effects of `swim` and sets the timer again. Call after every direct input to `swim`."""
        if self._flushing or self._closed:
            return
        self._flushing = True
        try:
            while effects := self.swim.drain():
                for effect in effects:
                    self._carry_out(effect)
        finally:
            self._flushing = False
        self._arm()

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send(addr=addr, body=body):
                self.port.send(self._sealer.seal(body, self.opener.key_for(addr)), addr)
            case Connect(node=node, incarnation=incarnation, addrs=addrs):
                if len(self._checks) >= MAX_CONNECT_CHECKS:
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

    def _arm(self) -> None:
        at = self.swim.deadline()
        if self._closed or at == self._timer_at:
            return
        if self._timer:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_at(at, self._wake)

    def _wake(self) -> None:
        self._timer, self._timer_at = None, float("inf")
        self.swim.wake(self._clock())
        self.flush()

    async def _check_connects(self, node: int, incarnation: int, addrs: tuple[Addr, ...]) -> None:
        """Opens a new TCP connection to each address at once, and reports each result."""

        async def one(addr: Addr) -> None:
            outcome = await connect_outcome(addr) if self.port.may_reach(addr) else "error"
            self.swim.connect_result(node, incarnation, addr, outcome, self._clock())

        await asyncio.gather(*(one(a) for a in addrs))
        self.flush()


async def connect_outcome(addr: Addr) -> str:
    """Returns the result of a new TCP connection to `addr`: `open`, `refused`, or `error` (no answer in 1 s, no route).

    The links of an ending process may close a moment before its listening socket. Connections that the socket still
    accepts are reset without a byte. Such a connection proves nothing, and is tried once more.
    """
    outcome, ended = await _connect_once(addr)
    if ended:
        outcome, _ = await _connect_once(addr)
    return outcome


async def _connect_once(addr: Addr) -> tuple[str, bool]:
    """Returns the result, and True if the other side closed the connection before its first byte."""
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
        except (OSError, TimeoutError):
            return "error", False
        try:
            async with asyncio.timeout(FIRST_BYTE_TIMEOUT_S):
                return "open", not await loop.sock_recv(sock, 1)
        except TimeoutError:
            return "open", False
        except OSError:
            return "open", True
