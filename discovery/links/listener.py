"""SSH server for links. One callback decides who may log in. The server offers only the subsystem for links, and
sessions for operators with a stock ssh client (`receive`).

There is no shell, no program, no port forwarding and no SFTP. A connection that becomes neither a link nor a session is
closed after `login_timeout_s`; after twice that if it offered an accepted key; after `touch_timeout_s` if the user has
to touch the key. It is counted under a stable code:

`rate`: too many handshakes from one address; `flood`: too many connections without a login; `login_timeout`; `login`:
no key was accepted; `no_mesh_key` and `wrong_mesh_key`: see `key_proof`; `too_many_keys`; `no_link`: logged in, but
requested no link; `links_full`; `not_ssh`: another protocol, or broken SSH; `closed_early`: closed before the login.

Also counted: `accepted`, `links`, `sessions`, `accept_error`, `refused_request` (a shell, a forwarding …),
`unknown_method`, `calls_full`, `handler_error`; and for disconnected links `frame_too_large`, `bad_frame`, `overrun`.
"""

import asyncio
import logging
import socket
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

import asyncssh

from discovery import sshkey
from discovery.error_log import log_error, log_gathered_errors
from discovery.errors import Refused
from discovery.identity import Identity
from discovery.ip_mapping import unmap_ipv4
from discovery.links import key_proof
from discovery.links.limits import HandshakeBuckets, Limits, Login, address_key
from discovery.links.link import Handler, Link, let_sockets_close
from discovery.links.socket_pair import link_over_socket
from discovery.links.ssh_channel import (
    ALGORITHMS,
    CHANNEL,
    SERVED_KEX,
    STOCK_CHANNEL,
    SUBSYSTEM,
    Channel,
    ServerSession,
    key_line,
    to_asyncssh_key,
)
from discovery.links.stock_ssh import (
    CLOSE_AFTER_S,
    OPERATOR_USERNAME,
    SESSIONS_MAX,
    StartSessionHandler,
    StockSession,
    sockets_in_memory,
)
from discovery.links.tcp_options import set_tcp_options
from discovery.member import Addr

type Authorise = Callable[[str, str, Addr], Login | None]
"""Decides about a login: `(key_line, username, peer address) -> Login`, or None if it is refused.

`key_line` is a key or a certificate in OpenSSH form; of a certificate only the CA's signature is verified already.
Raises Refused for a known key that may not log in now; only a client that proves to have the key gets the reason.
"""

type OnRefused = Callable[[str, Addr, str | None], None]
"""Called with `(code, peer address, fingerprint of the last key offered)` for a connection that did not become a link."""

BACKLOG = 256
MIN_LOGIN_S = 1.0
"""Minimum age of an unauthenticated connection before it can be evicted for a new connection."""

_ACCEPT_PAUSE_S = 0.5
_BROKEN_SSH = (
    asyncssh.ProtocolError,
    asyncssh.ProtocolNotSupported,
    asyncssh.KeyExchangeFailed,
    asyncssh.MACError,
    UnicodeDecodeError,
)
logger = logging.getLogger(__name__)


