"""Keeps the directory of other meshes up to date by subscribing to their node lists over SSH.

A node that can publish its own mesh (a lease candidate, such as a gateway or console) subscribes to every other mesh's
publisher, so that it is ready for a failover. Any other node subscribes to one candidate of its own mesh, called its
source, and only while a reader needs the data. When a stream breaks, the directory keeps its rows until they expire or
a full update replaces them.
"""

import asyncio
import base64
import contextlib
import logging
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from functools import partial
from itertools import batched
from typing import Protocol

import msgspec

from agent.context.node_context import NodeContext
from agent.mesh.federation.mesh_watch import MeshWatch
from agent.mesh.federation.missing_nodes import MissingNodes
from agent.mesh.federation.node_backbone import NodeBackbone
from agent.mesh.federation.publisher_candidates import PublisherCandidates
from agent.mesh.network.router import Router
from agent.protocol.api.federation import DIRECTORY, DirectoryRequest, Frame, FrameSchema, PackedSummary
from agent.protocol.api.meshes import MeshInfo
from agent.protocol.api.nodes import HELLO
from agent.system.home import RunEntry
from agent.system.network.addresses import host_fingerprint
from agent.system.runtime.tasks import Tasks
from discovery.backoff import Backoff
from discovery.directory import Directory, NodeEntry, decode_entries
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import id_text
from discovery.links import Link
from discovery.member import Addr, Member, placeholder_member
from discovery.rpc import Empty
from discovery.summary import SignedSummary, Summary, unpack_summary

logger = logging.getLogger(__name__)


RETRY_BACKOFF_S = Backoff(0.3, 10.0)
UNLISTED_BACKOFF_S = Backoff(RETRY_BACKOFF_S.initial, 30.0)
"""Retry delays for a mesh that refuses this mesh's login."""
HOME_CHECK_S = 1.0
RTT_EVERY_S = 15.0
HELLO_TIMEOUT_S = 3.0
FRAME_TIMEOUT_S = 5.0
"""Time without a frame after which a publisher is dialled again. A publisher sends a frame every 2 s.

The timeout is short enough for the publisher to fall back to gossip before its last summary expires.
"""
SOURCE_TIMEOUT_S = 3.0
"""Time without a frame after which this node switches to another gateway or console, before its data expires.

Those nodes send a frame every second.
"""
SOURCE_RETRY_S = 0.5
VERIFY_BATCH = 32
"""Number of record signatures verified before yielding to the event loop, which takes about 4 ms.

Larger updates are verified one stream at a time.
"""
LINGER_S = 60.0
"""Time for which an on-demand directory subscription stays open after its last reader has finished."""
READY_TIMEOUT_S = 1.0
"""Time for which a reader waits for the first frames."""
ROWS_MAX = 20_000

_last_seen_decoder = msgspec.msgpack.Decoder(list[tuple[int, int]])


class PublisherSilent(RemoteError):
    """Raised when the stream of another mesh's node list sends no message within its timeout."""


class PartialUpdate(msgspec.Struct):
    """Collects the rows of an update to a mesh's node list, when the update spans several messages."""

    full: bool = False
    """True if the update replaces all rows of the mesh."""
    entries: list[NodeEntry] = msgspec.field(default_factory=list)
    gone: dict[int, str] = msgspec.field(default_factory=dict)

    def reset(self, *, full: bool) -> None:
        self.full = full
        self.entries = []
        self.gone = {}


class Subscription(msgspec.Struct):
    """The connection state of the subscription to one other mesh's node list."""

    mesh: str
    publisher: bytes
    task: asyncio.Task[None] | None = None
    route: str | None = None
    rtt_s: float | None = None
    listed: bool | None = None
    """True if the other mesh accepts this mesh's login; None until one of its nodes has responded."""
    refused: bool = False
    """True if the publisher refused this mesh's login. A node of that mesh on this machine is then used instead."""
    problem: str = ""


class Owner(Protocol):
    """The part of `Federation` that `DirectoryClient` uses."""

    directory: Directory
    missing_nodes: MissingNodes
    candidates: PublisherCandidates
    backbone: NodeBackbone
    watch: MeshWatch

    def receive_summary(
        self, signed: SignedSummary, age_s: float, addr: Addr | None, *, from_member: bool
    ) -> bool: ...
    def merge_rows(
        self, mesh: str, entries: list[NodeEntry], gone: dict[int, str], now: float, *, full: bool
    ) -> None: ...
    def clear_rows(self, mesh: str) -> None: ...
    def update_last_seen(self, mesh: str, seen: list[tuple[int, int]], now: float) -> None: ...
    def update_listening(self) -> None: ...
    def confirm_expiries(self) -> None: ...
    def mark_changed(self) -> None: ...
    def flush_soon(self) -> None: ...


