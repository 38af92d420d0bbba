"""The backbone on a NATS cluster: leases and summaries in JetStream key-value buckets, urgent updates on a subject.

=================  ====================  ==========================================================
bucket or subject  key                   holds
=================  ====================  ==========================================================
``qd-leases``      ``MESH_PUB``          the mesh's publisher and epoch, for 6 s after each renewal
``qd-summaries``   ``MESH_PUB``          its last summary, for 11 min: longer than an expired mesh is shown
``qd-summaries``   ``_clock``            an empty value, whose timestamp reads the servers' clock
``qd.summary.*``   ``MESH_PUB``          a summary that must be seen at once, or while no bucket has a leader
=================  ====================  ==========================================================

A key consists of the mesh's name and the first 8 bytes of its identity key in hex. Two meshes with the same name
therefore can't block each other. Readers choose between them by their pinned keys.

Values are encrypted with the backbone key, and bound to their mesh and purpose, so the cluster sees only names and
sizes. A value that fails to decrypt is dropped and counted. An attacker on the cluster can delete or replay values but
can't forge them, and a replayed value keeps its old epoch.

**Age.** A summary that arrives by subscription has age 0. For the summaries that exist on connecting, the node writes
`_clock` and compares the two server timestamps. The nodes' clocks are irrelevant. The servers' clocks must agree, as
they must for expiry anyway. A value with a future timestamp is skipped, because a live mesh renews it within 2 s.

**Outages.** `up` means that the buckets respond, not merely that a socket is open. While they don't, `hold` fails, and
summaries are only published on the subject. Nothing is queued for later.
"""

import asyncio
import contextlib
import hmac
import importlib
import logging
import os
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Annotated, Any

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Meta

from discovery.backbone.buckets import (
    VALUE_MAX_BYTES,
    Bucket,
    BucketGone,
    NatsUnavailable,
    ServerAddress,
    StoredValue,
    parse_servers,
)
from discovery.backbone.nats_login import NatsLogin
from discovery.backoff import Backoff
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, RemoteError
from discovery.identity import MESH_NAME, check_mesh
from discovery.member import U64
from discovery.summary import SignedSummary, pack_summary, unpack_summary
from discovery.wording import install_advice
lazy from discovery.backbone.jetstream import Connection

logger = logging.getLogger(__name__)

LEASE_TTL_S = 6
"""Lifetime of a lease value, equal to that of a claim on the mesh's own pool."""
SUMMARY_TTL_S = 660
"""Lifetime of a stored summary: slightly more than the 600 s for which an expired mesh stays listed."""
CLOCK = "_clock"
SUBJECT = "qd.summary"
KEY_BYTES = 32
PUB_BYTES = 8
"""Bytes of a mesh's identity key in the key of its values."""
_MESH_KEY = re.compile(rf"{MESH_NAME.pattern}_[0-9a-f]{{{2 * PUB_BYTES}}}")

CHECK_S = 1.0
"""Interval of the bucket health check on an idle connection. With the 1 s timeout, a hang is detected within 2 s."""
BUCKETS_BACKOFF_S = Backoff(0.25, CHECK_S)
"""Interval of checks while the buckets are unusable; it doubles up to `CHECK_S` if the errors come at once."""
SWITCH_SERVER_S = 3.0
"""Time without usable buckets after which another server is tried, because this one may be cut off from the rest."""
REASON_SPACING_S = 5.0
"""Minimum time between two reports of different reasons while the buckets are unusable."""
GRACE_S = 0.5
"""Time allowed for failing over to another server before a lost connection is reported."""
RETRY_BACKOFF_S = Backoff(0.1, 1.0)
"""First and longest pause after a round in which no server responded; the pause doubles."""
MAX_SERVERS = 32
MAX_SEEN = 4096

_SEALED_VERSION = b"\x01"
_NONCE_BYTES = 12
_LEASE = b"lease"
_SUMMARY = b"summary"


