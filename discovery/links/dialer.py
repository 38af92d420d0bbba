"""Dialling: a TCP connection, an SSH handshake with a pinned host key, a login, and a channel."""

from __future__ import annotations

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
from discovery.links.frames import one_line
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
    to_asyncssh_key,
)
from discovery.links.tcp_options import set_tcp_options
from discovery.member import Addr, addr_text
from discovery.sshkey import fingerprint
from discovery.wording import some_names

logger = logging.getLogger(__name__)

DIAL_TIMEOUT_S = 5.0
PERSON_TIMEOUT_S = 120.0
"""Time for a person to touch a key or to type its PIN; no other time limit runs meanwhile."""
TOUCH_NOTICE_AFTER_S = 0.7
"""Time after which a pending signature means that the key waits for a person."""
OnTouchNeeded = Callable[[str], None]
"""Called with the name of the key that waits for a person: its comment, else its fingerprint."""

_BANNER = re.compile(r"([a-z_]{1,32}): ([^\r\n]{1,300})")
_REASONS = frozenset({"revoked", "key_expired", "from_address", "principal", "certificate"})
"""Codes of the reasons why a node refuses a key that it knows."""


class _HostKeyClient(asyncssh.SSHClient):
    """Accepts only the expected host key, or any if none is expected, and stores the key that the host showed."""

    def __init__(self, expect: bytes | None) -> None:
        self.expect = expect
        self.shown_key = b""
        self.lost: Exception | None = None
        self.refusal: Refused | None = None
        """Reason why the node refused a key, or why a key didn't sign."""
        self.on_progress: Callable[[], None] = lambda: None
        """Called when a step towards the link is done."""

    def auth_banner_received(self, msg: str, lang: str) -> None:
        banner = _BANNER.match(msg)
        if banner is not None and banner[1] in _REASONS:
            self.refusal = Refused(banner[1], one_line(banner[2], 300))

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = exc

    def validate_host_public_key(self, host: str, addr: str, port: int, key: asyncssh.SSHKey) -> bool:
        self.shown_key = key.public_data
        self.on_progress()
        pub = raw_ed25519(self.shown_key)
        return pub is not None and self.expect in (None, pub)


def _restart_timeout(limit: asyncio.Timeout, seconds: float) -> None:
    """Restarts a time limit with this many seconds. Does nothing if it is over, or if the link is open, because a host
    shows its key again at each key exchange."""
    with contextlib.suppress(RuntimeError):
        limit.reschedule(asyncio.get_running_loop().time() + seconds)


@contextlib.contextmanager
def paused_timeout(limit: asyncio.Timeout) -> Iterator[None]:
    """Pauses a time limit while a person acts."""
    loop = asyncio.get_running_loop()
    began, ends = loop.time(), limit.when()
    limit.reschedule(None)
    try:
        yield
    finally:
        limit.reschedule(None if ends is None else ends + loop.time() - began)


async def wait_for_touch(signing: Awaitable[bytes], what: str, on_person: OnTouchNeeded) -> bytes:
    """Returns the signature of a key that a person may have to touch. `on_person` is called if it takes longer than a
    key that signs by itself. Raises TimeoutError after PERSON_TIMEOUT_S."""
    telling = asyncio.get_running_loop().call_later(TOUCH_NOTICE_AFTER_S, on_person, what)
    try:
        async with asyncio.timeout(PERSON_TIMEOUT_S):
            return await signing
    finally:
        telling.cancel()


def _key_name(key: Key) -> str:
    """Returns the comment of a key, or else its fingerprint."""
    pair = asyncssh.load_keypairs([key])[0]
    return one_line(pair.get_comment() or fingerprint(pair.public_data))