class DirectoryClient:
    """Subscribes to the node lists of other meshes, directly or through a gateway or console of this mesh."""

    def __init__(self, context: NodeContext, tasks: Tasks, router: Router, federation: Owner) -> None:
        self._context = context
        self._tasks = tasks
        self._router = router
        self._federation = federation
        self.subscriptions: dict[str, Subscription] = {}
        self.mesh_rows: dict[str, tuple[float, MeshInfo]] = {}
        """(arrival time, row of `qd meshes`) by mesh name, as received from `source`."""
        self._source_task: asyncio.Task[None] | None = None
        self.source: Member | None = None
        """The member of this mesh from which the directory was last requested."""
        self.is_following = False
        """True while this node gets the directory from another member of its mesh, or is trying to."""
        self.is_current = False
        """True while the stream from `source` is open and has delivered the whole directory."""
        self._complete = asyncio.Event()
        self._last_read_at = 0.0
        self._readers = 0
        self._verify_lock = asyncio.Lock()
        self._closing = False

    # --- candidates follow every publisher

    def follow_publisher(self, summary: Summary) -> None:
        """Subscribes to the node that published this summary, unless that subscription already exists."""
        if self._closing:
            return
        subscription = self.subscriptions.get(summary.mesh)
        if subscription is None:
            subscription = self.subscriptions[summary.mesh] = Subscription(summary.mesh, summary.publisher)
        elif subscription.task is not None:
            if subscription.publisher == summary.publisher:
                return
            subscription.task.cancel()

        logger.debug("mesh %s: subscribing to its publisher %s", summary.mesh, summary.publisher_name)
        subscription.publisher = summary.publisher
        subscription.refused = False
        subscription.task = self._tasks.keep_running(partial(self._run_subscription, subscription))

    def unfollow(self, mesh: str) -> None:
        """Ends the subscription to a mesh. The mesh's next summary starts a new subscription."""
        subscription = self.subscriptions.get(mesh)
        if subscription is not None and subscription.task is not None:
            subscription.task.cancel()
            subscription.task = subscription.route = subscription.rtt_s = None

    def unfollow_all(self) -> None:
        """Ends all subscriptions to other meshes, because another node of this mesh now relays their node lists."""
        for mesh in self.subscriptions:
            self.unfollow(mesh)

    async def _run_subscription(self, subscription: Subscription) -> None:
        retry_s = RETRY_BACKOFF_S.initial
        while True:
            started_at = time.monotonic()
            try:
                await self._read_stream(subscription)
                subscription.problem = "the stream has ended"
            except Refused as error:
                logger.debug("mesh %s: subscription refused: %s", subscription.mesh, error.code)
                subscription.problem = error.sentence
                if error.code == "login":
                    subscription.listed = False
                    subscription.refused = True
                    if self._local_member(subscription.mesh) is None:
                        self._federation.clear_rows(subscription.mesh)
            except QuarterdeckError as error:
                logger.debug("mesh %s: subscription failed: %s", subscription.mesh, type(error).__name__)
                subscription.problem = str(error)
            subscription.route = subscription.rtt_s = None
            self._federation.mark_changed()

            if time.monotonic() - started_at > RETRY_BACKOFF_S.maximum:
                retry_s = RETRY_BACKOFF_S.initial
            await self._wait_before_retry(subscription, retry_s * random.uniform(0.75, 1.25))
            backoff = UNLISTED_BACKOFF_S if subscription.listed is False else RETRY_BACKOFF_S
            retry_s = backoff.next_delay(retry_s)

    async def _wait_before_retry(self, subscription: Subscription, pause_s: float) -> None:
        """Waits `pause_s` before reconnecting to another mesh.

        If that mesh refused the last login, the wait ends as soon as one of its nodes starts on this machine, because a
        local node may accept the login.
        """
        until = time.monotonic() + pause_s
        while (remaining_s := until - time.monotonic()) > 0:
            if not subscription.refused:
                await asyncio.sleep(remaining_s)
                return
            before = self._local_member(subscription.mesh)
            await asyncio.sleep(min(remaining_s, HOME_CHECK_S))
            if before is None and self._local_member(subscription.mesh) is not None:
                return

    async def _read_stream(self, subscription: Subscription) -> None:
        listing = self._federation.directory.meshes.get(subscription.mesh)
        if listing is None:
            raise RemoteError(f"{subscription.mesh}: no node publishes it")
        member = publisher_member(listing.summary)
        if subscription.refused:
            member = self._local_member(subscription.mesh) or member
        await self._router.link_to(member)
        sent_at = time.monotonic()
        _, route = await self._router.call(member, HELLO, Empty(), HELLO_TIMEOUT_S)
        link, _ = await self._router.link_to(member)
        subscription.route = route
        subscription.rtt_s = time.monotonic() - sent_at
        subscription.listed = True
        self._federation.mark_changed()
        rtt_task = asyncio.create_task(self._measure_rtt(subscription, link))
        update = PartialUpdate()
        try:
            request = DirectoryRequest(scope="mesh", node=id_text(self._context.id))
            async for frame in _read_frames(link.stream(DIRECTORY, request)):
                subscription.problem = ""
                await self._apply_frame(frame, update, mesh=subscription.mesh)
        except PublisherSilent:
            self._router.mark_unresponsive(link)
            raise
        finally:
            rtt_task.cancel()
            if link.closed:
                self._federation.backbone.check_member(member.id)

    async def is_publisher_reachable(self, summary: Summary, timeout_s: float) -> bool:
        """Returns True if the agent that published this summary is running and can be reached."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._router.call(publisher_member(summary), HELLO, Empty(), timeout_s)
        except Refused as error:
            # An agent proves its host key before it refuses a login.
            return error.code == "login"
        except QuarterdeckError, TimeoutError:
            return False
        return True

    def _local_member(self, mesh: str) -> Member | None:
        """Returns a node of `mesh` that runs on this machine, or None.

        Such a node may accept a login that the publisher refuses.
        """
        running = self._context.home.running()
        return next((running_member(entry) for entry in running if entry.mesh == mesh), None)

    async def _measure_rtt(self, subscription: Subscription, link: Link) -> None:
        """Measures the round-trip time to the publisher every RTT_EVERY_S."""
        while not link.closed:
            await asyncio.sleep(RTT_EVERY_S)
            sent_at = time.monotonic()
            with log_and_ignore(logger, "measuring the round-trip time", QuarterdeckError):
                await link.call(HELLO, Empty(), HELLO_TIMEOUT_S)
                subscription.rtt_s = time.monotonic() - sent_at

    # --- other nodes follow one candidate of this mesh

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Context manager that keeps the list of other meshes updated during the block, and for LINGER_S after it."""
        self._readers += 1
        self._ensure_source()
        try:
            yield
        finally:
            self._readers -= 1
            self._last_read_at = time.monotonic()

    async def ready(self) -> None:
        """Waits until the other meshes and their nodes have been loaded, for READY_TIMEOUT_S at most."""
        if self._federation.candidates.active:
            return
        self._ensure_source()
        if not self._complete.is_set() and self._federation.candidates.sources():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(READY_TIMEOUT_S):
                    await self._complete.wait()

    def _ensure_source(self) -> None:
        self._last_read_at = time.monotonic()
        if self._federation.candidates.active or self._closing:
            return
        if self._source_task is None or self._source_task.done():
            self._complete.clear()
            self._source_task = self._tasks.keep_running(self._run_source)

    def _is_directory_needed(self) -> bool:
        return bool(self._readers) or time.monotonic() - self._last_read_at < LINGER_S

    async def _run_source(self) -> None:
        """Streams the other meshes' node lists from a member of this mesh, for as long as this node needs them.

        If the stream fails, the next member is tried.
        """
        tried: set[int] = set()
        self._set_following(True)
        while self._is_directory_needed():
            sources = self._federation.candidates.sources()
            member = next((source for source in sources if source.id not in tried), None)
            if member is None:
                tried.clear()
                await asyncio.sleep(SOURCE_RETRY_S)
                continue

            with log_and_ignore(logger, "streaming the directory", QuarterdeckError, TimeoutError):
                async with asyncio.timeout(READY_TIMEOUT_S):
                    link, _ = await self._router.link_to(member)
                self.source = member
                updates: dict[str, PartialUpdate] = {}
                request = DirectoryRequest(scope="all")
                async for frame in _read_frames(link.stream(DIRECTORY, request), SOURCE_TIMEOUT_S):
                    tried.clear()
                    await self._apply_source_frame(frame, updates)
                    if not self._is_directory_needed():
                        break
            self.is_current = False
            tried.add(member.id)
        self._complete.clear()
        self._set_following(False)

    async def _apply_source_frame(self, frame: Frame, updates: dict[str, PartialUpdate]) -> None:
        """Applies a message in which a member relays another mesh's data. `updates` has unfinished updates, by mesh."""
        if "mesh" in frame:
            await self._apply_frame(frame, updates.setdefault(frame["mesh"], PartialUpdate()))
        rows = [row for row in frame.get("rows", ()) if "mesh" in row]
        if rows:
            self.mesh_rows = {str(row["mesh"]): (time.monotonic(), row) for row in rows}
            self._context.topics.view_changed.publish(())
        for summary in frame.get("summaries", ()):
            self._apply_summary(summary, from_member=True)
        if "watched" in frame:
            self._federation.watch.sync.merge(frame["watched"])
        if frame.get("whole"):  # The source has now sent the whole directory once.
            self._complete.set()
            self.is_current = True
            self._federation.confirm_expiries()

    def _set_following(self, is_following: bool) -> None:
        self.is_following = is_following
        self._federation.update_listening()

    # --- frames

    def _apply_summary(self, frame: PackedSummary, *, from_member: bool) -> None:
        body = frame.get("summary")
        age_ms = frame.get("age_ms", 0)
        if body is not None:
            self._federation.receive_summary(
                unpack_summary(body), age_ms / 1000, None, from_member=from_member
            )

    async def _apply_frame(self, frame: Frame, update: PartialUpdate, mesh: str | None = None) -> None:
        """Applies one stream message (frame) to the local copy of another mesh's summary and node list.

        A node list can span several frames, which `update` collects until the last one arrives. `mesh` is the only mesh
        that the stream may describe, or None if a member of this mesh relays all meshes. Raises RemoteError if the
        frame is malformed.
        """
        federation = self._federation
        frame_mesh = frame.get("mesh")
        if frame_mesh is None or (mesh is not None and frame_mesh != mesh):
            raise RemoteError(f"a directory of {str(frame_mesh)[:64]!r}, not of {mesh}")
        self._apply_summary(frame, from_member=mesh is None)

        # Node rows. `full` starts a complete list, `gone` has the departed nodes, and `more` announces another frame.
        body = frame.get("entries")
        now = time.monotonic()
        if body is not None:
            entries = decode_entries(body)
            if len(entries) > VERIFY_BATCH:
                # Verify many signatures ahead in batches, so that merging the rows doesn't block the event loop.
                await self._verify_entries(entries)
            if frame.get("full"):
                update.reset(full=True)
            update.entries += entries
            update.gone |= dict(frame.get("gone", ()))
            if len(update.entries) > ROWS_MAX:
                raise RemoteError("the directory has too many entries")
            if not frame.get("more"):
                federation.merge_rows(frame_mesh, update.entries, update.gone, now, full=update.full)
                update.reset(full=False)
        federation.directory.mark_rows_current(frame_mesh, now)

        # The nodes that belong to that mesh, but are offline.
        missing = frame.get("away")
        if missing is not None:
            entries = decode_entries(missing)
            await self._verify_entries(entries)
            if federation.missing_nodes.update(frame_mesh, entries):
                federation.mark_changed()
                federation.flush_soon()

        # The time since each online node was last seen.
        seen = frame.get("seen")
        if seen is not None:
            try:
                federation.update_last_seen(frame_mesh, _last_seen_decoder.decode(seen)[:ROWS_MAX], now)
            except (msgspec.MsgspecError, ValueError) as error:
                raise RemoteError("a list of known entries that can't be decoded") from error

    async def _verify_entries(self, entries: list[NodeEntry]) -> None:
        """Verifies record signatures in small batches, so that merging the records later doesn't block the event loop."""
        async with self._verify_lock:
            for batch in batched(entries, VERIFY_BATCH):
                for entry in batch:
                    self._federation.directory.verified_record(entry.record)
                await asyncio.sleep(0)

    def close(self) -> None:
        self._closing = True