class Listener:
    """The SSH server that accepts RPC connections on one TCP socket."""

    def __init__(
        self,
        sock: socket.socket,
        *,
        host_key: Identity,
        authorise: Authorise,
        on_link: Callable[[Link], None] | None = None,
        on_refused: OnRefused | None = None,
        receive: StartSessionHandler | None = None,
        limits: Limits | None = None,
        scale_timeout: Callable[[float], float] = lambda seconds: seconds,
        mesh_keys: Callable[[], Sequence[bytes]] = tuple,
    ) -> None:
        self.mesh_keys = mesh_keys
        """Returns the valid mesh keys, for the proofs in a login."""
        self.limits = limits or Limits()
        self.scale_timeout = scale_timeout
        """Scales the login timeout, to allow more time while this host is overloaded."""
        self.methods: Mapping[str, Handler] = {}
        self.counters: Counter[str] = Counter()
        """Numbers of accepted connections (`accepted`, `links`) and of refused ones, by code."""
        self.links: set[Link] = set()
        self.stock_sessions: dict[_LoginConnection, list[StockSession]] = {}
        """The sessions of each connection from a stock ssh client."""
        self.receive = receive
        self.authorise = authorise
        self.on_link = on_link
        self._on_refused = on_refused
        self._sock = sock
        self._buckets = HandshakeBuckets(self.limits)
        self._pending: dict[_LoginConnection, None] = {}
        """Connections without a link yet, the oldest first."""
        self._touch_slots: dict[bytes, _LoginConnection] = {}
        """Connections that wait for the user to touch a key, by that key."""
        self._options = asyncssh.SSHServerConnectionOptions(
            config=None,
            server_host_keys=[to_asyncssh_key(host_key)],
            public_key_auth=True,
            password_auth=False,
            kbdint_auth=False,
            host_based_auth=False,
            gss_host=None,
            x509_trusted_certs=None,
            allow_pty=True,
            agent_forwarding=True,
            x11_forwarding=False,
            line_editor=False,
            # asyncssh's own limits are off, because `Limits` and SESSIONS_MAX apply instead.
            login_timeout=0,
            max_auth_tries=None,
            max_sessions=None,
            **{**ALGORITHMS, "kex_algs": SERVED_KEX},
        )
        self._accepting: asyncio.Task[None] | None = None
        self._admitting: set[asyncio.Task[None]] = set()

    @classmethod
    async def start(
        cls,
        sock: socket.socket,
        *,
        host_key: Identity,
        authorise: Authorise,
        methods: Mapping[str, Handler],
        on_link: Callable[[Link], None] | None = None,
        on_refused: OnRefused | None = None,
        receive: StartSessionHandler | None = None,
        limits: Limits | None = None,
    ) -> Listener:
        """Starts to listen on a bound TCP socket. The listener owns the socket, and closes it at the end."""
        listener = cls(
            sock,
            host_key=host_key,
            authorise=authorise,
            on_link=on_link,
            on_refused=on_refused,
            receive=receive,
            limits=limits,
        )
        listener.serve(methods)
        return listener

    def serve(self, methods: Mapping[str, Handler]) -> None:
        """Starts to accept connections. `methods` has the RPC handlers that each client can call, by name."""
        self.methods = methods
        self._accepting = asyncio.create_task(self.accept_on(self._sock))

    def accept_on(self, listening: socket.socket) -> Coroutine[Any, Any, None]:
        """Starts listening on a bound TCP socket, and returns the coroutine of its accept loop."""
        listening.setblocking(False)
        listening.listen(BACKLOG)
        return self._accept(listening)

    @property
    def waiting(self) -> int:
        """Number of accepted connections that haven't yet completed their login and opened a channel."""
        return len(self._pending)

    async def close(self) -> None:
        """Stops listening, closes every connection, and cancels the request handlers that are still running."""
        if self._accepting is not None:
            self._accepting.cancel()
            results = await asyncio.gather(self._accepting, *self._admitting, return_exceptions=True)
            log_gathered_errors(logger, "accepting connections", results)
        self._sock.close()
        sessions = [session for sessions in self.stock_sessions.values() for session in sessions]
        for connection in [*self._pending, *self.stock_sessions]:
            connection.close_with_code("closing")
        links = list(self.links)
        results = await asyncio.gather(*(link.close() for link in links), return_exceptions=True)
        log_gathered_errors(logger, "closing a connection", results)
        for link in links:
            link.cancel_served()
        await let_sockets_close()
        await asyncio.gather(*(session.wait_finished() for session in sessions))

    # --- new connections

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                sock, peer = await loop.sock_accept(listening)
            except OSError as error:
                logger.debug("accept failed: errno %s", error.errno)
                self.counters["accept_error"] += 1
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            self.accept_socket(sock, (unmap_ipv4(peer[0]), peer[1]))

    def accept_socket(self, sock: socket.socket, addr: Addr) -> str | None:
        """Takes over a connected socket, and handles it as if it had been accepted from `addr`, with the same limits.

        Returns None on success. If the connection is refused, closes the socket and returns a reason code, such as `closing`
        while this listener shuts down.
        """
        if self._sock.fileno() < 0:
            sock.close()
            return "closing"
        self.counters["accepted"] += 1
        code = self._refusal_code(addr)
        if code is not None:
            sock.close()
            self.count_refused(code, addr, None)
            return code
        loop = asyncio.get_running_loop()
        connection = _LoginConnection(loop, self._options, self, addr)
        self._pending[connection] = None
        task = loop.create_task(self._admit(loop, connection, sock))
        self._admitting.add(task)
        task.add_done_callback(self._admitting.discard)
        return None

    async def _admit(
        self, loop: asyncio.AbstractEventLoop, connection: _LoginConnection, sock: socket.socket
    ) -> None:
        try:
            sock.setblocking(False)
            set_tcp_options(sock)
            await loop.connect_accepted_socket(lambda: connection, sock)
        except OSError as error:
            logger.debug("setting up an accepted socket failed: errno %s", error.errno)
            sock.close()
            self.remove_pending(connection)

    def _refusal_code(self, addr: Addr) -> str | None:
        """Returns a reason code if a new connection from `addr` must be refused, or else None."""
        key, loopback = address_key(addr[0])
        now = time.monotonic()
        limits = self.limits
        if not self._buckets.take_token(key, loopback, now):
            return "rate"
        unauthenticated = [connection for connection in self._pending if not connection.waits_for_touch]
        if (
            not loopback
            and sum(each.address == key for each in unauthenticated) >= limits.max_unauthenticated_per_addr
        ):
            return "flood"
        if len(unauthenticated) >= limits.max_unauthenticated:
            oldest = unauthenticated[0]
            if now - oldest.accepted_at < MIN_LOGIN_S:
                return "flood"
            oldest.close_with_code("flood")
        return None

    def count_refused(self, code: str, addr: Addr, fingerprint: str | None) -> None:
        self.counters[code] += 1
        logger.debug("refused a connection from %s: %s", addr[0], code)
        if self._on_refused is not None:
            try:
                self._on_refused(code, addr, fingerprint)
            except Exception as error:
                log_error(logger, "reporting a refused login", error)

    def reserve_touch_slot(self, connection: _LoginConnection, key: bytes) -> bool:
        """Reserves one of the limited slots for logins that wait for the user to touch a hardware key.

        Returns False if all slots are taken, or if another login is already waiting for `key`.
        """
        if key in self._touch_slots or len(self._touch_slots) >= self.limits.max_touch_waits:
            return False
        self._touch_slots[key] = connection
        return True

    def remove_pending(self, connection: _LoginConnection) -> None:
        self._pending.pop(connection, None)
        for key in [key for key, owner in self._touch_slots.items() if owner is connection]:
            del self._touch_slots[key]

    def add_link(self, link: Link) -> None:
        self.counters["links"] += 1
        self.links.add(link)
        link.on_close(lambda: self.links.discard(link))
        if self.on_link is not None:
            try:
                self.on_link(link)
            except Exception as error:
                log_error(logger, "accepting a connection", error)
                self.counters["handler_error"] += 1


