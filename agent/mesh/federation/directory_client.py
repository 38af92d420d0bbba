"""Follows other meshes over SSH: at the publisher of each mesh, or at one candidate of this node's own mesh.

A candidate for the lease (gateway, console) follows every publisher itself, so that it can take over without help. Any
other node asks one candidate of its mesh, and only while a reader needs the data. When a stream breaks, the directory
keeps its rows and lets them age; the next full frame replaces them.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from functools import partial
from typing import Protocol

import msgspec

from agent.context.node_context import NodeContext
from agent.core.api.federation import DIRECTORY, DirectoryRequest, Frame, FrameSchema, PackedSummary
from agent.core.api.meshes import MeshInfo
from agent.core.api.nodes import HELLO
from agent.mesh.federation.mesh_watch import MeshWatch
from agent.mesh.federation.missing_nodes import MissingNodes
from agent.mesh.federation.node_backbone import NodeBackbone
from agent.mesh.federation.publisher_candidates import PublisherCandidates
from agent.mesh.network.router import Router
from agent.process.home import RunEntry
from agent.process.system.addresses import host_fingerprint
from agent.process.tasks import Tasks
from discovery.backoff import Backoff
from discovery.directory import Directory, NodeEntry, decode_entries
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import id_text
from discovery.links import Link
from discovery.member import Addr, Member, placeholder_member
from discovery.rpc import Empty
from discovery.summary import SignedSummary, Summary, unpack_summary

RETRY_BACKOFF_S = Backoff(0.3, 10.0)
UNLISTED_BACKOFF_S = Backoff(RETRY_BACKOFF_S.initial, 30.0)
HOME_CHECK_S = 1.0
RTT_EVERY_S = 15.0
HELLO_TIMEOUT_S = 3.0
FRAME_TIMEOUT_S = 5.0
"""A publisher sends a frame every 2 s. One that is silent for this long hangs or can't send to this node, and is
dialled again. The limit is short enough that the publisher can then send its summary by gossip, as it does to nodes
without a stream, before the old one expires."""
SOURCE_TIMEOUT_S = 3.0
"""A candidate that is asked sends a frame every second. Another one is asked before its data expires."""
VERIFY_BATCH = 32
"""Records that are verified before other tasks run: 4 ms. Of the streams with more records than this, one at a time is
verified."""
LINGER_S = 60.0
"""Time for which the source is followed after the last reader."""
READY_TIMEOUT_S = 1.0
"""Time for which a reader waits for the first frames."""
ROWS_MAX = 20_000

_last_seen_decoder = msgspec.msgpack.Decoder(list[tuple[int, int]])


class PublisherSilent(RemoteError):
    """A stream that sent nothing in time."""


class PartialUpdate(msgspec.Struct):
    """Frames of one update that is not complete yet."""

    full: bool = False
    """True if the update replaces all rows of the mesh."""
    entries: list[NodeEntry] = msgspec.field(default_factory=list)
    gone: dict[int, str] = msgspec.field(default_factory=dict)


class Subscription(msgspec.Struct):
    """The state in which one mesh is followed."""

    mesh: str
    publisher: bytes
    task: asyncio.Task[None] | None = None
    route: str | None = None
    rtt_s: float | None = None
    listed: bool | None = None
    """True if the followed node lets this mesh log in; None while none has answered."""
    refused: bool = False
    """True if the publisher doesn't let this mesh log in. A node of this home in that mesh is then followed instead."""
    problem: str = ""


class Owner(Protocol):
    """The part of `Federation` that `DirectoryClient` uses."""

    directory: Directory
    missing_nodes: MissingNodes
    candidates: PublisherCandidates
    backbone: NodeBackbone
    watch: MeshWatch

    def receive_summary(
        self, signed: SignedSummary, age_s: float, addr: Addr | None, *, of_member: bool
    ) -> bool: ...
    def feed(
        self, mesh: str, entries: list[NodeEntry], gone: dict[int, str], now: float, *, full: bool
    ) -> None: ...
    def clear_rows(self, mesh: str) -> None: ...
    def refresh(self, mesh: str, now: float) -> None: ...
    def update_last_seen(self, mesh: str, seen: list[tuple[int, int]], now: float) -> None: ...
    def update_listening(self) -> None: ...
    def confirm_expiries(self) -> None: ...
    def mark_changed(self) -> None: ...
    def flush_soon(self) -> None: ...