async def _read_frames(
    stream: AsyncGenerator[Frame], timeout_s: float = FRAME_TIMEOUT_S
) -> AsyncIterator[Frame]:
    """Yields the validated frames of a directory stream.

    Raises RemoteError for an invalid frame, and PublisherSilent if no frame arrives for `timeout_s`.
    """
    async with contextlib.aclosing(stream):
        while True:
            try:
                async with asyncio.timeout(timeout_s):
                    frame = await anext(stream)
                msgspec.convert(frame, FrameSchema, builtin_types=(bytes,))
            except StopAsyncIteration:
                return
            except TimeoutError as error:
                raise PublisherSilent(f"no message for {timeout_s:g} s") from error
            except msgspec.ValidationError as error:
                raise RemoteError(f"an invalid frame: {error}") from error
            yield frame


def publisher_member(summary: Summary) -> Member:
    """Returns a Member with which to connect to the sender of a mesh's summary, using the summary's newer addresses."""
    addrs = [(host, port) for host, port in summary.addrs]
    return placeholder_member(
        summary.publisher,
        summary.mesh,
        summary.publisher_name,
        "gateway",
        addrs,
        summary.host,
        time.monotonic(),
    )


def running_member(entry: RunEntry) -> Member:
    """Returns a Member with which to connect to a node on this machine, built from the file that has its pid and address."""
    return placeholder_member(
        base64.b64decode(entry.pub),
        entry.mesh,
        entry.name,
        entry.kind,
        [entry.host_port],
        host_fingerprint(),
        time.monotonic(),
    )
