"""The backbone on a NATS cluster: leases and summaries in JetStream key-value buckets, news on a subject.

=================  ====================  ==========================================================
bucket or subject  key                   holds
=================  ====================  ==========================================================
``qd-leases``      ``MESH_PUB``          who publishes it and in which epoch, for 6 s after each hold
``qd-summaries``   ``MESH_PUB``          its last summary, for 11 min: longer than an expired mesh is shown
``qd-summaries``   ``_clock``            nothing; when it was put tells the time by the servers' clock
``qd.summary.*``   ``MESH_PUB``          a summary that must be seen at once, or while no bucket has a leader
=================  ====================  ==========================================================

A mesh is its name and its identity key (the first 8 bytes in hex): two meshes that chose one name have each their own
lease and summary, and neither keeps the other from publishing. Who is meant by the name, followers judge by their pins.

Every value is sealed with the backbone's key, for its mesh and its place: the cluster sees names and sizes.
What doesn't open is dropped and counted. Someone on the cluster without the key can delete or replay, and can
invent nothing; a replayed summary or lease is no newer than what it repeats.

**Age.** What arrives while connected has age 0: it is told when it is put. What is found on connecting is as old
as the bucket's clock says: something is put, and the times at which the bucket stored the two are compared. No
node's own clock has a say; the servers' have to agree among themselves, which their own expiry needs as well. A
value that seems to come from the future has no known age and is not told: a live mesh renews it within 2 s.

**Away.** `up` says that the buckets answer, not merely that a socket is open. While they don't, holding is refused
and summaries still go out on the subject if the server passes it on. Nothing is kept to be sent later.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import importlib
import os
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Any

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
from discovery.errors import LocalError, RemoteError
from discovery.identity import MESH_NAME, check_mesh
from discovery.member import U64
from discovery.summary import SignedSummary, pack_summary, unpack_summary
from discovery.wording import install_advice

if TYPE_CHECKING:
    from discovery.backbone.jetstream import Connection

LEASE_TTL_S = 6
"""Lifetime of a lease value, equal to that of a claim on the mesh's own pool."""
SUMMARY_TTL_S = 660
"""Lifetime of a summary value. An expired mesh is shown for 600 s; after that, nothing of it is left here either."""
CLOCK = "_clock"
SUBJECT = "qd.summary"
KEY_BYTES = 32
PUB_BYTES = 8
"""Bytes of a mesh's identity key in the key of its values."""
_MESH_KEY = re.compile(rf"{MESH_NAME.pattern}_[0-9a-f]{{{2 * PUB_BYTES}}}")

CHECK_S = 1.0
"""Interval at which the buckets are checked, if nothing else proves that they answer. An answer may take a second, so a
server that hangs is noticed within 2 s."""
BUCKETS_BACKOFF_S = Backoff(0.25, CHECK_S)
"""Interval of checks while the buckets are unusable; it doubles up to `CHECK_S` if the errors come at once."""
SWITCH_SERVER_S = 3.0
"""Time without usable buckets after which another server is tried, because this one may be cut off from the rest."""
REASON_SPACING_S = 5.0
"""Least time between two reports of different reasons while the buckets are unusable."""
GRACE_S = 0.5
"""Time after a lost connection in which another server may replace it without a report."""
RETRY_BACKOFF_S = Backoff(0.1, 1.0)
"""First and longest pause after a round in which no server answered; the pause doubles."""
MAX_SERVERS = 32
MAX_SEEN = 4096

_SEALED_VERSION = b"\x01"
_NONCE_BYTES = 12
_LEASE, _SUMMARY = b"lease", b"summary"


class LeaseValue(msgspec.Struct, frozen=True, array_like=True):
    """Value of a lease: the holder's id, and the epoch of its claim."""

    holder: Annotated[int, Meta(ge=0)]
    epoch: U64


_encode = msgspec.msgpack.Encoder().encode
_held = msgspec.msgpack.Decoder(LeaseValue)


def mesh_key(mesh: str, mesh_pub: bytes) -> str:
    """Returns the key of a mesh's values. Raises LocalError if the mesh name is invalid."""
    return f"{check_mesh(mesh)}_{mesh_pub[:PUB_BYTES].hex()}"


