"""Dialling: a TCP connection, an SSH handshake with a pinned host key, a login, and a channel."""

import asyncio
import contextlib
import copy
import logging
import os
import re
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

import asyncssh

from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.identity import Identity, node_id, raw_ed25519
from discovery.links.frames import ERROR_TEXT_MAX
from discovery.links.key_proof import BANNER_PREFIX, MEMBER_USERNAME, is_valid_proof, make_proof
from discovery.links.limits import Limits, Login, LoginKind
from discovery.links.link import Handler, Link
from discovery.links.ssh_channel import (
    ALGORITHMS,
    CHANNEL,
    SUBSYSTEM,
    Channel,
    ClientSession,
    Key,
    key_line,
    reason_of,
    sign_with,
    signing_pair,
    to_asyncssh_key,
)
from discovery.links.tcp_options import set_tcp_options
from discovery.member import Addr, addr_text
from discovery.sshkey import fingerprint
from discovery.text import clean
from discovery.wording import some_names

logger = logging.getLogger(__name__)

DIAL_TIMEOUT_S = 5.0
TOUCH_TIMEOUT_S = 120.0
"""Time allowed for the user to touch a hardware key or enter its PIN. Other timeouts are paused meanwhile."""
TOUCH_NOTICE_AFTER_S = 0.7
"""Time after which a pending signature means that the key waits for the user."""
type OnTouchNeeded = Callable[[str], None]
"""Called with the name of the key that waits for the user: its comment, else its fingerprint."""

_BANNER = re.compile(r"([a-z_]{1,32}): ([^\r\n]{1,300})")
_REFUSAL_CODES = frozenset(
    {"revoked", "key_expired", "from_address", "principal", "certificate", "unverified"}
)
"""Codes of the reasons why a node refuses a key that it knows."""


class _HostKeyClient(asyncssh.SSHClient):
    """An SSH client that accepts only the expected host key (any, if none is given), and records the presented key.

    It also exchanges proofs that both ends have a mesh key. That needs private attributes of asyncssh, which has no public
    access to the session id and the username.
    """

    def __init__(self, expect: bytes | None, username: str, mesh_keys: Sequence[bytes]) -> None:
        self._mesh_keys = mesh_keys
        self.needs_proof = username == MEMBER_USERNAME
        self.has_proof = False
        """True if the server has proven that it has one of the mesh keys."""
        self.expect = expect
        self.presented_key = b""
        self.lost: Exception | None = None
        self.refusal: Refused | None = None
        """Reason why the node refused a key, or why a key didn't sign."""
        self.on_progress: Callable[[], None] = lambda: None
        """Called when a step towards the link is done."""

    def connection_made(self, conn: asyncssh.SSHClientConnection) -> None:
        self._conn = conn

    def begin_auth(self, username: str) -> None:
        if self.needs_proof:
            proof = make_proof(self._mesh_keys, "client", self._conn._session_id)
            self._conn._username = f"{username}:{proof}"

    def auth_banner_received(self, msg: str, lang: str) -> None:
        if msg.startswith(BANNER_PREFIX):
            proof = msg.removeprefix(BANNER_PREFIX)
            self.has_proof = is_valid_proof(proof, self._mesh_keys, "server", self._conn._session_id)
            return
        banner = _BANNER.match(msg)
        if banner is not None and banner[1] in _REFUSAL_CODES:
            self.refusal = Refused(banner[1], clean(banner[2][:300]))

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = exc

    def validate_host_public_key(self, host: str, addr: str, port: int, key: asyncssh.SSHKey) -> bool:
        self.presented_key = key.public_data
        self.on_progress()
        pub = raw_ed25519(self.presented_key)
        return pub is not None and self.expect in (None, pub)


def _restart_timeout(timeout: asyncio.Timeout, seconds: float) -> None:
    """Restarts an asyncio timeout, unless it has expired or its `async with` block has ended.

    The latter happens when the host presents its key again, in a later key exchange of the open link.
    """
    with contextlib.suppress(RuntimeError):
        timeout.reschedule(asyncio.get_running_loop().time() + seconds)


@contextlib.contextmanager
def paused_timeout(timeout: asyncio.Timeout) -> Iterator[None]:
    """Suspends an asyncio timeout for the duration of the block, such as while waiting for the user."""
    loop = asyncio.get_running_loop()
    paused_at = loop.time()
    deadline = timeout.when()
    timeout.reschedule(None)
    try:
        yield
    finally:
        timeout.reschedule(None if deadline is None else deadline + loop.time() - paused_at)


async def wait_for_touch(signing: Awaitable[bytes], key_name: str, on_touch_needed: OnTouchNeeded) -> bytes:
    """Awaits a signature from a key that the user may have to touch.

    Calls `on_touch_needed` with the key's name if signing isn't immediate. Raises TimeoutError after TOUCH_TIMEOUT_S.
    """
    notice = asyncio.get_running_loop().call_later(TOUCH_NOTICE_AFTER_S, on_touch_needed, key_name)
    try:
        async with asyncio.timeout(TOUCH_TIMEOUT_S):
            return await signing
    finally:
        notice.cancel()


