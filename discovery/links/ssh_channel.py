"""Settings of asyncssh: algorithms, keys, and the channel that carries a link. Nothing is read from `~/.ssh`."""

import asyncio
import base64
import contextlib
import copy
import logging
import math
import os
import socket
from collections.abc import Sequence
from typing import Any

import asyncssh
import asyncssh.agent
from asyncssh.kex import get_kex_algs

from discovery.identity import Identity
from discovery.links.flow import WINDOW_MAX_BYTES
from discovery.links.link import Link
from discovery.links.tcp_options import TcpTimeout, is_tcp
from discovery.tcp_info import last_received
from discovery.text import clean
from discovery.time_units import DAY_S

logger = logging.getLogger(__name__)

SUBSYSTEM = "quarterdeck"

ALGORITHMS: dict[str, Any] = {
    "kex_algs": ["curve25519-sha256", "curve25519-sha256@libssh.org"],
    "encryption_algs": ["aes256-gcm@openssh.com", "aes128-gcm@openssh.com", "chacha20-poly1305@openssh.com"],
    "mac_algs": ["hmac-sha2-256-etm@openssh.com"],
    "compression_algs": ["none"],
    "rekey_bytes": 2**32,
    "rekey_seconds": DAY_S,
    "keepalive_interval": 0,
    "tcp_keepalive": True,
}
"""Fast, modern algorithms.

Keys are rarely exchanged again, because a link is mostly idle. SSH's own keepalive is off, because it would wake both
processes; that of the kernel costs a packet a minute and no wake-up.
"""

POST_QUANTUM = "mlkem768x25519-sha256"
SERVED_KEX = [*ALGORITHMS["kex_algs"], *([POST_QUANTUM] if POST_QUANTUM.encode() in get_kex_algs() else [])]
"""Key exchanges that a server accepts.

Without a post-quantum one, `ssh` of OpenSSH 10.1 and newer prints three lines of warning at each login.
"""

CHANNEL: dict[str, Any] = {"encoding": None, "window": 2 * WINDOW_MAX_BYTES, "max_pktsize": 2**18}
"""A link's channel. asyncssh renews its window when half is used. The window costs no memory, as a link always reads."""
STOCK_CHANNEL: dict[str, Any] = {"encoding": None, "window": 2**20, "max_pktsize": 2**16}
"""The channel of an ordinary `ssh` client, whose unread input is buffered up to the window."""

RSA_ALGORITHM = b"rsa-sha2-512"

type Key = asyncssh.SSHKey | asyncssh.SSHKeyPair
type _AnyChannel = asyncssh.SSHClientChannel[bytes] | asyncssh.SSHServerChannel[bytes]

asyncssh.set_log_level(logging.CRITICAL)
logging.getLogger("asyncssh").propagate = False


def to_asyncssh_key(identity: Identity) -> asyncssh.SSHKey:
    return asyncssh.import_private_key(identity.to_openssh())


def signing_pair(key: Key) -> asyncssh.SSHKeyPair:
    """Returns a new key pair for `key`. An RSA key or certificate signs only with RSA_ALGORITHM.

    asyncssh's default for RSA is SHA-1. A login negotiates another algorithm, but sets it only on a copy of the pair.
    """
    pair = copy.copy(asyncssh.load_keypairs([key])[0])
    if RSA_ALGORITHM in pair.sig_algorithms:
        pair.sig_algorithms = [RSA_ALGORITHM]
        pair.set_sig_algorithm(RSA_ALGORITHM)
    return pair


async def sign_with(pair: asyncssh.SSHKeyPair, data: bytes) -> bytes:
    """Returns the SSH signature blob of `data`. Uses a thread, because a hardware token blocks until it is touched."""
    if hasattr(pair, "sign_async"):
        return bytes(await pair.sign_async(data))
    return await asyncio.to_thread(pair.sign, data)


def key_line(blob: bytes) -> str:
    """Returns a key or certificate blob in OpenSSH form, without a comment. Raises ValueError if it names no algorithm."""
    size = int.from_bytes(blob[:4], "big")
    algorithm = blob[4 : 4 + size].decode("ascii")
    if not algorithm or len(blob) < 4 + size or not algorithm.isprintable() or " " in algorithm:
        raise ValueError("no key blob")
    return f"{algorithm} {base64.b64encode(blob).decode()}"


