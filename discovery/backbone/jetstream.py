"""One connection to one NATS server. Each call ends within its time limit, and reports a failure in one line.

`nats-py` is used for its connection only. Its own reconnecting stores unsent messages for later and accepts a server
that hangs; here a failed connection is dropped, and the caller opens the next. JetStream is called by its JSON
messages, with time limits of our own, so any nats-py 2.x works. The server needs JetStream as of 2.9, nothing newer.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import logging
import ssl
import time
from collections.abc import Callable, Mapping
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
"""Time limit for TCP, TLS and the server's greeting together."""
ANSWER_S = 1.0
"""Time limit for one answer of a server, or of a bucket's leader."""
CREATE_S = 3.0
"""Time limit for making a bucket; on three servers it elects a leader before it answers."""
SNAPSHOT_S = 3.0
"""Time limit for the list of a bucket's keys."""
PARALLEL_READS = 64
"""Number of keys that are read in parallel."""
MAX_KEYS = 2000
"""Most keys that are read from a bucket: twice the meshes that a directory accepts, in case a stranger filled the
bucket."""
CLOSE_S = 0.2
"""Time limit for sending the rest, and again for the library's cleanup."""
COPIES = 3
"""Copies of a bucket in a cluster with three JetStream servers; else one. Two copies would need both servers alive,
which is worse than one."""

_NO_MESSAGE, _NO_STREAM, _OTHER_CONFIG = 10037, 10059, 10058
_UNAVAILABLE = 503
"""API code for a temporary failure."""
_WRONG_REVISION = frozenset({10071, 10164})
_JETSTREAM_OFF = frozenset({10039, 10076})
_LOGIN = "login refused; correct user:password@ or token@ in the address, or --nats-credentials"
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


class _Answer(msgspec.Struct):
    """The fields of a JetStream answer that are used here."""

    error: _Error | None = None
    seq: int = 0
    message: _Message | None = None
    config: dict[str, object] | None = None
    cluster: dict[str, object] | None = None
    state: _State = _State()


_answer = msgspec.json.Decoder(_Answer)


class _Client(Client):
    """Sends credentials only over TLS if TLS was requested. nats-py before 2.17 treats `tls://` as a hint, and would
    send a password unencrypted to any server that offers no TLS. Signs with NKeys itself: nats-py needs another library
    for that."""

    tls_wanted = False
    login: NatsLogin | None = None

    @property
    def ssl_context(self) -> ssl.SSLContext:
        """Returns a context without the strict rules of Python 3.13, which refuse most home-made authorities."""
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
        answered = msgspec.json.decode(options, type=dict[str, object]) | self.login.answer(nonce)
        return verb + b" " + msgspec.json.encode(answered) + b"\r\n"