def name_of_key(key: Key) -> str:
    """Returns the comment of a key, or else its fingerprint."""
    pair = asyncssh.load_keypairs([key])[0]
    return clean(pair.get_comment() or fingerprint(pair.public_data))


def _with_time_for_touch(
    key: Key, timeout: asyncio.Timeout, client: _HostKeyClient, on_touch_needed: OnTouchNeeded
) -> asyncssh.SSHKeyPair:
    """Wraps `key` so that `timeout` is paused during signing, when a hardware key may wait for a touch."""
    signer = signing_pair(key)
    pair: Any = copy.copy(signer)

    async def sign(data: bytes) -> bytes:
        signing = sign_with(signer, data)
        key_name = name_of_key(pair)
        try:
            with paused_timeout(timeout):
                return await wait_for_touch(signing, key_name, on_touch_needed)
        except (OSError, ValueError) as error:
            client.refusal = Refused(
                "signing", f"{key_name} did not sign: {clean(str(error) or 'it was not touched')}"
            )
            raise ValueError(str(error)) from error

    pair.sign_async = sign
    return pair  # type: ignore[no-any-return]


async def dial(
    addr: Addr,
    *,
    identity: Identity | Sequence[Key],
    username: str,
    expect_pub: bytes | None,
    methods: Mapping[str, Handler] | None = None,
    timeout_s: float = DIAL_TIMEOUT_S,
    sock: socket.socket | None = None,
    limits: Limits | None = None,
    counters: Counter[str] | None = None,
    on_touch_needed: OnTouchNeeded = lambda key: None,
    timeout_per_step: bool = False,
    mesh_keys: Sequence[bytes] = (),
) -> Link:
    """Opens an RPC connection over SSH to the node at `addr`, as `username` with the first accepted key.

    `expect_pub` is the node's 32-byte host key. None accepts any host key, which is then available in `link.login`.
    `methods` has the handlers for the peer's calls. `sock` is an already connected socket to use.

    Both ends of a member's login must prove one of the `mesh_keys`. For any other login,
    `link.login.has_proven_mesh_key` says whether the server did.

    With `timeout_per_step`, the timeout restarts after the key exchange and after the login, so that a slow host that
    makes progress isn't dropped. It pauses while a hardware key waits for a touch, which `on_touch_needed` announces.

    Raises Unreachable on a timeout, RemoteError if the server isn't a Quarterdeck node, and Refused with these codes:

    - `host_key`: the server's key isn't `expect_pub`, or the server hasn't proven a mesh key.
    - `login`, or one of _REFUSAL_CODES: the server refused the client's keys.
    - `signing`: the client's key didn't sign.
    - `busy`: the server has too many connections.
    """
    client = _HostKeyClient(expect_pub, username, mesh_keys)
    peer = addr_text(addr)
    keys: list[Key] = [to_asyncssh_key(identity)] if isinstance(identity, Identity) else list(identity)
    if not keys:
        raise LocalError("no key to log in with; create one with `qd init` or add one to the ssh-agent")
    logger.debug("connecting to %s", peer)
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            if timeout_per_step:
                client.on_progress = lambda: _restart_timeout(timeout, timeout_s)
            if not isinstance(identity, Identity):
                keys = [_with_time_for_touch(key, timeout, client, on_touch_needed) for key in keys]
            conn = await _connect(addr, sock, _options(client, keys, username, addr))
            client.on_progress()
            try:
                return await _open_link(conn, client, addr, methods or {}, limits or Limits(), counters)
            except BaseException:
                conn.abort()
                raise
    except TimeoutError as error:
        logger.debug("connection to %s timed out", peer)
        raise Unreachable(f"{peer}: no response within {timeout_s:g} s") from error
    except asyncssh.ChannelOpenError as error:
        logger.debug("%s refused the channel", peer)
        raise _dial_error(client.lost or error, peer, client, keys) from error
    except (OSError, asyncssh.Error) as error:
        logger.debug("connection to %s failed: %s", peer, type(error).__name__)
        raise _dial_error(error, peer, client, keys) from error


def _options(
    client: _HostKeyClient, keys: list[Key], username: str, addr: Addr
) -> asyncssh.SSHClientConnectionOptions:
    def make() -> asyncssh.SSHClientConnectionOptions:
        return asyncssh.SSHClientConnectionOptions(
            config=None,
            host=addr[0],
            port=addr[1],
            client_factory=lambda: client,
            known_hosts=([], [], []),
            server_host_key_algs=["ssh-ed25519"],
            client_keys=keys,
            username=username,
            client_username=username,
            preferred_auth=["publickey"],
            disable_trivial_auth=True,
            agent_path=None,
            pkcs11_provider=None,
            gss_host=None,
            x509_trusted_certs=None,
            x509_trusted_cert_paths=[],
            login_timeout=0,
            **ALGORITHMS,
        )

    try:
        return make()
    except ValueError, OSError:
        # asyncssh needs the local user's name although another is given; a container may lack it.
        os.environ.setdefault("LOGNAME", "nobody")
        return make()