class DirectoryClient:
    """The streams of one node, in `subscriptions` by mesh."""

    def __init__(self, context: NodeContext, tasks: Tasks, router: Router, federation: Owner) -> None:
        self._context = context
        self._tasks = tasks
        self._router = router
        self._federation = federation
        self.subscriptions: dict[str, Subscription] = {}
        self.mesh_rows: dict[str, tuple[float, MeshInfo]] = {}
        """Rows of `qd meshes` from the candidate that this node follows, with the time when they came."""
        self._source: asyncio.Task[None] | None = None
        self.source: Member | None = None
        """The candidate of this mesh that was asked last."""
        self.is_following = False
        """True while this node follows a candidate, or tries to."""
        self.is_current = False
        """True while the stream from a candidate works, and has delivered the whole directory."""
        self._complete = asyncio.Event()
        self._last_read_at = 0.0
        self._readers = 0
        self._verify_lock = asyncio.Lock()
        self._closing = False

    # --- candidates follow every publisher

    def follow_publisher(self, summary: Summary) -> None:
        """Follows the publisher in this summary, unless it is followed already."""
        subscription = self.subscriptions.get(summary.mesh)
        if self._closing or (
            subscription is not None
            and subscription.publisher == summary.publisher
            and subscription.task is not None
        ):
            return
        if subscription is None:
            subscription = self.subscriptions[summary.mesh] = Subscription(summary.mesh, summary.publisher)
        elif subscription.task is not None:
            subscription.task.cancel()
        subscription.publisher, subscription.refused = summary.publisher, False
        subscription.task = self._tasks.keep_running(partial(self._run_subscription, subscription))

    def unfollow(self, mesh: str) -> None:
        """Stops following a mesh that has expired. The next summary of it starts a new stream."""
        subscription = self.subscriptions.get(mesh)
        if subscription is not None and subscription.task is not None:
            subscription.task.cancel()
            subscription.task = subscription.route = subscription.rtt_s = None

    def unfollow_all(self) -> None:
        """Stops following all publishers, because another node of this mesh follows them and can be asked."""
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
                subscription.problem = error.sentence
                if error.code == "login":
                    subscription.listed, subscription.refused = False, True
                    if self._home_member(subscription.mesh) is None:
                        self._federation.clear_rows(subscription.mesh)
            except QuarterdeckError as error:
                subscription.problem = str(error)
            subscription.route = subscription.rtt_s = None
            self._federation.mark_changed()
            if time.monotonic() - started_at > RETRY_BACKOFF_S.maximum:
                retry_s = RETRY_BACKOFF_S.initial
            await self._pause(subscription, retry_s * random.uniform(0.75, 1.25))
            backoff = UNLISTED_BACKOFF_S if subscription.listed is False else RETRY_BACKOFF_S
            retry_s = backoff.next_delay(retry_s)

    async def _pause(self, subscription: Subscription, pause_s: float) -> None:
        """Waits before the next try. While the publisher refuses this mesh, that ends as soon as a node of the other mesh
        runs in this home."""
        until = time.monotonic() + pause_s
        while (left_s := until - time.monotonic()) > 0:
            if not subscription.refused:
                await asyncio.sleep(left_s)
                return
            before = self._home_member(subscription.mesh)
            await asyncio.sleep(min(left_s, HOME_CHECK_S))
            if before is None and self._home_member(subscription.mesh) is not None:
                return

    async def _read_stream(self, subscription: Subscription) -> None:
        listing = self._federation.directory.meshes.get(subscription.mesh)
        if listing is None:
            raise RemoteError(f"{subscription.mesh}: no node publishes it")
        member = publisher_member(listing.summary)
        if subscription.refused:
            member = self._home_member(subscription.mesh) or member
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
            async for frame in _frames(link.stream(DIRECTORY, request)):
                subscription.problem = ""
                await self._apply_frame(frame, update, mesh=subscription.mesh)
        except PublisherSilent:
            self._router.mark_unresponsive(link)
            raise
        finally:
            rtt_task.cancel()
            if link.closed:
                self._federation.backbone.check_member(member.id)

    async def publisher_answers(self, summary: Summary, timeout_s: float) -> bool:
        """Returns True if the agent that published this summary is running and can be reached."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._router.call(publisher_member(summary), HELLO, Empty(), timeout_s)
        except Refused as error:
            # An agent proves its host key before it refuses a login.
            return error.code == "login"
        except (QuarterdeckError, TimeoutError):
            return False
        return True

    def _home_member(self, mesh: str) -> Member | None:
        """Returns a node of `mesh` that runs in this home, which lets all meshes of the home log in; None without one."""
        running = self._context.home.running()
        return next((running_member(entry) for entry in running if entry.mesh == mesh), None)

    async def _measure_rtt(self, subscription: Subscription, link: Link) -> None:
        """Measures the round-trip time to the publisher every RTT_EVERY_S."""
        while not link.closed:
            await asyncio.sleep(RTT_EVERY_S)
            sent_at = time.monotonic()
            with contextlib.suppress(QuarterdeckError):
                await link.call(HELLO, Empty(), HELLO_TIMEOUT_S)
                subscription.rtt_s = time.monotonic() - sent_at

    # --- other nodes follow one candidate of this mesh

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Returns a context for a reader. Within it, and for LINGER_S after it, this node follows a candidate."""
        self._readers += 1
        self._ensure_source()
        try:
            yield
        finally:
            self._readers -= 1
            self._last_read_at = time.monotonic()

    async def ready(self) -> None:
        """Waits until the directory is complete, for READY_TIMEOUT_S at most."""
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
        if self._source is None or self._source.done():
            self._complete.clear()
            self._source = self._tasks.keep_running(self._run_source)

    async def _run_source(self) -> None:
        """Follows one candidate after the other while there are readers, the lease holder first."""
        tried: set[int] = set()
        self._set_following(True)
        while self._readers or time.monotonic() - self._last_read_at < LINGER_S:
            sources = self._federation.candidates.sources()
            member = next((m for m in sources if m.id not in tried), None)
            if member is None:
                tried.clear()
                await asyncio.sleep(0.5)
                continue
            try:
                async with asyncio.timeout(READY_TIMEOUT_S):
                    link, _ = await self._router.link_to(member)
                self.source = member
                updates: dict[str, PartialUpdate] = {}
                request = DirectoryRequest(scope="all")
                async for frame in _frames(link.stream(DIRECTORY, request), SOURCE_TIMEOUT_S):
                    tried.clear()
                    if "mesh" in frame:
                        await self._apply_frame(frame, updates.setdefault(frame["mesh"], PartialUpdate()))
                    if rows := [row for row in frame.get("rows", ()) if "mesh" in row]:
                        self.mesh_rows = {str(row["mesh"]): (time.monotonic(), row) for row in rows}
                        self._context.topics.view_changed.publish(())
                    for summary in frame.get("summaries", ()):
                        self._take_summary(summary, of_member=True)
                    if "watched" in frame:
                        self._federation.watch.sync.merge(frame["watched"])
                    if frame.get("whole"):
                        self._complete.set()
                        self.is_current = True
                        self._federation.confirm_expiries()
                    if not self._readers and time.monotonic() - self._last_read_at >= LINGER_S:
                        break
            except (QuarterdeckError, TimeoutError):
                pass
            self.is_current = False
            tried.add(member.id)
        self._complete.clear()
        self._set_following(False)

    def _set_following(self, is_following: bool) -> None:
        self.is_following = is_following
        self._federation.update_listening()

    # --- frames

    def _take_summary(self, frame: PackedSummary, *, of_member: bool) -> None:
        body, age_ms = frame.get("summary"), frame.get("age_ms", 0)
        if body is not None:
            self._federation.receive_summary(unpack_summary(body), age_ms / 1000, None, of_member=of_member)

    async def _apply_frame(self, frame: Frame, update: PartialUpdate, mesh: str | None = None) -> None:
        """Puts one frame into the directory. Raises RemoteError when it is malformed."""
        meshes = self._federation
        frame_mesh = frame.get("mesh")
        if frame_mesh is None or (mesh is not None and frame_mesh != mesh):
            raise RemoteError(f"a directory of {str(frame_mesh)[:64]!r}, not of {mesh}")
        self._take_summary(frame, of_member=mesh is None)
        body = frame.get("entries")
        now = time.monotonic()
        if body is not None:
            entries = decode_entries(body)
            if len(entries) > VERIFY_BATCH:
                await self._verify_entries(entries)
            if frame.get("full"):
                update.full, update.entries, update.gone = True, [], {}
            update.entries += entries
            update.gone |= dict(frame.get("gone", ()))
            if len(update.entries) > ROWS_MAX:
                raise RemoteError("the directory has too many entries")
            if not frame.get("more"):
                meshes.feed(frame_mesh, update.entries, update.gone, now, full=update.full)
                update.full, update.entries, update.gone = False, [], {}
        meshes.refresh(frame_mesh, now)
        if (missing := frame.get("away")) is not None:
            entries = decode_entries(missing)
            await self._verify_entries(entries)
            if meshes.missing_nodes.update(frame_mesh, entries):
                meshes.mark_changed()
                meshes.flush_soon()
        seen = frame.get("seen")
        if seen is not None:
            try:
                meshes.update_last_seen(frame_mesh, _last_seen_decoder.decode(seen)[:ROWS_MAX], now)
            except (msgspec.MsgspecError, ValueError) as error:
                raise RemoteError("a list of known entries that can't be decoded") from error

    async def _verify_entries(self, entries: list[NodeEntry]) -> None:
        """Verifies records in batches, so that the following feed takes little time."""
        async with self._verify_lock:
            for start in range(0, len(entries), VERIFY_BATCH):
                for entry in entries[start : start + VERIFY_BATCH]:
                    self._federation.directory.verified_record(entry.record)
                await asyncio.sleep(0)

    def close(self) -> None:
        self._closing = True


async def _frames(
    stream: AsyncGenerator[Frame, None], timeout_s: float = FRAME_TIMEOUT_S
) -> AsyncIterator[Frame]:
    """Yields the frames of a stream. Raises RemoteError for anything else, and PublisherSilent when
    nothing comes for `timeout_s`."""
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
    """Returns a Member for the publisher in a summary. Its row may have old addresses, the summary has the present
    ones."""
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
    """Returns a Member for a running node of this home, which gossip may not know."""
    return placeholder_member(
        base64.b64decode(entry.pub),
        entry.mesh,
        entry.name,
        entry.kind,
        [entry.host_port],
        host_fingerprint(),
        time.monotonic(),
    )