class _Agent(asyncssh.SSHAgentClient):
    """An ssh-agent client that disconnects after each request, so that holding a key keeps no socket open."""

    async def _make_request(self, msgtype: int, *args: bytes) -> Any:
        try:
            return await super()._make_request(msgtype, *args)
        finally:
            await self._cleanup()


async def agent_keys() -> Sequence[asyncssh.SSHKeyPair]:
    """Returns the keys in the ssh-agent at SSH_AUTH_SOCK, including certificates and hardware keys; empty without one.

    No connection is kept: a key connects to the agent again when it signs.
    """
    path = os.environ.get("SSH_AUTH_SOCK")
    if not path:
        return []
    try:
        return await _Agent(path).get_keys()
    except (OSError, ValueError) as error:
        logger.debug("listing the ssh-agent's keys failed: %s", type(error).__name__)
        return []


class Channel:
    """The SSH channel that carries a link. Each link has its own SSH connection."""

    def __init__(
        self, conn: asyncssh.SSHClientConnection | asyncssh.SSHServerConnection, chan: _AnyChannel
    ) -> None:
        self._conn = conn
        self._chan = chan
        sock = conn.get_extra_info("socket")
        self._tcp: socket.socket | None = sock if sock is not None and is_tcp(sock) else None
        self._timeout = None if self._tcp is None else TcpTimeout(self._tcp)

    def write(self, data: bytes | bytearray) -> None:
        """Writes `data` with the socket corked, so that a small frame needs only one TCP segment.

        asyncssh writes an empty SSH packet before each real one. Without corking, the empty packet would cost an extra
        segment, an acknowledgement, and a wake-up of the peer.
        """
        if self._timeout is not None:
            self._timeout.before_write()
        self._cork(True)
        try:
            self._chan.write(bytes(data))
        except OSError as error:
            logger.debug("writing to a link failed: %s", type(error).__name__)
        finally:
            self._cork(False)

    def _cork(self, on: bool) -> None:
        if self._tcp is not None and hasattr(socket, "TCP_CORK"):
            with contextlib.suppress(OSError):
                self._tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, on)

    def watch_host(self, on: bool) -> None:
        if self._timeout is not None:
            self._timeout.watch_host(on)

    def silent_s(self) -> float:
        try:
            return math.inf if self._tcp is None else min(last_received(self._tcp)) / 1000
        except OSError:
            return math.inf

    def session_id(self) -> bytes:
        return self._conn._session_id  # asyncssh has no public access to it

    def unsent(self) -> int:
        return self._chan.get_write_buffer_size()

    def close(self, code: str) -> None:
        self._conn.disconnect(asyncssh.DISC_BY_APPLICATION, code)

    def abort(self) -> None:
        self._conn.abort()


class _Session:
    """Forwards the events of an SSH channel to the RPC connection (`Link`) that it carries."""

    link: Link | None = None

    def data_received(self, data: bytes, datatype: int | None) -> None:
        if self.link is not None and datatype is None:
            self.link.data_received(data)

    def pause_writing(self) -> None:
        if self.link is not None:
            self.link.pause_writing()

    def resume_writing(self) -> None:
        if self.link is not None:
            self.link.resume_writing()

    def eof_received(self) -> bool:
        if self.link is not None:
            self.link.abort()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if self.link is not None:
            self.link.on_lost(reason_of(exc), broke=exc is not None)


class ClientSession(_Session, asyncssh.SSHClientSession[bytes]):
    """The client's end of an SSH channel that carries an RPC connection."""


class ServerSession(_Session, asyncssh.SSHServerSession[bytes]):
    """The server's end of an SSH channel that carries an RPC connection. The listener's subclass handles SSH requests."""


def reason_of(exc: BaseException | None) -> str:
    """Returns a short description of why a connection ended."""
    match exc:
        case None:
            return "closed by the other side"
        case asyncssh.ConnectionLost() | ConnectionError():
            return "connection lost"
        case asyncssh.DisconnectError():
            return clean(exc.reason[:80]) or "closed by the other side"
        case _:
            return type(exc).__name__