type _Verdict = tuple[asyncssh.SSHKey, Login | Refused]
"""The key of an offer, and the decision about it."""


class _LoginConnection(asyncssh.SSHServerConnection):
    """One accepted SSH connection. It checks keys itself, because asyncssh requires a user name in every certificate."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        options: asyncssh.SSHServerConnectionOptions,
        listener: Listener,
        addr: Addr,
    ) -> None:
        super().__init__(loop, options)
        self._protocol_factory = lambda: _LoginServer(self)
        self.listener = listener
        self.addr = addr
        self.address, _ = address_key(addr[0])
        self.accepted_at = time.monotonic()
        self.login: Login | None = None
        self.username = ""
        self.link: Link | None = None
        self.offers = 0
        self._was_denied = False
        """True if the client's last key or signature was rejected."""
        self._denial_code = "login"
        self.offered_fingerprint: str | None = None
        self.waits_for_touch = False
        """True if the login holds a slot in which it waits for the user to touch a hardware key."""
        self._timer_extended = False
        """True if the connection has offered an accepted key; its timeout then starts again once, because either host
        may be slow."""
        self._verdicts: dict[tuple[str, bytes], _Verdict | None] = {}
        self._close_code = ""
        self._timer = loop.call_later(
            listener.scale_timeout(listener.limits.login_timeout_s), self._on_login_timeout
        )

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._close_code:
            self.abort()

    async def reload_config(self) -> None:
        """Overrides asyncssh's hook to do nothing, because this server has no per-user configuration."""

    async def validate_public_key(
        self, username: str, alg: bytes, key_data: bytes, msg: bytes, signature: bytes
    ) -> bool:
        """Overrides asyncssh's check of a client's public key. Returns True if the login may proceed.

        With an empty `msg`, the client only asks whether it should sign with the key. Otherwise, the key must be
        authorized and `signature` must be valid.
        """
        self.offers += 1
        self._was_denied = True
        username, proof = key_proof.split_username(username)
        if self.offers > self.listener.limits.max_offers:
            self.close_with_code("too_many_keys")
            return False

        if (username, key_data) not in self._verdicts:
            self._verdicts[username, key_data] = self._authorise_key(username, key_data)
        verdict = self._verdicts[username, key_data]
        if verdict is None:
            return False
        key, login = verdict
        if not self._timer_extended and isinstance(login, Login):
            self._timer_extended = True
            self._restart_login_timer(self.listener.scale_timeout(self.listener.limits.login_timeout_s))
        if not msg:
            # The client only queries whether the key is acceptable. A refused key is asked to sign too, so that
            # only its owner learns the reason.
            self._extend_for_touch(login, key_data)
            self._was_denied = isinstance(login, Refused)
            return True

        signed = len(self._session_id).to_bytes(4, "big") + self._session_id + msg
        if not key.verify(signed, signature):
            return False
        if isinstance(login, Refused):
            self.send_auth_banner(f"{login.code}: {login.sentence}\r\n")
            return False
        if not _user_present(login, key_data, signature):
            return False
        if not self._exchange_key_proofs(login, proof):
            return False
        self.login = login
        self.username = username
        self._was_denied = False
        return True

    def _exchange_key_proofs(self, login: Login, client_proof: str) -> bool:
        """Checks the client's proof that it has the mesh key, and sends the server's. Returns False to refuse the login."""
        if login.kind not in ("member", "knock"):
            return True
        mesh_keys = self.listener.mesh_keys()
        is_proven = key_proof.is_valid_proof(client_proof, mesh_keys, "client", self._session_id)
        if login.kind == "member" and not is_proven:
            self._denial_code = key_proof.WRONG_PROOF if client_proof else key_proof.MISSING_PROOF
            return False
        self.send_auth_banner(
            key_proof.BANNER_PREFIX + key_proof.make_proof(mesh_keys, "server", self._session_id)
        )
        return True

    async def create_agent_listener(self, chantype: bytes) -> bool:
        """Accepts ssh-agent forwarding only from an ordinary `ssh` client, and not on RPC connections."""
        if (
            self.login is None
            or self.username != OPERATOR_USERNAME
            or "agent-forwarding" in self.login.without
        ):
            self.listener.counters["refused_request"] += 1
            return False
        with sockets_in_memory():
            return bool(await super().create_agent_listener(chantype))

    def _extend_for_touch(self, login: Login | Refused, key: bytes) -> None:
        """Extends the login timeout so that the user has time to touch a hardware key.

        Does nothing if the key needs no touch, or if too many logins are already waiting for one.
        """
        if self.waits_for_touch or not (isinstance(login, Refused) or login.may_need_touch):
            return
        if self.listener.reserve_touch_slot(self, key):
            self.waits_for_touch = True
            self._restart_login_timer(self.listener.limits.touch_timeout_s)

    def _restart_login_timer(self, seconds: float) -> None:
        """Restarts the timeout of the login with this many seconds."""
        self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(seconds, self._on_login_timeout)

    def _authorise_key(self, username: str, blob: bytes) -> _Verdict | None:
        try:
            self.offered_fingerprint = sshkey.fingerprint(blob)
            line = key_line(blob)
            key: Any
            if "-cert-v01@" in line.partition(" ")[0]:
                key = asyncssh.import_certificate(line).key
            else:
                key = asyncssh.import_public_key(line)
            try:
                login: Login | Refused | None = self.listener.authorise(line, username, self.addr)
            except Refused as error:
                login = error
        except ValueError, UnicodeDecodeError, asyncssh.KeyImportError:
            logger.debug("a client at %s offered an unreadable key", self.addr[0])
            return None
        except Exception as error:
            log_error(logger, "authorizing a login", error)
            self.listener.counters["handler_error"] += 1
            return None
        return None if login is None else (key, login)

    def close_with_code(self, code: str) -> None:
        """Aborts the connection. `code` is the reason for the listener's statistics, such as `too_many_keys`."""
        self._close_code = self._close_code or code
        self._end_pending()
        self.abort()

    def _on_login_timeout(self) -> None:
        self.close_with_code("login_timeout")

    def _end_pending(self) -> None:
        """Ends the connection's login phase, and counts the connection as refused if it opened no channel."""
        self._timer.cancel()
        if self in self.listener._pending:
            self.listener.remove_pending(self)
            if (
                self.link is None
                and self not in self.listener.stock_sessions
                and self._close_code != "closing"
            ):
                self.listener.count_refused(
                    self._close_code or "closed_early", self.addr, self.offered_fingerprint
                )

    def on_connection_lost(self, exc: Exception | None) -> None:
        """Records why the connection closed, for the listener's statistics, and stops tracking it.

        A client that just hangs up isn't counted as a failed login, because nodes connect over several routes at once
        and drop all but one connection.
        """
        if not self._close_code:
            if self._was_denied:
                self._close_code = self._denial_code
            elif isinstance(exc, _BROKEN_SSH):
                self._close_code = "not_ssh"
            else:
                self._close_code = "closed_early"
        self._end_pending()
        self.listener.stock_sessions.pop(self, None)

    def accept_session(self) -> tuple[asyncssh.SSHServerChannel[bytes], ServerSession | StockSession] | bool:
        """Returns (channel, session) for a session request, or False to refuse it.

        A connection carries either one RPC session, or the sessions of an ordinary `ssh` client.
        """
        if self.link is not None or self.login is None:
            return False
        if self.username == OPERATOR_USERNAME:
            return self._accept_stock_session(self.login)
        if len(self.listener.links) >= self.listener.limits.max_links:
            self._close_code = "links_full"
            self._end_pending()
            self.disconnect(asyncssh.DISC_TOO_MANY_CONNECTIONS, "no room for another link")
            return False
        chan = self.create_server_channel(**CHANNEL)
        return chan, _LinkSession(self, chan)

    def _accept_stock_session(
        self, login: Login
    ) -> tuple[asyncssh.SSHServerChannel[bytes], StockSession] | bool:
        """Opens a session for an ordinary `ssh` client. With ControlMaster, one connection carries several sessions."""
        running = [session for session in self.listener.stock_sessions.get(self, ()) if not session.ended]
        if self.listener.receive is None or len(running) >= SESSIONS_MAX:
            return False
        chan = self.create_server_channel(**STOCK_CHANNEL)
        session = StockSession(self, chan, login, self.listener.receive)
        self.listener.stock_sessions[self] = [*running, session]
        self.listener.counters["visits"] += 1
        self._end_pending()
        if not running:
            self.set_close_timer(self.listener.limits.login_timeout_s)  # unless the request comes before
        return chan, session

    async def link_over(self, sock: socket.socket, login: Login) -> Link:
        listener = self.listener
        link = await link_over_socket(
            sock,
            login,
            self.addr,
            methods=listener.methods,
            limits=listener.limits,
            counters=listener.counters,
            dialled=False,
        )
        listener.add_link(link)
        return link

    def count_refused_request(self) -> None:
        self.listener.counters["refused_request"] += 1

    def on_session_ended(self) -> None:
        """Starts a timer that closes the connection, if all its SSH sessions have ended."""
        sessions = self.listener.stock_sessions.get(self)
        if sessions and all(session.ended for session in sessions):
            self.set_close_timer(CLOSE_AFTER_S)

    def set_close_timer(self, seconds: float | None) -> None:
        """Sets the time after which the connection is closed; None cancels it."""
        self._timer.cancel()
        if seconds is not None:
            self._timer = asyncio.get_running_loop().call_later(seconds, self.close_with_code, "no_link")

    def open_link(self, chan: asyncssh.SSHServerChannel[bytes]) -> Link:
        assert self.login is not None
        listener = self.listener
        self.link = Link(
            Channel(self, chan),
            self.login,
            self.addr,
            listener.methods,
            listener.limits,
            listener.counters,
            dialled=False,
        )
        self._end_pending()
        return self.link