class NatsBackbone:
    """One node on the cluster. All calls and callbacks happen on the event loop's thread; no call raises because
    of the network, and none takes longer than about a second.

    `urls`: each `nats://` or `tls://`, `[user:password@ or token@]host[:port]`, more hosts after commas. They are
    tried in this order, then those that the cluster tells of. `key`: 32 bytes, the backbone's. `mesh_pub`: 32 bytes,
    the mesh's identity key. `me`: this node's id. `on_summary(signed, age_s)`: a summary, unverified, of any mesh,
    also of this one. `on_status(up, reason)`: told when it is first known, on each change, and when another server
    took over; `reason` names the server, or says what is wrong, in one line. `may_take(holder, epoch)`: whether that
    holder is known to be gone, so that its lease needn't be waited out. `read_login()`: the NKey or token to log in with,
    read for each connection, because its file may be renewed. LocalError when an URL makes no sense, the login can't be
    read, or nats-py is missing.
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
        given = [server for url in urls for server in parse_servers(url)]
        try:
            self._jetstream: Any = importlib.import_module("discovery.backbone.jetstream")
        except ImportError as error:
            raise LocalError(
                f"backbone {given[0]}: needs nats-py; {install_advice('nats')}, and deploy the hosts again"
            ) from error
        read_login()
        self._read_login = read_login
        self.mesh = mesh
        self._mesh_key = mesh_key(mesh, mesh_pub)
        self.lease: LeaseValue | None = None
        """Lease of this mesh as last read from the bucket, with any holder; None if there is none, or it is unknown."""
        self.counters: Counter[str] = Counter()
        """`forged`: did not open; `malformed`: opened, and is no value of ours; `ageless`: from the future;
        `lost`: connections that ended."""
        self._box = _ValueSealer(key)
        self._me = me
        self._on_summary, self._on_status, self._may_take = on_summary, on_status, may_take
        self._leases, self._summaries = (
            Bucket("qd-leases", LEASE_TTL_S),
            Bucket("qd-summaries", SUMMARY_TTL_S),
        )
        self._given = tuple(dict.fromkeys(given))
        self._servers = deque(self._given)
        self._connection: Connection | None = None
        self._usable = self._was_usable = False
        """True if the buckets are usable now, and if they were at any time during this connection."""
        self._revision = 0
        """Revision of this mesh's lease while this node holds it, as far as this connection knows; else 0."""
        self._leasing = asyncio.Lock()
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
        """True if leases and summaries can be stored, as of the last answer."""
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
        """Takes or renews this mesh's lease; repeat every 2 s. Returns True only if the bucket now has this node as the
        holder.

        Another node's lease can be taken after its expiry, or if its epoch is lower and `may_take` allows it. If
        several nodes try, one succeeds.
        """
        async with self._leasing:
            connection = self._connection
            if connection is not None and self.up:
                with self._report_failure(connection):
                    return await self._hold(connection, epoch)
            return False

    async def release(self) -> bool:
        """Releases the lease. Returns False if this node didn't hold it, or if the result is unknown."""
        async with self._leasing:
            connection = self._connection
            if connection is not None and self.up:
                with self._report_failure(connection):
                    return await self._release(connection)
            return False

    async def publish(self, signed: SignedSummary, urgent: bool = False) -> bool:
        """Stores this mesh's summary, which all connected nodes see at once. Urgent summaries are first sent on the
        subject, so that they don't wait for the disks of a majority of the cluster. Returns True if the summary is
        stored, or, while the buckets are unusable, if the server passed it on."""
        connection = self._connection
        if connection is None:
            return False
        value = self._box.seal(_SUMMARY, self._mesh_key, pack_summary(signed))
        with self._report_failure(connection):
            if urgent or not self.up:
                await connection.publish(f"{SUBJECT}.{self._mesh_key}", value)
            if self.up:
                return bool(await connection.put(self._summaries, self._mesh_key, value))
            return await connection.responds()
        return False

    async def _hold(self, connection: Connection, epoch: int) -> bool:
        value = self._box.seal(_LEASE, self._mesh_key, _encode(LeaseValue(self._me, epoch)))
        revision = self._revision
        for _ in range(3):  # the lease may expire or be taken between reading and writing
            revision = await connection.put(self._leases, self._mesh_key, value, revision)
            if revision:
                self._revision, self.lease = revision, LeaseValue(self._me, epoch)
                return True
            revision = await self._read(connection)
            held = self.lease
            if held is None or held.holder == self._me:
                continue
            if held.epoch >= epoch or not self._may_take(held.holder, held.epoch):
                break
        self._revision = 0
        return False

    async def _release(self, connection: Connection) -> bool:
        revision = await self._read(connection)
        mine = self.lease is not None and self.lease.holder == self._me
        self._revision = 0
        if not mine or not await connection.delete(self._leases, self._mesh_key, revision):
            return False
        self.lease = None
        return True

    async def _read(self, connection: Connection) -> int:
        """Reads this mesh's lease. Returns its revision, or that of the mark that a release left, or 0."""
        stored = await connection.get(self._leases, self._mesh_key)
        self.lease = None
        if stored is None:
            return 0
        body = self._open(_LEASE, self._mesh_key, stored.value) if stored.value else None
        if body is not None:
            try:
                self.lease = _held.decode(body)
            except msgspec.MsgspecError:
                self.counters["malformed"] += 1
        return stored.revision

    def _open(self, place: bytes, key: str, value: bytes) -> bytes | None:
        """Returns the decrypted value for this mesh and place. Returns None, and counts it, if that fails."""
        possible = len(value) <= VALUE_MAX_BYTES and _MESH_KEY.fullmatch(key)
        body = self._box.open(place, key, value) if possible else None
        if body is None:
            self.counters["forged"] += 1
        return body

    def _on_summary_value(self, key: str, value: bytes, age_s: float = 0.0) -> None:
        """Handles a summary from the subject or from the bucket."""
        if not value or key == CLOCK:
            return
        nonce = value[: _ValueSealer.HEAD]
        if self._seen_nonces.get(key) == nonce:
            return
        body = self._open(_SUMMARY, key, value)
        if body is None:
            return
        try:
            signed = unpack_summary(body)
        except RemoteError:
            self.counters["malformed"] += 1
            return
        if len(self._seen_nonces) >= MAX_SEEN:
            self._seen_nonces.clear()
        self._seen_nonces[key] = nonce
        self._run_callback(self._on_summary, signed, age_s)

    async def _connect_forever(self) -> None:
        """Connects to one server after the other, for ever; `_use_server` stays with one while it works."""
        failed, pause_s = 0, RETRY_BACKOFF_S.initial
        while not self._closing:
            began = time.monotonic()
            good = await self._use_server(self._servers[0])
            self._servers.rotate(-1)
            if good:
                pause_s = RETRY_BACKOFF_S.initial
                if time.monotonic() - began >= RETRY_BACKOFF_S.maximum:
                    failed = 0
                    continue
            failed += 1
            if failed >= len(self._servers):
                self._report_status(False, self._failure_reason())
                await asyncio.sleep(pause_s)
                failed, pause_s = 0, RETRY_BACKOFF_S.next_delay(pause_s)

    async def _use_server(self, server: ServerAddress) -> bool:
        """Opens one connection and uses it until it ends. Returns True if the buckets were usable through it."""
        try:
            connection: Connection = await self._jetstream.Connection.open(
                server, self._recheck.set, self._read_login()
            )
        except (NatsUnavailable, LocalError) as error:
            self._failures[server] = str(error)
            return False
        self._connection, self._was_usable = connection, False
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
            self._connection, self._usable, self._revision, self.lease = None, False, 0, None
            if self._reported and self._reported[0] and self._down_timer is None:
                loop = asyncio.get_running_loop()
                self._down_timer = loop.call_later(
                    GRACE_S, self._report_status, False, f"{server}: connection lost"
                )
            await connection.close()
        self.counters["lost"] += 1
        return self._was_usable

    async def _monitor(self, connection: Connection) -> None:
        """Prepares the buckets and checks them until the connection ends. Raises NatsUnavailable if another server
        should be tried: this one hangs, or has had no usable buckets for `SWITCH_SERVER_S`."""
        failing_since, again_s = None, BUCKETS_BACKOFF_S.initial
        while not connection.closed.is_set():
            now = time.monotonic()
            self._recheck.clear()
            try:
                if not self._usable:
                    await self._prepare_buckets(connection)
                    failing_since, again_s = None, BUCKETS_BACKOFF_S.initial
                elif now - connection.answered_at >= CHECK_S:
                    await self._read(connection)
            except NatsUnavailable as error:
                self._on_bucket_failure(connection, str(error))
                failing_since = failing_since or now
                hopeless = now - failing_since >= SWITCH_SERVER_S and len(self._servers) > 1
                if hopeless or not await connection.responds():
                    raise
                await self._pause(max(BUCKETS_BACKOFF_S.initial, now + again_s - time.monotonic()))
                again_s = BUCKETS_BACKOFF_S.next_delay(again_s)
            else:
                await self._pause(connection.answered_at + CHECK_S - time.monotonic())

    async def _pause(self, pause_s: float) -> None:
        """Waits for this long, or until the connection ends or a call finds the buckets unusable."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._recheck.wait()

    async def _prepare_buckets(self, connection: Connection) -> None:
        """Makes missing buckets, reports their summaries, and sets the status to up."""
        await connection.ensure_bucket(self._leases)
        await connection.ensure_bucket(self._summaries)
        for pause_s in (0.05, 0.1, 0.2, 0.4):  # other servers learn of a new bucket a little later
            with contextlib.suppress(BucketGone):
                await connection.put(self._summaries, CLOCK, b"")
                break
            await asyncio.sleep(pause_s)
        read_at = time.monotonic()
        clock = await connection.get(self._summaries, CLOCK)
        found = await connection.get_all(self._summaries, _MESH_KEY.fullmatch)
        await self._read(connection)
        self._usable = self._was_usable = True
        self._report_status(True, str(connection.server))
        for stored in found:
            age_s = _age_s(stored, clock)
            if age_s is not None:
                self._on_summary_value(stored.key, stored.value, age_s + time.monotonic() - read_at)
            elif stored.value:
                self.counters["ageless"] += 1

    def _add_servers(self, servers: Iterable[ServerAddress]) -> None:
        """Adds servers that the cluster reported; they are tried after the configured ones."""
        known = {server.addr for server in self._servers}
        for server in servers:
            if server.addr not in known and len(self._servers) < MAX_SERVERS:
                self._servers.append(server)
                known.add(server.addr)

    @contextlib.contextmanager
    def _report_failure(self, connection: Connection) -> Iterator[None]:
        """Turns a failed call into a status instead of an error, and has the buckets checked again at once."""
        try:
            yield
        except NatsUnavailable as error:
            self._on_bucket_failure(connection, str(error))
            self._recheck.set()

    def _on_bucket_failure(self, connection: Connection, why: str) -> None:
        """Marks this connection's buckets as unusable. The lease is then unknown, because a bucket that is made again
        counts its revisions from 1."""
        if connection is self._connection:
            self._usable, self._revision, self.lease = False, 0, None
            if not connection.closed.is_set():
                self._report_status(False, why)

    def _failure_reason(self) -> str:
        """Returns the reason why no server is usable, in one line: that of the first server."""
        first, *others = self._given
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
        if not up and self._reported and not self._reported[0] and now - self._reported_at < REASON_SPACING_S:
            return
        self._reported, self._reported_at = (up, reason), now
        self._run_callback(self._on_status, up, reason)

    def _run_callback(self, callback: Callable[..., None], *args: Any) -> None:
        """Runs a callback. An exception in it is reported as a bug of its owner, and doesn't stop this class."""
        try:
            callback(*args)
        except Exception as error:
            asyncio.get_running_loop().call_exception_handler(
                {"message": "a callback of the NATS backbone raised", "exception": error}
            )