class LeaseValue(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of the lease to publish a mesh: the holder's node id, and its election number (epoch)."""

    holder: Annotated[int, Meta(ge=0)]
    epoch: U64


_encode = msgspec.msgpack.Encoder().encode
_lease_decoder = msgspec.msgpack.Decoder(LeaseValue)


def mesh_key(mesh: str, mesh_pub: bytes) -> str:
    """Returns the NATS bucket key under which a mesh's lease and summary are stored.

    Raises LocalError if the mesh name is invalid.
    """
    return f"{check_mesh(mesh)}_{mesh_pub[:PUB_BYTES].hex()}"


class NatsBackbone:
    """A node's client for the backbone on NATS. Use it only on the event loop's thread.

    No method raises a network error or takes longer than about a second. The constructor raises LocalError if a URL is
    invalid, the credentials can't be read, or nats-py is missing. Its arguments are:

    - `urls`: see `parse_servers`. These servers are tried in order, and then the servers that the cluster advertises.
    - `key`, `mesh_pub`: the backbone key and the mesh's identity key, 32 bytes each.
    - `me`: this node's id.
    - `on_summary(signed, age_s)`: receives the unverified summaries of all meshes, including this mesh.
    - `on_status(up, reason)`: receives the first status, each change and each failover. `reason` is the server's
      address, or a one-line error.
    - `may_take(holder, epoch)`: returns True if the holder is known to be gone, so that its lease can be taken early.
    - `read_login()`: returns the credentials. It is called for each connection, because their file may be renewed.
    """

    def __init__(
        self,
        *,
        urls: Sequence[str],
        key: bytes,
        mesh: str,
        mesh_pub: bytes,
        me: int,
        on_summary: Callable[[SignedSummary, float], None],
        on_status: Callable[[bool, str], None],
        may_take: Callable[[int, int], bool] = lambda holder, epoch: False,
        read_login: Callable[[], NatsLogin | None] = lambda: None,
    ) -> None:
        if not urls:
            raise LocalError("backbone: no nats:// address; specify one")
        servers = [server for url in urls for server in parse_servers(url)]
        try:
            self._jetstream: Any = importlib.import_module("discovery.backbone.jetstream")
        except ImportError as error:
            raise LocalError(
                f"backbone {servers[0]}: needs nats-py; {install_advice('nats')}, and deploy the hosts again"
            ) from error
        read_login()
        self._read_login = read_login
        self.mesh = mesh
        self._mesh_key = mesh_key(mesh, mesh_pub)
        self.lease: LeaseValue | None = None
        """Lease of this mesh as last read from the bucket, with any holder; None if there is none, or it is unknown."""
        self.counters: Counter[str] = Counter()
        """Error counts: `forged` (not decryptable), `malformed`, `ageless` (future timestamp) and `lost` (connections)."""
        self._sealer = _ValueSealer(key)
        self._node_id = me
        self._on_summary = on_summary
        self._on_status = on_status
        self._may_take = may_take
        self._leases = Bucket("qd-leases", LEASE_TTL_S)
        self._summaries = Bucket("qd-summaries", SUMMARY_TTL_S)
        self._configured_servers = tuple(dict.fromkeys(servers))
        self._servers = deque(self._configured_servers)
        self._connection: Connection | None = None
        self._usable = self._was_usable = False
        """True if the buckets are usable now, and if they were at any time during this connection."""
        self._revision = 0
        """Revision of this mesh's lease while this node holds it, as far as this connection knows; else 0."""
        self._lease_lock = asyncio.Lock()
        self._recheck = asyncio.Event()
        self._reported: tuple[bool, str] | None = None
        self._reported_at = 0.0
        self._down_timer: asyncio.TimerHandle | None = None
        self._failures: dict[ServerAddress, str] = {}
        self._seen_nonces: dict[str, bytes] = {}
        """Nonce of each mesh's last summary, because the same summary may arrive by subject and by bucket."""
        self._closing = False
        self._task: asyncio.Task[None] | None = None

    @property
    def up(self) -> bool:
        """True if the last response from NATS showed that leases and mesh summaries can be stored."""
        return self._usable and self._connection is not None and not self._connection.closed.is_set()

    @property
    def server(self) -> str | None:
        """The server that this node is connected to, without credentials."""
        return str(self._connection.server) if self._connection else None

    async def start(self) -> None:
        """Starts to connect, and returns at once; `on_status` reports the result."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._connect_forever(), name="nats backbone")

    async def close(self) -> None:
        """Disconnects within a second, whatever the server does. A lease that this node holds is left to expire."""
        self._closing = True
        self._cancel_down_report()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task}, timeout=0.9)

    async def hold(self, epoch: int) -> bool:
        """Acquires or renews the lease to publish this mesh. Returns True if NATS confirms this node as the holder.

        Call this every 2 s. Another node's lease can be taken once it has expired. It can be taken earlier if its epoch
        (election number) is below `epoch` and the `may_take` callback allows it. If several nodes try, one succeeds.
        """
        async with self._lease_lock:
            connection = self._connection
            if connection is not None and self.up:
                with self._report_failure(connection):
                    return await self._hold(connection, epoch)
            return False

    async def release(self) -> bool:
        """Releases the lease. Returns False if this node didn't hold it, or if the result is unknown."""
        async with self._lease_lock:
            connection = self._connection
            if connection is not None and self.up:
                with self._report_failure(connection):
                    return await self._release(connection)
            return False

    async def publish(self, signed: SignedSummary, urgent: bool = False) -> bool:
        """Stores this mesh's summary in the NATS bucket, from which all connected nodes receive it.

        An `urgent` summary is first sent as a plain NATS message, which doesn't wait for the cluster's disk writes.
        Returns True if the summary was stored. While the buckets are unusable, only the plain message is sent, and True
        means that the server responded afterwards.
        """
        connection = self._connection
        if connection is None:
            return False
        value = self._sealer.seal(_SUMMARY, self._mesh_key, pack_summary(signed))
        with self._report_failure(connection):
            if urgent or not self.up:
                await connection.publish(f"{SUBJECT}.{self._mesh_key}", value)
            if self.up:
                return bool(await connection.put(self._summaries, self._mesh_key, value))
            return await connection.responds()
        return False

    async def _hold(self, connection: Connection, epoch: int) -> bool:
        value = self._sealer.seal(_LEASE, self._mesh_key, _encode(LeaseValue(self._node_id, epoch)))
        revision = self._revision
        for _ in range(3):  # the lease may expire or be taken between reading and writing
            revision = await connection.put(self._leases, self._mesh_key, value, revision)
            if revision:
                self._revision = revision
                self.lease = LeaseValue(self._node_id, epoch)
                return True
            revision = await self._read_lease(connection)
            lease = self.lease
            if lease is None or lease.holder == self._node_id:
                continue
            if lease.epoch >= epoch or not self._may_take(lease.holder, lease.epoch):
                break
        self._revision = 0
        return False

    async def _release(self, connection: Connection) -> bool:
        revision = await self._read_lease(connection)
        is_holder = self.lease is not None and self.lease.holder == self._node_id
        self._revision = 0
        if not is_holder or not await connection.delete(self._leases, self._mesh_key, revision):
            return False
        self.lease = None
        return True

    async def _read_lease(self, connection: Connection) -> int:
        """Refreshes `self.lease`.

        Returns the revision of the lease or of its delete marker, or 0 if the key is missing.
        """
        stored = await connection.get(self._leases, self._mesh_key)
        self.lease = None
        if stored is None:
            return 0
        body = self._open(_LEASE, self._mesh_key, stored.value) if stored.value else None
        if body is not None:
            try:
                self.lease = _lease_decoder.decode(body)
            except msgspec.MsgspecError:
                logger.debug("the lease on NATS is malformed")
                self.counters["malformed"] += 1
        return stored.revision

    def _open(self, purpose: bytes, key: str, value: bytes) -> bytes | None:
        """Decrypts a stored value. Returns None, and counts the value as forged, if that fails."""
        is_plausible = len(value) <= VALUE_MAX_BYTES and _MESH_KEY.fullmatch(key)
        body = self._sealer.open(purpose, key, value) if is_plausible else None
        if body is None:
            logger.debug("dropped a NATS value that can't be decrypted")
            self.counters["forged"] += 1
        return body

    def _on_summary_value(self, key: str, value: bytes, age_s: float = 0.0) -> None:
        """Decrypts a mesh summary from NATS and passes it to `on_summary`. Drops duplicates and invalid values."""
        if not value or key == CLOCK:
            return
        nonce = value[: _ValueSealer.HEADER_BYTES]
        if self._seen_nonces.get(key) == nonce:
            return
        body = self._open(_SUMMARY, key, value)
        if body is None:
            return
        try:
            signed = unpack_summary(body)
        except RemoteError:
            logger.debug("dropped a malformed summary from NATS")
            self.counters["malformed"] += 1
            return
        if len(self._seen_nonces) >= MAX_SEEN:
            self._seen_nonces.clear()
        self._seen_nonces[key] = nonce
        self._run_callback(self._on_summary, signed, age_s)

    async def _connect_forever(self) -> None:
        """Tries the servers in rotation until `close`, with a backoff after each round without a stable connection."""
        failures = 0
        pause_s = RETRY_BACKOFF_S.initial
        while not self._closing:
            started_at = time.monotonic()
            was_usable = await self._use_server(self._servers[0])
            self._servers.rotate(-1)
            if was_usable:
                pause_s = RETRY_BACKOFF_S.initial
                # A short-lived connection counts as a failure, so that a flapping server can't cause a busy loop.
                if time.monotonic() - started_at >= RETRY_BACKOFF_S.maximum:
                    failures = 0
                    continue
            failures += 1
            if failures >= len(self._servers):
                logger.debug("no NATS server is usable: retrying in %s s", pause_s)
                self._report_status(False, self._failure_reason())
                await asyncio.sleep(pause_s)
                failures = 0
                pause_s = RETRY_BACKOFF_S.next_delay(pause_s)

    async def _use_server(self, server: ServerAddress) -> bool:
        """Opens one connection and uses it until it ends. Returns True if the buckets were usable through it."""
        try:
            connection: Connection = await self._jetstream.Connection.open(
                server, self._recheck.set, self._read_login()
            )
        except (NatsUnavailable, LocalError) as error:
            logger.debug("connecting to NATS failed: %s", type(error).__name__)
            self._failures[server] = str(error)
            return False
        self._connection = connection
        self._was_usable = False
        self._add_servers(connection.discovered_servers())
        try:
            await connection.subscribe(f"{SUBJECT}.*", self._on_summary_value)
            await connection.subscribe(self._summaries.subject("*"), self._on_summary_value)
            await self._monitor(connection)
            self._failures[server] = f"{server}: connection lost"
        except NatsUnavailable as error:
            self._failures[server] = str(error)
        finally:
            self._add_servers(connection.discovered_servers())
            self._connection = None
            self._usable = False
            self._revision = 0
            self.lease = None
            if self._reported and self._reported[0] and self._down_timer is None:
                loop = asyncio.get_running_loop()
                self._down_timer = loop.call_later(
                    GRACE_S, self._report_status, False, f"{server}: connection lost"
                )
            await connection.close()
        logger.debug("the NATS connection ended")
        self.counters["lost"] += 1
        return self._was_usable

    async def _monitor(self, connection: Connection) -> None:
        """Prepares the buckets and checks them until the connection ends.

        Raises NatsUnavailable if another server should be tried: this one hangs, or has had no usable buckets for
        `SWITCH_SERVER_S`.
        """
        failing_since = None
        retry_s = BUCKETS_BACKOFF_S.initial
        while not connection.closed.is_set():
            now = time.monotonic()
            self._recheck.clear()
            try:
                if not self._usable:
                    await self._prepare_buckets(connection)
                    failing_since = None
                    retry_s = BUCKETS_BACKOFF_S.initial
                elif now - connection.responded_at >= CHECK_S:
                    await self._read_lease(connection)
            except NatsUnavailable as error:
                self._on_bucket_failure(connection, str(error))
                failing_since = failing_since or now
                should_fail_over = now - failing_since >= SWITCH_SERVER_S and len(self._servers) > 1
                if should_fail_over or not await connection.responds():
                    raise
                await self._pause(max(BUCKETS_BACKOFF_S.initial, now + retry_s - time.monotonic()))
                retry_s = BUCKETS_BACKOFF_S.next_delay(retry_s)
            else:
                await self._pause(connection.responded_at + CHECK_S - time.monotonic())

    async def _pause(self, pause_s: float) -> None:
        """Sleeps for `pause_s`. Wakes early if the connection ends or a request finds the NATS buckets unusable."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._recheck.wait()

    async def _prepare_buckets(self, connection: Connection) -> None:
        """Creates any missing NATS buckets, passes the stored mesh summaries to `on_summary`, and sets the status to up."""
        await connection.ensure_bucket(self._leases)
        await connection.ensure_bucket(self._summaries)
        for pause_s in (0.05, 0.1, 0.2, 0.4):  # other servers learn of a new bucket a little later
            with log_and_ignore(logger, "writing the clock key", BucketGone):
                await connection.put(self._summaries, CLOCK, b"")
                break
            await asyncio.sleep(pause_s)
        read_at = time.monotonic()
        clock = await connection.get(self._summaries, CLOCK)
        summaries = await connection.get_all(self._summaries, _MESH_KEY.fullmatch)
        await self._read_lease(connection)
        self._usable = self._was_usable = True
        self._report_status(True, str(connection.server))
        for stored in summaries:
            age_s = _age_s(stored, clock)
            if age_s is not None:
                self._on_summary_value(stored.key, stored.value, age_s + time.monotonic() - read_at)
            elif stored.value:
                self.counters["ageless"] += 1

    def _add_servers(self, servers: Iterable[ServerAddress]) -> None:
        """Adds servers that the cluster reported; they are tried after the configured ones."""
        known_addrs = {server.addr for server in self._servers}
        for server in servers:
            if server.addr not in known_addrs and len(self._servers) < MAX_SERVERS:
                self._servers.append(server)
                known_addrs.add(server.addr)

    @contextlib.contextmanager
    def _report_failure(self, connection: Connection) -> Iterator[None]:
        """Catches NatsUnavailable, reports the backbone as down, and triggers an immediate bucket check."""
        try:
            yield
        except NatsUnavailable as error:
            self._on_bucket_failure(connection, str(error))
            self._recheck.set()

    def _on_bucket_failure(self, connection: Connection, reason: str) -> None:
        """Marks this connection's key-value buckets as unusable, and reports the backbone as down.

        The cached lease and its revision number are discarded too. The bucket may be recreated, which restarts its
        revision numbers at 1.
        """
        if connection is self._connection:
            logger.debug("the NATS buckets are unusable")
            self._usable = False
            self._revision = 0
            self.lease = None
            if not connection.closed.is_set():
                self._report_status(False, reason)

    def _failure_reason(self) -> str:
        """Returns a one-line explanation of why no NATS server is usable, based on the first configured server's error."""
        first, *others = self._configured_servers
        more = f" ({len(others)} more tried)" if others else ""
        return self._failures.get(first, f"{first}: not usable") + more

    def _cancel_down_report(self) -> None:
        if self._down_timer is not None:
            self._down_timer.cancel()
            self._down_timer = None

    def _report_status(self, up: bool, reason: str) -> None:
        self._cancel_down_report()
        now = time.monotonic()
        if self._closing or self._reported == (up, reason):
            return
        was_down = self._reported is not None and not self._reported[0]
        if not up and was_down and now - self._reported_at < REASON_SPACING_S:
            return
        self._reported = (up, reason)
        self._reported_at = now
        self._run_callback(self._on_status, up, reason)

    def _run_callback(self, callback: Callable[..., None], *args: Any) -> None:
        """Runs a callback, and passes any exception to the event loop's exception handler instead of raising it."""
        try:
            callback(*args)
        except Exception as error:
            asyncio.get_running_loop().call_exception_handler(
                {"message": "a callback of the NATS backbone raised", "exception": error}
            )


def _age_s(stored: StoredValue, clock: StoredValue | None) -> float | None:
    """Returns the age of a stored value in seconds, or None if it can't be determined.

    `clock` is a value that this node has just written. Its timestamp serves as the current time, so only the NATS
    servers' clocks matter.
    """
    if clock is None:
        return None
    if stored.revision >= clock.revision:
        return 0.0
    age_s = clock.stored_s - stored.stored_s
    return age_s if age_s >= 0 else None


class _ValueSealer:
    """Encrypts the values stored in NATS, binding each to one mesh and one purpose (lease or summary).

    A value consists of a version byte, a random 12-byte nonce, the AES-256-GCM ciphertext and a 16-byte tag.

    The AES key is derived from the backbone key by HKDF-SHA256. The info string, `quarterdeck/1|nats|purpose|mesh`, is
    also the authenticated data. Since each mesh and purpose has its own key, even ten years of use stay far below the
    safe limit of 2³² random nonces per key.
    """

    HEADER_BYTES = len(_SEALED_VERSION) + _NONCE_BYTES

    def __init__(self, key: bytes) -> None:
        if len(key) != KEY_BYTES:
            raise LocalError(f"a backbone key is {KEY_BYTES} bytes, not {len(key)}")
        self._extracted = hmac.digest(bytes(32), key, "sha256")

    def seal(self, purpose: bytes, mesh_key: str, body: bytes) -> bytes:
        context = self._context(purpose, mesh_key)
        head = _SEALED_VERSION + os.urandom(_NONCE_BYTES)
        return head + self._aead(context).encrypt(head[1:], body, context)

    def open(self, purpose: bytes, mesh_key: str, value: bytes) -> bytes | None:
        """Returns the body, or None if it wasn't encrypted with this key for this mesh and purpose."""
        if not value.startswith(_SEALED_VERSION) or len(value) < self.HEADER_BYTES:
            return None
        context = self._context(purpose, mesh_key)
        try:
            return self._aead(context).decrypt(
                value[1 : self.HEADER_BYTES], value[self.HEADER_BYTES :], context
            )
        except InvalidTag:
            return None

    def _context(self, purpose: bytes, mesh_key: str) -> bytes:
        return b"quarterdeck/1|nats|" + purpose + b"|" + mesh_key.encode()

    def _aead(self, context: bytes) -> AESGCM:
        return AESGCM(hmac.digest(self._extracted, context + b"\x01", "sha256"))