def _with_time_for_touch(
    key: Key, limit: asyncio.Timeout, pin: _HostKeyClient, on_person: OnTouchNeeded
) -> asyncssh.SSHKeyPair:
    """Returns the key pair, with the time limit paused while it signs."""
    pair: Any = copy.copy(asyncssh.load_keypairs([key])[0])
    by_itself = getattr(pair, "sign_async", None)

    async def sign(data: bytes) -> bytes:
        signing = by_itself(data) if by_itself else asyncio.to_thread(pair.sign, data)
        what = _key_name(pair)
        try:
            with paused_timeout(limit):
                return await wait_for_touch(signing, what, on_person)
        except (OSError, ValueError) as error:
            pin.refusal = Refused(
                "signing", f"{what} did not sign: {one_line(str(error) or 'it was not touched')}"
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
    on_person: OnTouchNeeded = lambda key: None,
    by_steps: bool = False,
) -> Link:
    """Returns a link to the node at `addr`, logged in as `username` with the first key that the node accepts.

    `expect_pub` is the node's 32-byte key; None accepts any (`link.login` has it). `sock` is a connected socket to use
    instead of dialling. With `by_steps`, the host key, the login and the channel have `timeout_s` each, so that a slow
    host that makes progress isn't dropped. A person has extra time to touch a key (`on_person`).

    Raises Unreachable if there is no answer in time; Refused with `host_key` for another node's key, `login` or a code
    of _REASONS for a refused key, `signing` if the key doesn't sign, `busy` if the node has no room; RemoteError if it
    isn't a node.
    """
    pin = _HostKeyClient(expect_pub)
    where = addr_text(addr)
    keys: list[Key] = [to_asyncssh_key(identity)] if isinstance(identity, Identity) else list(identity)
    if not keys:
        raise LocalError("no key to log in with; create one with `qd init` or add one to the ssh-agent")
    logger.debug("connecting to %s", where)
    try:
        async with asyncio.timeout(timeout_s) as limit:
            if by_steps:
                pin.on_progress = lambda: _restart_timeout(limit, timeout_s)
            if not isinstance(identity, Identity):
                keys = [_with_time_for_touch(key, limit, pin, on_person) for key in keys]
            conn = await _connect(addr, sock, _options(pin, keys, username, addr))
            pin.on_progress()
            try:
                return await _open(conn, pin, addr, methods or {}, limits or Limits(), counters)
            except BaseException:
                conn.abort()
                raise
    except TimeoutError as error:
        logger.debug("connection to %s timed out", where)
        raise Unreachable(f"{where}: no response within {timeout_s:g} s") from error
    except asyncssh.ChannelOpenError as error:
        logger.debug("%s refused the channel", where)
        raise _dial_error(pin.lost or error, where, pin, keys) from error
    except (OSError, asyncssh.Error) as error:
        logger.debug("connection to %s failed: %s", where, type(error).__name__)
        raise _dial_error(error, where, pin, keys) from error


def _options(
    pin: _HostKeyClient, keys: list[Key], username: str, addr: Addr
) -> asyncssh.SSHClientConnectionOptions:
    def make() -> asyncssh.SSHClientConnectionOptions:
        return asyncssh.SSHClientConnectionOptions(
            config=None,
            host=addr[0],
            port=addr[1],
            client_factory=lambda: pin,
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
    except (ValueError, OSError):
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
    """Returns a TCP connection to an address, or to the first address of a name that accepts one."""
    host, port = addr[0], addr[1]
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


async def _open(
    conn: asyncssh.SSHClientConnection,
    pin: _HostKeyClient,
    addr: Addr,
    methods: Mapping[str, Handler],
    limits: Limits,
    counters: Counter[str] | None,
) -> Link:
    pub = raw_ed25519(pin.shown_key)
    assert pub is not None
    # The other end can call back over this link. A backbone member belongs to another mesh, so it must not get the
    # rights of a member just because this node dialled.
    is_backbone = conn.get_extra_info("username") == "backbone"
    kind: LoginKind = "backbone" if is_backbone else "member"
    login = Login(kind, node_id(pub), pub, fingerprint(pin.shown_key), None, key_line(pin.shown_key))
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


def _dial_error(why: Exception, where: str, pin: _HostKeyClient, keys: Sequence[Key]) -> QuarterdeckError:
    match why:
        case asyncssh.HostKeyNotVerifiable() if pin.shown_key:
            return Refused(
                "host_key",
                f"{where} has a different host key ({fingerprint(pin.shown_key)}) than the expected node",
            )
        case asyncssh.PermissionDenied() if pin.refusal is not None:
            return Refused(pin.refusal.code, f"{where}: {pin.refusal.sentence} ({pin.refusal.code})")
        case asyncssh.PermissionDenied():
            tried = some_names([_key_name(key) for key in keys])
            return Refused("login", f"{where} does not accept the key used for this login ({tried})")
        case asyncssh.DisconnectError(code=asyncssh.DISC_TOO_MANY_CONNECTIONS):
            return Refused("busy", f"{where} is not accepting more connections")
        case asyncssh.ConnectionLost() | ConnectionResetError() | BrokenPipeError():
            return Unreachable(f"{where}: closed the connection during the login")
        case ConnectionRefusedError():
            return Unreachable(f"{where}: connection refused")
        case asyncssh.ChannelOpenError():
            return Refused("login", f"{where} accepts the login, but opens no link: {one_line(why.reason)}")
        case asyncssh.Error():
            return RemoteError(f"{where} did not respond as a Quarterdeck node: {one_line(reason_of(why))}")
        case _:
            return Unreachable(
                f"{where}: {why.strerror if isinstance(why, OSError) and why.strerror else why}"
            )
