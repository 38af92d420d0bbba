"""One connection to one NATS server. Every call has a timeout, and fails with a one-line message.

The automatic reconnection of `nats-py` isn't used, because it queues unsent messages and doesn't detect a hanging
server. Instead, a failed connection is closed, and the caller opens a new one.

This module sends JetStream's JSON requests itself, so it works with any nats-py 2.x. The server must be version 2.9 or
later.
"""

import asyncio
import contextlib
import datetime
import logging
import ssl
import time
from collections.abc import Callable, Mapping
from itertools import batched
from typing import Any

import msgspec
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import NoRespondersError, NoServersError, SecureConnWantedError

from discovery.backbone.buckets import (
    VALUE_MAX_BYTES,
    Bucket,
    BucketGone,
    NatsUnavailable,
    ServerAddress,
    StoredValue,
)
from discovery.backbone.nats_login import NatsLogin
from discovery.error_log import ignore_library_errors

logger = logging.getLogger(__name__)

CONNECT_S = 1.5
"""Timeout for TCP, TLS and the server's greeting together."""
RESPONSE_TIMEOUT_S = 1.0
"""Timeout for one response of a server, or of a bucket's leader."""
CREATE_S = 3.0
"""Timeout for creating a bucket; on three servers it elects a leader before it responds."""
SNAPSHOT_S = 3.0
"""Timeout for the list of a bucket's keys."""
PARALLEL_READS = 64
"""Number of keys that are read in parallel."""
MAX_KEYS = 2000
"""Maximum number of keys that are read from a bucket: twice the meshes that a directory accepts, in case a stranger
filled the bucket."""
CLOSE_S = 0.2
"""Timeout for flushing buffered data on close, and separately for the library's cleanup."""
REPLICAS = 3
"""Replicas of a bucket in a cluster with at least three JetStream servers. Smaller clusters use one.

Two replicas would need both servers for a quorum, and so be less available than one.
"""

_NO_MESSAGE = 10037
_NO_STREAM = 10059
_OTHER_CONFIG = 10058
_UNAVAILABLE = 503
"""API code for a temporary failure."""
_WRONG_REVISION = frozenset({10071, 10164})
_JETSTREAM_OFF = frozenset({10039, 10076})
_LOGIN_REFUSED = "login refused; correct user:password@ or token@ in the address, or --nats-credentials"
_NS = 1_000_000_000

logging.getLogger("nats").propagate = False
logging.getLogger("nats").addHandler(logging.NullHandler())


class _Error(msgspec.Struct):
    code: int = 0
    err_code: int = 0
    description: str = ""


class _Message(msgspec.Struct):
    seq: int
    time: datetime.datetime
    data: bytes = b""


class _State(msgspec.Struct, frozen=True):
    subjects: dict[str, int] | None = None


class _Response(msgspec.Struct):
    """The fields of a JetStream response that are used here."""

    error: _Error | None = None
    seq: int = 0
    message: _Message | None = None
    config: dict[str, object] | None = None
    cluster: dict[str, object] | None = None
    state: _State = _State()


_response_decoder = msgspec.json.Decoder(_Response)


class _Client(Client):
    """A NATS client that enforces TLS for `tls://`, and signs with NKeys without an extra library.

    nats-py before 2.17 treats `tls://` as a hint, and would send a password in clear text to a server without TLS.
    """

    tls_wanted = False
    login: NatsLogin | None = None

    @property
    def ssl_context(self) -> ssl.SSLContext:
        """The TLS context, without Python 3.13's strict X.509 checks, which reject most private CAs."""
        context = super().ssl_context
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context

    def _connect_command(self) -> bytes:
        if self.tls_wanted and not self._server_info.get("tls_required"):
            raise SecureConnWantedError
        command: bytes = super()._connect_command()
        nonce = self._server_info.get("nonce")
        if self.login is None or not isinstance(nonce, str):
            return command
        verb, _, options = command.partition(b" ")
        fields = msgspec.json.decode(options, type=dict[str, object]) | self.login.connect_fields(nonce)
        return verb + b" " + msgspec.json.encode(fields) + b"\r\n"