class Connection:
    """A live connection. `closed` is set when it ends for any reason; it never reconnects."""

    def __init__(self, server: ServerAddress, client: Client, ended: Callable[[], None]) -> None:
        self.server = server
        self.closed = asyncio.Event()
        self.answered_at = 0.0
        """Time of JetStream's last answer, in monotonic seconds."""
        self._client = client
        self._ended = ended
        self._open_timeouts: set[asyncio.Timeout] = set()

    @classmethod
    async def open(
        cls, server: ServerAddress, ended: Callable[[], None], login: NatsLogin | None = None
    ) -> Connection:
        """Returns a connection after the login. Raises NatsUnavailable otherwise. `ended` is called after `closed` is
        set."""
        client = _Client()
        client.tls_wanted, client.login = server.tls, login
        last: list[Exception] = []

        async def on_error(why: Exception) -> None:
            last[:] = [why]

        async def on_closed() -> None:
            connection._end()

        connection = cls(server, client, ended)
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
                reading = getattr(client, "_reading_task", None)
                if not client.is_connected or reading is None:
                    raise ConnectionResetError("connection reset by peer")
                # Every version ends this task with the connection; some don't call `closed_cb` for a lost server.
                reading.add_done_callback(lambda _: connection._end())
        except Exception as error:
            cut = isinstance(error, ConnectionError) and connection._asks_for_login()
            cause = _error_text(last[0] if last and isinstance(error, NoServersError) else error)
            await connection.close()
            raise NatsUnavailable(f"{server}: {_LOGIN if cut else cause}") from error
        except BaseException:
            await connection.close()
            raise
        return connection

    async def close(self) -> None:
        """Sends the rest, if the server accepts it, and disconnects. Never raises; takes less than 0.5 s."""
        self._end()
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
        """Returns the library's tasks for this connection; versions before 2.15 leave some running."""
        subscriptions = getattr(self._client, "_subs", {}).values()
        tasks = [
            *(
                getattr(self._client, name, None)
                for name in ("_reading_task", "_ping_interval_task", "_flusher_task")
            ),
            *(getattr(subscription, "_wait_for_msgs_task", None) for subscription in subscriptions),
        ]
        return [task for task in tasks if task is not None and not task.done()]

    def _end(self) -> None:
        """Marks the connection as closed, and ends all waiting requests at once."""
        if self.closed.is_set():
            return
        self.closed.set()
        self._ended()
        for wait in self._open_timeouts:
            with contextlib.suppress(RuntimeError):
                wait.reschedule(0.0)

    def discovered_servers(self) -> list[ServerAddress]:
        """Returns the cluster's other servers that this one reported, with the same credentials."""
        found = []
        for uri in self._client.discovered_servers:
            if uri.hostname and uri.port:
                mine = self.server
                name = (mine.tls_name or mine.addr[0]) if mine.tls else None
                addr = (uri.hostname, uri.port)
                found.append(ServerAddress(addr, mine.tls, mine.user, mine.password, mine.token, name))
        return found

    def _asks_for_login(self) -> bool:
        """Returns True if the server requires a login. Such a server disconnects unknown clients, sometimes before its
        reason can be read."""
        return bool(getattr(self._client, "_server_info", {}).get("auth_required"))

    async def responds(self) -> bool:
        """Returns True if the server itself answers, whatever its JetStream does."""
        with ignore_library_errors(logger, "pinging NATS"):
            async with self._within(ANSWER_S / 2):
                await self._client.flush(timeout=1)
            return not self.closed.is_set()
        return False

    async def subscribe(self, subject: str, heard: Callable[[str, bytes], None]) -> None:
        """Subscribes to a subject. `heard` gets the last word of each message's subject, and the payload."""

        async def on_message(message: Msg) -> None:
            heard(message.subject.rpartition(".")[2], message.data)

        with self._as_unavailable():
            async with self._within(ANSWER_S):
                await self._client.subscribe(subject, cb=on_message)

    async def publish(self, subject: str, payload: bytes) -> None:
        """Publishes a message to all subscribers, without an acknowledgement."""
        with self._as_unavailable():
            async with self._within(ANSWER_S):
                await self._client.publish(subject, payload)

    async def put(self, bucket: Bucket, key: str, value: bytes, revision: int | None = None) -> int:
        """Stores a value and returns its revision. With `revision`, only if that is the key's last revision (0: no
        value); otherwise returns 0 and changes nothing. After NatsUnavailable the result is unknown."""
        return await self._put(bucket, key, value, revision, {})

    async def delete(self, bucket: Bucket, key: str, revision: int) -> bool:
        """Marks the key as deleted, if `revision` is its last one. Returns True on success."""
        return bool(await self._put(bucket, key, b"", revision, {"KV-Operation": "DEL"}))

    async def get(self, bucket: Bucket, key: str) -> StoredValue | None:
        """Returns the last value from the bucket's leader, never an older copy."""
        ask = {"last_by_subj": bucket.subject(key)}
        answer = await self._api(f"STREAM.MSG.GET.{bucket.stream}", ask, spare=_NO_MESSAGE)
        found = answer.message
        return StoredValue(key, found.data, found.seq, found.time.timestamp()) if found else None

    async def get_all(self, bucket: Bucket, wanted: Callable[[str], object]) -> list[StoredValue]:
        """Returns the last value of each wanted key, deleted ones included, at most `MAX_KEYS`. Each key is read by a
        request of its own, because a consumer for all of them could be placed on a server that has just died."""
        ask = {"subjects_filter": bucket.subject("*")}
        answer = await self._api(f"STREAM.INFO.{bucket.stream}", ask, within_s=SNAPSHOT_S)
        named = (subject.removeprefix(bucket.subject("")) for subject in answer.state.subjects or ())
        keys = [key for key in named if wanted(key)][:MAX_KEYS]
        found: list[StoredValue | None] = []
        for start in range(0, len(keys), PARALLEL_READS):
            found += await asyncio.gather(
                *(self.get(bucket, key) for key in keys[start : start + PARALLEL_READS])
            )
        return [stored for stored in found if stored is not None]

    async def ensure_bucket(self, bucket: Bucket) -> None:
        """Makes the bucket if there is none. Corrects its ttl, and adds copies if the cluster has grown."""
        answer = await self._api(f"STREAM.INFO.{bucket.stream}", None, spare=_NO_STREAM)
        there, wanted = answer.config, _config(bucket, COPIES)
        if there is None:
            where = f"STREAM.CREATE.{bucket.stream}"
            answer = await self._api(where, wanted, within_s=CREATE_S, refusable=True)
            if answer.error and answer.error.code == _UNAVAILABLE:
                self._check(answer)
            elif answer.error and answer.error.err_code != _OTHER_CONFIG:
                await self._api(where, _config(bucket, 1), within_s=CREATE_S, spare=_OTHER_CONFIG)
        elif there.get("max_age") != wanted["max_age"]:
            fixed = {**there, **{key: wanted[key] for key in ("max_age", "duplicate_window")}}
            await self._api(f"STREAM.UPDATE.{bucket.stream}", fixed, within_s=CREATE_S)
        elif answer.cluster and there.get("num_replicas", 1) in range(COPIES):
            grown = {**there, "num_replicas": COPIES}
            await self._api(f"STREAM.UPDATE.{bucket.stream}", grown, within_s=CREATE_S, refusable=True)

    async def _put(
        self, bucket: Bucket, key: str, value: bytes, revision: int | None, headers: dict[str, str]
    ) -> int:
        headers = {"Nats-Expected-Stream": bucket.stream, **headers}
        if revision is not None:
            headers["Nats-Expected-Last-Subject-Sequence"] = str(revision)
        try:
            answer = await self._request(bucket.subject(key), value, ANSWER_S, headers)
        except NoRespondersError as error:
            raise BucketGone(f"{self.server}: no server has the bucket {bucket.name}") from error
        if answer.error and revision is not None and answer.error.err_code in _WRONG_REVISION:
            return 0
        self._check(answer)
        return answer.seq

    async def _api(
        self,
        what: str,
        body: Mapping[str, object] | None,
        *,
        within_s: float = ANSWER_S,
        spare: int = 0,
        refusable: bool = False,
    ) -> _Answer:
        """Returns an answer of JetStream's API. Raises NatsUnavailable for an error, except for the code `spare`, or
        for any error if `refusable`."""
        payload = msgspec.json.encode(body) if body is not None else b""
        try:
            answer = await self._request(f"$JS.API.{what}", payload, within_s, None)
        except NoRespondersError as error:
            raise NatsUnavailable(f"{self.server}: JetStream is off; start nats-server with -js") from error
        if not refusable and not (answer.error and answer.error.err_code == spare):
            self._check(answer)
        return answer

    def _check(self, answer: _Answer) -> None:
        error = answer.error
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
        self, subject: str, payload: bytes, within_s: float, headers: dict[str, str] | None
    ) -> _Answer:
        """Returns the decoded answer to one request. Raises NoRespondersError if there is no receiver, NatsUnavailable
        for other failures."""
        with self._as_unavailable():
            async with self._within(within_s):
                message = await self._client.request(subject, payload, timeout=within_s, headers=headers)
            answer = _answer.decode(message.data)
        self.answered_at = time.monotonic()
        return answer

    @contextlib.asynccontextmanager
    async def _within(self, timeout_s: float) -> Any:
        """Raises TimeoutError when the time is up, or at once when the connection closes."""
        async with asyncio.timeout(0 if self.closed.is_set() else timeout_s) as wait:
            self._open_timeouts.add(wait)
            try:
                yield
            finally:
                self._open_timeouts.discard(wait)

    @contextlib.contextmanager
    def _as_unavailable(self) -> Any:
        try:
            yield
        except (NoRespondersError, NatsUnavailable):
            raise
        except Exception as error:  # any failure inside the library only means that the server is unavailable
            if self._client.is_closed:
                self._end()
            lost = self.closed.is_set()
            raise NatsUnavailable(
                f"{self.server}: {'connection lost' if lost else _error_text(error)}"
            ) from error


def _config(bucket: Bucket, copies: int) -> dict[str, object]:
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
        "num_replicas": copies,
    }


def _error_text(why: BaseException) -> str:
    """Returns the error as text for people, in our own words where the library's are unclear."""
    if isinstance(why, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted ({why.verify_message}); set SSL_CERT_FILE to its CA"
    if isinstance(why, SecureConnWantedError):
        return "the server doesn't offer TLS; use nats://, or give the server a certificate"
    if isinstance(why, TimeoutError):
        return "no response in time"
    if isinstance(why, ConnectionRefusedError) or "Connect call failed" in str(why):
        return "connection refused; is nats-server running there?"
    if isinstance(why, OSError):
        return (why.strerror or str(why)).lower()
    if isinstance(why, msgspec.MsgspecError):
        return f"an invalid response ({why})"
    text = str(why).removeprefix("nats: ").strip().strip("'")
    if "authorization" in text.lower():
        return _LOGIN
    return text or type(why).__name__