class _LoginServer(asyncssh.SSHServer):
    """The asyncssh callbacks of one connection, which allow only public-key logins and session channels.

    asyncssh refuses by default any request that has no callback here.
    """

    def __init__(self, connection: _LoginConnection) -> None:
        self._connection = connection

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.on_connection_lost(exc)

    def begin_auth(self, username: str) -> bool:
        return True

    def public_key_auth_supported(self) -> bool:
        return True

    def session_requested(self) -> Any:
        return self._connection.accept_session()

    def _refuse_request(self, *args: Any, **kwargs: Any) -> bool:
        self._connection.count_refused_request()
        return False

    connection_requested = _refuse_request
    server_requested = _refuse_request
    unix_connection_requested = _refuse_request
    unix_server_requested = _refuse_request
    tun_requested = _refuse_request
    tap_requested = _refuse_request


class _LinkSession(ServerSession):
    """A server-side SSH session that accepts only the RPC subsystem, and creates a `Link` when it starts."""

    def __init__(self, connection: _LoginConnection, chan: asyncssh.SSHServerChannel[bytes]) -> None:
        self._connection = connection
        self._chan = chan

    def _refuse_request(self, *args: Any, **kwargs: Any) -> bool:
        self._connection.count_refused_request()
        return False

    shell_requested = _refuse_request
    exec_requested = _refuse_request
    pty_requested = _refuse_request

    def subsystem_requested(self, subsystem: str) -> bool:
        return (subsystem == SUBSYSTEM and self._connection.link is None) or self._refuse_request()

    def session_started(self) -> None:
        self.link = self._connection.open_link(self._chan)
        self._connection.listener.add_link(self.link)


def _user_present(login: Login, blob: bytes, signature: bytes) -> bool:
    """Returns True if the signature meets the login's requirements for FIDO hardware keys.

    `login` can require a touch, and user verification such as a PIN. A software key passes unless user verification is
    required.
    """
    if not key_line(blob).startswith("sk-"):
        return not login.need_verified
    flags = _hardware_flags(signature)
    touched = bool(flags & sshkey.TOUCHED) or not login.need_touch
    return touched and (bool(flags & sshkey.VERIFIED) or not login.need_verified)


def _hardware_flags(signature: bytes) -> int:
    """Returns the flags byte of a FIDO key's SSH signature, or 0 if the signature has none."""
    offset = 0
    for _ in range(2):
        offset += 4 + int.from_bytes(signature[offset : offset + 4], "big")
    return signature[offset] if offset < len(signature) else 0