class Connection:
    """A live connection. `closed` is set when it ends for any reason; it never reconnects."""

    def __init__(self, server: ServerAddress, client: Client, on_close: Callable[[], None]) -> None:
        self.server = server
        self.closed = asyncio.Event()
        self.responded_at = 0.0
        """Time of JetStream's last response, in monotonic seconds."""
        self._client = client
        self._on_close = on_close
        self._open_timeouts: set[asyncio.Timeout] = set()

    @classmethod
    async def open(
        cls, server: ServerAddress, on_close: Callable[[], None], login: NatsLogin | None = None
    ) -> Connection:
        """Connects and logs in. Raises NatsUnavailable on failure. `on_close` is called when the connection closes."""
        client = _Client()
        client.tls_wanted = server.tls
        client.login = login
        last_errors: list[Exception] = []

        async def on_error(error: Exception) -> None:
            last_errors[:] = [error]

        async def on_closed() -> None:
            connection._mark_closed()

        connection = cls(server, client, on_close)
        options: dict[str, Any] = {"tls_hostname": server.tls_name} if server.tls_name else {}
        try:
            async with asyncio.timeout(CONNECT_S):
                await client.connect(
                    servers=[str(server)],
                    name="quarterdeck",
                    user=server.user,
                    password=server.password,
                    token=server.token,
                    error_cb=on_error,
                    closed_cb=on_closed,
                    allow_reconnect=False,
                    max_reconnect_attempts=1,
                    reconnect_time_wait=0,
                    connect_timeout=1,
                    no_echo=True,
                    **options,
                )
                read_task = getattr(client, "_reading_task", None)
                if not client.is_connected or read_task is None:
                    raise ConnectionResetError("connection reset by peer")
                # Every version ends this task with the connection; some don't call `closed_cb` for a lost server.
                read_task.add_done_callback(lambda _: connection._mark_closed())
        except Exception as error:
            is_login_refused = isinstance(error, ConnectionError) and connection._requires_login()
            cause = _error_text(
                last_errors[0] if last_errors and isinstance(error, NoServersError) else error
            )
            await connection.close()
            raise NatsUnavailable(f"{server}: {_LOGIN_REFUSED if is_login_refused else cause}") from error
        except BaseException:
            await connection.close()
            raise
        return connection

    async def close(self) -> None:
        """Flushes buffered data if possible, and disconnects. Never raises, and takes less than 0.5 s."""
        self._mark_closed()
        try:
            if self._client.is_connected:
                with ignore_library_errors(logger, "flushing to NATS"):
                    async with asyncio.timeout(CLOSE_S):
                        await self._client.flush(timeout=1)
        finally:
            # Without this, the cleanup would wait for a server that accepts no more bytes.
            writer = getattr(getattr(self._client, "_transport", None), "_io_writer", None)
            if writer is not None:
                writer.transport.abort()
            tasks = self._tasks()
            with ignore_library_errors(logger, "closing the NATS connection"):
                async with asyncio.timeout(CLOSE_S):
                    await self._client.close()
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks, timeout=CLOSE_S)

    def _tasks(self) -> list[asyncio.Task[Any]]:
        """Returns the unfinished asyncio tasks of nats-py, which versions before 2.15 leave running after a close."""
        subscriptions = getattr(self._client, "_subs", {}).values()
        tasks = [
            *(
                getattr(self._client, name, None)
                for name in ("_reading_task", "_ping_interval_task", "_flusher_task")
            ),
            *(getattr(subscription, "_wait_for_msgs_task", None) for subscription in subscriptions),
        ]
        return [task for task in tasks if task is not None and not task.done()]

    def _mark_closed(self) -> None:
        """Marks the connection as closed, and ends all waiting requests at once."""
        if self.closed.is_set():
            return
        self.closed.set()
        self._on_close()
        for timeout in self._open_timeouts:
            with contextlib.suppress(RuntimeError):
                timeout.reschedule(0.0)

    def discovered_servers(self) -> list[ServerAddress]:
        """Returns the other servers of the cluster that the connected server advertises, with the same credentials."""
        servers = []
        for uri in self._client.discovered_servers:
            if uri.hostname and uri.port:
                current = self.server
                name = (current.tls_name or current.addr[0]) if current.tls else None
                addr = (uri.hostname, uri.port)
                servers.append(
                    ServerAddress(addr, current.tls, current.user, current.password, current.token, name)
                )
        return servers

    def _requires_login(self) -> bool:
        """Returns True if the server requires a login.

        Such a server disconnects unknown clients, sometimes before its reason can be read.
        """
        return bool(getattr(self._client, "_server_info", {}).get("auth_required"))

    async def responds(self) -> bool:
        """Returns True if the server responds to a ping, regardless of the state of JetStream."""
        with ignore_library_errors(logger, "pinging NATS"):
            async with self._timeout(RESPONSE_TIMEOUT_S / 2):
                await self._client.flush(timeout=1)
            return not self.closed.is_set()
        return False

    async def subscribe(self, subject: str, callback: Callable[[str, bytes], None]) -> None:
        """Subscribes to a subject. `callback` gets the last token of each message's subject, and the payload."""

        async def on_message(message: Msg) -> None:
            callback(message.subject.rpartition(".")[2], message.data)

        with self._as_unavailable():
            async with self._timeout(RESPONSE_TIMEOUT_S):
                await self._client.subscribe(subject, cb=on_message)

    async def publish(self, subject: str, payload: bytes) -> None:
        """Publishes a message to all subscribers, without an acknowledgement."""
        with self._as_unavailable():
            async with self._timeout(RESPONSE_TIMEOUT_S):
                await self._client.publish(subject, payload)

    async def put(self, bucket: Bucket, key: str, value: bytes, revision: int | None = None) -> int:
        """Stores a value, and returns its new revision.

        With `revision`, this is a compare-and-swap: it returns 0 and changes nothing unless that is the key's last
        revision (0 for a missing key). After NatsUnavailable, the write may or may not have happened.
        """
        return await self._put(bucket, key, value, revision, {})

    async def delete(self, bucket: Bucket, key: str, revision: int) -> bool:
        """Marks the key as deleted, if `revision` is its last one. Returns True on success."""
        return bool(await self._put(bucket, key, b"", revision, {"KV-Operation": "DEL"}))

    async def get(self, bucket: Bucket, key: str) -> StoredValue | None:
        """Returns a key's latest value. It is read from the bucket's leader server, so it is never stale."""
        request = {"last_by_subj": bucket.subject(key)}
        response = await self._api(f"STREAM.MSG.GET.{bucket.stream}", request, allowed_code=_NO_MESSAGE)
        message = response.message
        return StoredValue(key, message.data, message.seq, message.time.timestamp()) if message else None

    async def get_all(self, bucket: Bucket, is_wanted: Callable[[str], object]) -> list[StoredValue]:
        """Returns the latest values of up to `MAX_KEYS` keys that `is_wanted` accepts, including deleted keys.

        Each key is read with a separate request, because a JetStream consumer for all keys could be placed on a server that
        has just died.
        """
        request = {"subjects_filter": bucket.subject("*")}
        response = await self._api(f"STREAM.INFO.{bucket.stream}", request, timeout_s=SNAPSHOT_S)
        all_keys = (subject.removeprefix(bucket.subject("")) for subject in response.state.subjects or ())
        keys = [key for key in all_keys if is_wanted(key)][:MAX_KEYS]
        values: list[StoredValue | None] = []
        for batch in batched(keys, PARALLEL_READS):
            values += await asyncio.gather(*(self.get(bucket, key) for key in batch))
        return [stored for stored in values if stored is not None]

    async def ensure_bucket(self, bucket: Bucket) -> None:
        """Creates the bucket if it is missing. Otherwise corrects its TTL, or adds replicas if the cluster has grown."""
        response = await self._api(f"STREAM.INFO.{bucket.stream}", None, allowed_code=_NO_STREAM)
        existing = response.config
        desired = _config(bucket, REPLICAS)
        if existing is None:
            endpoint = f"STREAM.CREATE.{bucket.stream}"
            response = await self._api(endpoint, desired, timeout_s=CREATE_S, allow_errors=True)
            if response.error and response.error.code == _UNAVAILABLE:
                self._raise_for_error(response)
            elif response.error and response.error.err_code != _OTHER_CONFIG:
                logger.debug(
                    "creating bucket %s with one replica, after error %s",
                    bucket.name,
                    response.error.err_code,
                )
                await self._api(endpoint, _config(bucket, 1), timeout_s=CREATE_S, allowed_code=_OTHER_CONFIG)
        elif existing.get("max_age") != desired["max_age"]:
            fixed = {**existing, **{key: desired[key] for key in ("max_age", "duplicate_window")}}
            await self._api(f"STREAM.UPDATE.{bucket.stream}", fixed, timeout_s=CREATE_S)
        elif response.cluster and existing.get("num_replicas", 1) in range(REPLICAS):
            grown = {**existing, "num_replicas": REPLICAS}
            await self._api(f"STREAM.UPDATE.{bucket.stream}", grown, timeout_s=CREATE_S, allow_errors=True)

    async def _put(
        self, bucket: Bucket, key: str, value: bytes, revision: int | None, headers: dict[str, str]
    ) -> int:
        headers = {"Nats-Expected-Stream": bucket.stream, **headers}
        if revision is not None:
            headers["Nats-Expected-Last-Subject-Sequence"] = str(revision)
        try:
            response = await self._request(bucket.subject(key), value, RESPONSE_TIMEOUT_S, headers)
        except NoRespondersError as error:
            raise BucketGone(f"{self.server}: no server has the bucket {bucket.name}") from error
        if response.error and revision is not None and response.error.err_code in _WRONG_REVISION:
            return 0
        self._raise_for_error(response)
        return response.seq

    async def _api(
        self,
        endpoint: str,
        body: Mapping[str, object] | None,
        *,
        timeout_s: float = RESPONSE_TIMEOUT_S,
        allowed_code: int = 0,
        allow_errors: bool = False,
    ) -> _Response:
        """Calls the JetStream API, and returns the response.

        Raises NatsUnavailable for an error response, unless its code is `allowed_code` or `allow_errors` is set.
        """
        payload = msgspec.json.encode(body) if body is not None else b""
        try:
            response = await self._request(f"$JS.API.{endpoint}", payload, timeout_s, None)
        except NoRespondersError as error:
            raise NatsUnavailable(f"{self.server}: JetStream is off; start nats-server with -js") from error
        if not allow_errors and not (response.error and response.error.err_code == allowed_code):
            self._raise_for_error(response)
        return response

    def _raise_for_error(self, response: _Response) -> None:
        error = response.error
        if error is None:
            return
        if error.err_code == _NO_STREAM:
            raise BucketGone(f"{self.server}: {error.description}")
        if error.err_code in _JETSTREAM_OFF:
            raise NatsUnavailable(
                f"{self.server}: JetStream is off for this account; enable it for the account"
            )
        raise NatsUnavailable(f"{self.server}: JetStream error: {error.description or error.code}")

    async def _request(
        self, subject: str, payload: bytes, timeout_s: float, headers: dict[str, str] | None
    ) -> _Response:
        """Returns the decoded response to one request.

        Raises NoRespondersError if there is no receiver, NatsUnavailable for other failures.
        """
        with self._as_unavailable():
            async with self._timeout(timeout_s):
                message = await self._client.request(subject, payload, timeout=timeout_s, headers=headers)
            response = _response_decoder.decode(message.data)
        self.responded_at = time.monotonic()
        return response

    @contextlib.asynccontextmanager
    async def _timeout(self, timeout_s: float) -> Any:
        """Raises TimeoutError when the time is up, or at once when the connection closes."""
        async with asyncio.timeout(0 if self.closed.is_set() else timeout_s) as timeout:
            self._open_timeouts.add(timeout)
            try:
                yield
            finally:
                self._open_timeouts.discard(timeout)

    @contextlib.contextmanager
    def _as_unavailable(self) -> Any:
        try:
            yield
        except NoRespondersError, NatsUnavailable:
            raise
        except Exception as error:  # any failure inside the library only means that the server is unavailable
            if self._client.is_closed:
                self._mark_closed()
            is_lost = self.closed.is_set()
            raise NatsUnavailable(
                f"{self.server}: {'connection lost' if is_lost else _error_text(error)}"
            ) from error