async def _connect(
    addr: Addr, sock: socket.socket | None, options: asyncssh.SSHClientConnectionOptions
) -> asyncssh.SSHClientConnection:
    """Connects as `asyncssh.connect` does, but without its thread for reading configuration files."""
    loop = asyncio.get_running_loop()
    if sock is None:
        sock = await connect_tcp(loop, addr)
    else:
        sock.setblocking(False)
    set_tcp_options(sock)
    authenticated: asyncio.Future[None] = loop.create_future()
    options.waiter = authenticated
    conn: asyncssh.SSHClientConnection | None = None
    try:
        _, conn = await loop.create_connection(
            lambda: asyncssh.SSHClientConnection(loop, options, wait="auth"), sock=sock
        )
        await authenticated
        return conn
    except BaseException:
        authenticated.cancel()
        if conn is not None:
            conn.abort()
        else:
            sock.close()
        raise


async def connect_tcp(loop: asyncio.AbstractEventLoop, addr: Addr) -> socket.socket:
    """Opens a TCP connection to `addr`. For a host name, tries each of its IP addresses until one accepts."""
    host = addr[0]
    port = addr[1]
    family = _ip_family(host)
    if family is not None:
        targets: list[tuple[socket.AddressFamily, Any]] = [(family, (host, port))]
    else:
        infos = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        targets = [(info[0], info[4]) for info in infos]
    failure: OSError = OSError(f"{host}: the name has no address")
    for family, target in targets:
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            await loop.sock_connect(sock, target)
            return sock
        except OSError as error:
            sock.close()
            failure = error
        except BaseException:
            sock.close()
            raise
    raise failure


def _ip_family(host: str) -> socket.AddressFamily | None:
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError):
            socket.inet_pton(family, host)
            return family
    return None


async def _open_link(
    conn: asyncssh.SSHClientConnection,
    client: _HostKeyClient,
    addr: Addr,
    methods: Mapping[str, Handler],
    limits: Limits,
    counters: Counter[str] | None,
) -> Link:
    if client.needs_proof and not client.has_proof:
        logger.debug("%s didn't prove a valid mesh key", addr_text(addr))
        raise Refused("host_key", f"{addr_text(addr)} has the expected node's key, but no valid mesh key")
    pub = raw_ed25519(client.presented_key)
    assert pub is not None
    # The other end can call back over this link. A backbone member belongs to another mesh, so it must not get the
    # rights of a member just because this node dialled.
    is_backbone = conn.get_extra_info("username") == "backbone"
    kind: LoginKind = "backbone" if is_backbone else "member"
    login = Login(
        kind,
        node_id(pub),
        pub,
        fingerprint(client.presented_key),
        None,
        key_line(client.presented_key),
        has_proven_mesh_key=client.has_proof,
    )
    session = ClientSession()
    chan: Any
    chan, _ = await conn.create_session(lambda: session, subsystem=SUBSYSTEM, env={}, send_env=[], **CHANNEL)
    link = Link(
        Channel(conn, chan),
        login,
        addr,
        methods,
        limits,
        Counter() if counters is None else counters,
        dialled=True,
    )
    session.link = link
    if conn.is_closed():
        raise asyncssh.ConnectionLost("closed")
    return link


def _dial_error(error: Exception, peer: str, client: _HostKeyClient, keys: Sequence[Key]) -> QuarterdeckError:
    """Translates the exception of a failed SSH connection to `peer` into an error with a message for the user.

    `client` has the details from the handshake, and `keys` are the keys that were offered for the login.
    """
    match error:
        case asyncssh.HostKeyNotVerifiable() if client.presented_key:
            return Refused(
                "host_key",
                f"{peer} has a different host key ({fingerprint(client.presented_key)}) than the expected node",
            )
        case asyncssh.PermissionDenied() if client.refusal is not None:
            return Refused(client.refusal.code, f"{peer}: {client.refusal.sentence} ({client.refusal.code})")
        case asyncssh.PermissionDenied():
            key_names = some_names([name_of_key(key) for key in keys])
            return Refused("login", f"{peer} does not accept the key used for this login ({key_names})")
        case asyncssh.DisconnectError(code=asyncssh.DISC_TOO_MANY_CONNECTIONS):
            return Refused("busy", f"{peer} is not accepting more connections")
        case asyncssh.ConnectionLost() | ConnectionResetError() | BrokenPipeError():
            return Unreachable(f"{peer}: closed the connection during the login")
        case asyncssh.ChannelOpenError():
            return Refused(
                "login",
                f"{peer} accepts the login, but opens no link: {clean(error.reason[:ERROR_TEXT_MAX])}",
            )
        case asyncssh.Error():
            return RemoteError(
                f"{peer} did not respond as a Quarterdeck node: {clean(reason_of(error)[:ERROR_TEXT_MAX])}"
            )
        case _:
            return connect_error(error, peer)


def connect_error(error: Exception, peer: str) -> Unreachable:
    """Translates the exception of a failed TCP connection."""
    if isinstance(error, ConnectionRefusedError):
        return Unreachable(f"{peer}: connection refused")
    reason = error.strerror if isinstance(error, OSError) and error.strerror else error
    return Unreachable(f"{peer}: {reason}")