def _age_s(stored: StoredValue, clock: StoredValue | None) -> float | None:
    """Returns the age of a stored value when the clock key was stored, by the bucket's own clock; None if unknown."""
    if clock is None:
        return None
    if stored.revision >= clock.revision:
        return 0.0
    age_s = clock.stored_s - stored.stored_s
    return age_s if age_s >= 0 else None


class _ValueSealer:
    """Encrypts a value for one mesh and one place: version (1), nonce (12), AES-256-GCM of the body with its tag (16).

    The AES key is HKDF-SHA256 of the backbone's key with info `quarterdeck/1|nats|place|mesh`, which is the
    authenticated data too. Nonces are random. Each mesh and place has a key of its own, so even ten years of nonces
    stay far below the safe limit of 2³².
    """

    HEAD = 1 + 12

    def __init__(self, key: bytes) -> None:
        if len(key) != KEY_BYTES:
            raise LocalError(f"a backbone key is {KEY_BYTES} bytes, not {len(key)}")
        self._extracted = hmac.digest(bytes(32), key, "sha256")

    def seal(self, place: bytes, mesh_key: str, body: bytes) -> bytes:
        about = self._about(place, mesh_key)
        head = _SEALED_VERSION + os.urandom(_NONCE_BYTES)
        return head + self._aead(about).encrypt(head[1:], body, about)

    def open(self, place: bytes, mesh_key: str, value: bytes) -> bytes | None:
        """Returns the body, or None if it wasn't encrypted with this key for this mesh and place."""
        if not value.startswith(_SEALED_VERSION) or len(value) < self.HEAD:
            return None
        about = self._about(place, mesh_key)
        try:
            return self._aead(about).decrypt(value[1 : self.HEAD], value[self.HEAD :], about)
        except InvalidTag:
            return None

    def _about(self, place: bytes, mesh_key: str) -> bytes:
        return b"quarterdeck/1|nats|" + place + b"|" + mesh_key.encode()

    def _aead(self, about: bytes) -> AESGCM:
        return AESGCM(hmac.digest(self._extracted, about + b"\x01", "sha256"))