def _config(bucket: Bucket, replicas: int) -> dict[str, object]:
    ttl_ns = bucket.ttl_s * _NS
    return {
        "name": bucket.stream,
        "subjects": [bucket.subject(">")],
        "retention": "limits",
        "storage": "file",
        "discard": "new",
        "max_msgs_per_subject": 1,
        "max_msgs": -1,
        "max_bytes": -1,
        "max_consumers": -1,
        "max_msg_size": VALUE_MAX_BYTES,
        "max_age": ttl_ns,
        "duplicate_window": min(ttl_ns, 120 * _NS),
        "allow_rollup_hdrs": True,
        "deny_delete": True,
        "num_replicas": replicas,
    }


def _error_text(error: BaseException) -> str:
    """Returns a message for the user, which replaces the library's text where that is unclear."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted ({error.verify_message}); set SSL_CERT_FILE to its CA"
    if isinstance(error, SecureConnWantedError):
        return "the server doesn't offer TLS; use nats://, or give the server a certificate"
    if isinstance(error, TimeoutError):
        return "no response in time"
    if isinstance(error, ConnectionRefusedError) or "Connect call failed" in str(error):
        return "connection refused; is nats-server running there?"
    if isinstance(error, OSError):
        return (error.strerror or str(error)).lower()
    if isinstance(error, msgspec.MsgspecError):
        return f"an invalid response ({error})"
    text = str(error).removeprefix("nats: ").strip().strip("'")
    if "authorization" in text.lower():
        return _LOGIN_REFUSED
    return text or type(error).__name__
