"""The backbone, on which meshes find each other: a gossip pool of every mesh's candidates, or a NATS cluster.

With NATS, the pool takes over while the cluster is away, and every view says so. Callers don't see which of the two
carries a summary.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import time
from collections import Counter
from collections.abc import Iterable
from math import inf
from typing import TYPE_CHECKING, Protocol

import msgspec

from agent.context.node_context import NodeContext
from agent.core.api.gossip import BACKBONE_PUSH_PULL, GossipMessage
from agent.core.settings.option_parsers import host_port
from agent.mesh.federation.directory_server import DirectoryServer
from agent.mesh.federation.mesh_watch import MeshWatch
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.peer_cache import PeerCache
from agent.process.home import RunEntry, read_private, read_secret
from agent.process.system import addresses
from agent.process.tasks import PEER_ERRORS, Tasks
from agent.process.ticker import longer_when_idle, tick
from discovery.directory import Directory
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity, id_text
from discovery.lease_claim import TIERS
from discovery.lifecycle import Evidence, State
from discovery.links import Link
from discovery.member import Addr, Member
from discovery.seal import BACKBONE, Keyring, Opener, Replayed, SealError
from discovery.summary import SignedSummary
from discovery.swim.effects import Effect, Evicted, Joined, PushPull
from discovery.wording import counted

if TYPE_CHECKING:
    from discovery.backbone.gossip_backbone import GossipBackbone
    from discovery.backbone.nats_backbone import NatsBackbone
    from discovery.backbone.nats_login import NatsLogin

_log = logging.getLogger(__name__)

POLL_S = 1.0
LONE_POLL_S = 5.0
"""Interval while no other mesh is known. One that starts in this home greets this node by itself."""
GREET_EVERY_S = 20.0
OLD_PEERS_KEY = "backbone_remembered"
INTRODUCED_KEY = "backbone_introduced"
INTRODUCED_MAX = 32
LEAVE_MAX_S = 0.3
LAST_SUMMARY_MAX_S = 1.0
"""Longest delay of a shutdown for reaching the other meshes."""
JOIN_POLL_S = 0.05


class Owner(Protocol):
    """The part of `Federation` that `NodeBackbone` uses."""

    identity: Identity | None
    directory: Directory
    directory_server: DirectoryServer
    watch: MeshWatch

    def newest_summary(self) -> tuple[SignedSummary, float] | None: ...
    def may_take_over(self, holder: int, epoch: int) -> bool: ...
    def receive_summary(self, signed: SignedSummary, age_s: float, addr: Addr | None) -> bool: ...
    def remove_departed(self, node: int) -> None: ...
    def backbone_changed(self) -> None: ...
    def set_calm(self, is_calm: bool) -> None: ...


class NodeBackbone:
    """This node's connection to the other meshes, if it is a candidate. `members` are the links to this node's own
    mesh."""

    def __init__(
        self,
        context: NodeContext,
        pool: GossipPool,
        tasks: Tasks,
        mesh_connections: ConnectionPool,
        federation: Owner,
    ) -> None:
        me = self._context = context
        self._port = pool.port
        self._port.is_expected = self._is_greeting
        self._swim = pool.swim
        self._node_tasks = tasks
        """Tasks without which the node can't go on. Single exchanges are in `_tasks`."""
        self._mesh_connections = mesh_connections
        self._federation = federation
        self._peer_cache = PeerCache(me.journal, "backbone_met", OLD_PEERS_KEY)
        self._hosts = [host_port(text) for text in me.settings.backbone if "://" not in text]
        self._urls = [text for text in me.settings.backbone if "://" in text]
        self._key: bytes | None = None
        self._pool: GossipBackbone | None = None
        self._pool_connections: ConnectionPool | None = None
        self._nats: NatsBackbone | None = None
        self._nats_up = False
        self._found: list[Addr] = []
        self._starts = 0
        self._problem = ""
        self._counters: Counter[str] = Counter()
        self._greet_task: asyncio.Task[None] | None = None
        self._tasks = Tasks("federation", PEER_ERRORS)
        self._run_files_stamp: tuple[int, ...] = ()
        self._run_read_at = -inf
        self._run_entries: list[RunEntry] = []

    @property
    def mode(self) -> str | None:
        """`pool`, `nats` or `pool (nats away)`; None if this node takes no part, or can't."""
        if self._nats is not None and self._nats_up:
            return "nats"
        if self._pool is None:
            return None
        return "pool (nats away)" if self._urls else "pool"

    @property
    def connections(self) -> ConnectionPool | None:
        """Links to the members of the gossip pool; None while this node is not in the pool."""
        return self._pool_connections

    @property
    def has_readers(self) -> bool:
        """True if another mesh is on the backbone, or the settings name a backbone on which one may be."""
        members = self._pool.members.values() if self._pool is not None else ()
        return bool(self._hosts or self._urls) or any(m.record.mesh != self._context.mesh for m in members)

    @property
    def healthy(self) -> bool:
        """True if the backbone works as configured."""
        return self.mode is not None and not (self._urls and not self._nats_up)

    @property
    def status_text(self) -> str:
        """The state of the backbone, for `qd doctor`."""
        if self.mode is None:
            return (
                self._problem
                or "not used by this node: only gateways, consoles and the mesh's publisher connect to it"
            )
        present = sum(m.present for m in self._pool.members.values()) if self._pool is not None else None
        members = "" if present is None else f", {counted(present, 'other member')}"
        return f"{self.mode}{members}" + (f": {self._problem}" if self._problem else "")

    def start(self) -> None:
        """Starts to look for other meshes. Emits an event if this home lacks the backbone key."""
        try:
            self._key = read_secret(self._context.home.backbone_key_file, "backbone key")
            if self._urls:
                self._start_nats()
        except LocalError as error:
            self._problem = str(error)
            self._context.events.emit("backbone.changed", to="none", reason=str(error))
            if self._key is None:
                return
        if self._nats is None:
            self._start_pool()

    def _is_greeting(self, packet: bytes) -> bool:
        """Returns True for a datagram of the backbone while this node isn't on it. Members greet every node that they hear
        of, because any may stand in for its mesh."""
        if self._pool is not None or self._opener is None:
            return False
        try:
            self._opener.open(packet, time.monotonic())
        except SealError as error:
            return isinstance(error, Replayed)
        return True

    @functools.cached_property
    def _opener(self) -> Opener | None:
        try:
            return Opener(
                Keyring([read_secret(self._context.home.backbone_key_file, "backbone key")]), BACKBONE
            )
        except LocalError:
            return None

    # --- the gossip pool

    def _start_pool(self) -> None:
        from discovery.backbone.gossip_backbone import GossipBackbone

        record = self._swim.local.record
        if self._pool is not None or self._key is None:
            return
        self._starts += 1
        self._pool = GossipBackbone(
            self._port,
            self._key,
            self._context.identity,
            msgspec.structs.replace(record, incarnation=record.incarnation * 1000 + self._starts),
            self._context.start_ms + self._starts,
            self,
        )
        self._pool_connections = self._mesh_connections.for_pool(self._pool.pool, "backbone")
        self._pool.start()
        self.greet(self._found)
        self._greet_task = self._node_tasks.keep_running(self._greet_possible_members)

    async def _stop_pool(self) -> None:
        """Closes the pool, because NATS carries the summaries again. No goodbye is sent: the other members would take
        it for the end of this node."""
        pool, self._pool = self._pool, None
        contacts, self._pool_connections = self._pool_connections, None
        if self._greet_task is not None:
            self._greet_task.cancel()
        if pool is not None:
            pool.close()
        if contacts is not None:
            await contacts.close()

    def receive_summary(self, signed: SignedSummary, age_s: float, now: float, addr: Addr | None) -> bool:
        """Takes a summary from the gossip pool; returns True if it was news."""
        return self._federation.receive_summary(signed, age_s, addr)

    def live_summaries(self, now: float) -> list[tuple[SignedSummary, float]]:
        mine = self._federation.newest_summary()
        return [*([mine] if mine else []), *self._federation.directory.live_summaries(now)]

    def on_effect(self, effect: Effect) -> None:
        match effect:
            case PushPull(node=node):
                self._tasks.spawn(self._push_pull(node))
            case Joined() if self._pool is not None:
                self._peer_cache.schedule_write(self._pool.swim)
                self._federation.set_calm(False)  # its summary is too old for the newcomer
            case Evicted(id=node, evidence=Evidence.LEFT):
                self._federation.remove_departed(node)

    async def _push_pull(self, member_id: int) -> None:
        pool = self._pool
        contacts = self._pool_connections
        member = pool.members.get(member_id) if pool is not None else None
        if pool is None or contacts is None or member is None:
            return
        try:
            request = GossipMessage(body=pool.push_pull_request())
            response = await contacts.call(member, BACKBONE_PUSH_PULL, request, 5.0)
            pool.push_pull_merge(response["body"], member_id)
        except (QuarterdeckError, KeyError, TypeError):
            self._counters["push_pull_failed"] += 1

    def answer_push_pull(self, link: Link, body: bytes) -> bytes:
        """Returns the answer to the push/pull of another backbone member."""
        if self._pool is None or link.login.node is None:
            return b"\x90"
        return self._pool.push_pull_answer(body, link.login.node)

    def member(self, node: int) -> Member | None:
        """Returns a current member of the backbone pool, or None."""
        return self._pool.members.get(node) if self._pool is not None else None

    def members(self) -> Iterable[Member]:
        """Returns the other members of the backbone pool; none while NATS is used."""
        return self._pool.members.values() if self._pool is not None else ()

    def add_link(self, link: Link) -> None:
        """Adds a link that a backbone member has opened."""
        if self._pool_connections is not None:
            self._pool_connections.add_link(link)

    def update_addrs(self, addrs: list[Addr]) -> None:
        """Tells the pool the new addresses of this node."""
        if self._pool is not None:
            self._pool.update_self(addrs=addrs)

    def greet(self, addrs: list[Addr]) -> None:
        """Greets possible candidates of any mesh at these addresses. Each proves its identity in its answer."""
        if self._pool is not None:
            own_addrs = set(self._swim.local.record.addrs) | {self._context.local_addr}
            others = [a for a in dict.fromkeys(addrs) if a not in own_addrs]
            if others:
                self._pool.join(others)

    def greet_found(self, addrs: list[Addr]) -> None:
        """Greets a node of another mesh on the LAN, also later: a host browses only for a while, and may stand in then."""
        self._found = [*self._found, *addrs][-INTRODUCED_MAX:]
        self.greet(addrs)

    def introduce(self, addrs: list[Addr]) -> None:
        """Greets nodes of other meshes, and stores their addresses: this node may publish its mesh later."""
        known = list(dict.fromkeys([*addrs, *self._introduced()]))[:INTRODUCED_MAX]
        with contextlib.suppress(Refused):  # a full disk is reported elsewhere
            self._context.journal.set(INTRODUCED_KEY, known or None)
        self.greet(addrs)

    def _introduced(self) -> list[Addr]:
        addrs: list[Addr] = self._context.journal.get(INTRODUCED_KEY, [], list[Addr])
        return addrs

    async def _greet_possible_members(self) -> None:
        """Greets possible backbone members again and again, and less often once one is present."""
        loop = asyncio.get_running_loop()
        saved_addrs = self._peer_cache.addrs()
        while self._pool is not None:
            addrs = [
                *self._nearby_addrs(),
                *saved_addrs,
                *self._introduced(),
                *self._federation.watch.addrs(),
            ]
            for addr in self._hosts:
                addrs += await loop.run_in_executor(None, addresses.resolve, addr)
            member_addrs = {a for m in self._pool.members.values() if m.present for a in m.record.addrs}
            self.greet([a for a in addrs if a not in member_addrs])
            greeted_at = time.monotonic()
            while self._pool is not None and time.monotonic() - greeted_at < GREET_EVERY_S:
                await tick(POLL_S if addrs else longer_when_idle(LONE_POLL_S))
                if not any(m.present for m in self._pool.members.values()) or self._has_new_candidate():
                    break

    def _nearby_addrs(self) -> list[Addr]:
        """Returns the addresses of candidates: those of this home's meshes on this host, those of this mesh on any
        host, and known publishers."""
        addrs = [e.host_port for e in (*self._local_candidates(), *self._local_stand_ins())]
        for member in self._swim.members.values():
            if member.record.kind in TIERS and member.present:
                addrs += self._mesh_connections.usable_addrs(member)
        for listing in self._federation.directory.meshes.values():
            addrs += [(host, port) for host, port in listing.summary.addrs]
        return addrs

    def _local_candidates(self) -> list[RunEntry]:
        own_id = id_text(self._context.id)
        return [e for e in self._local_nodes() if e.kind in TIERS and e.id != own_id]

    def _local_stand_ins(self) -> list[RunEntry]:
        """Returns nodes of this home whose mesh has no candidate here: one of them may be its stand-in."""
        led_meshes = {e.mesh for e in self._local_candidates()} | {self._context.mesh}
        return [e for e in self._local_nodes() if e.mesh not in led_meshes]

    def _has_new_candidate(self) -> bool:
        """Returns True if a candidate of this home runs that isn't in the pool yet."""
        assert self._pool is not None
        member_ids = {id_text(m.id) for m in self._pool.members.values() if m.present}
        return any(e.id not in member_ids for e in self._local_candidates())

    def _local_nodes(self) -> list[RunEntry]:
        """Returns the running nodes of this home. Their run files are read again when one may have come or gone, and
        every GREET_EVERY_S."""
        now, stamp = time.monotonic(), self._context.home.run_mtimes()
        if stamp != self._run_files_stamp or now - self._run_read_at >= GREET_EVERY_S:
            self._run_files_stamp, self._run_read_at = stamp, now
            self._run_entries = self._context.home.running()
        return self._run_entries

    # --- NATS

    def _start_nats(self) -> None:
        from discovery.backbone.nats_backbone import NatsBackbone

        assert self._key is not None and self._federation.identity is not None
        self._nats = NatsBackbone(
            urls=self._urls,
            key=self._key,
            mesh=self._context.mesh,
            mesh_pub=self._federation.identity.pub,
            me=self._context.id,
            on_summary=self._on_summary,
            on_status=self._on_status,
            may_take=self._federation.may_take_over,
            read_login=self._read_nats_login,
        )
        self._tasks.spawn(self._nats.start())

    def _read_nats_login(self) -> NatsLogin | None:
        """Returns the login in the file of the settings; None if they name none."""
        from discovery.backbone.nats_login import parse_login

        path = self._context.settings.nats_credentials
        if path is None:
            return None
        what = f"NATS credentials {path}"
        if not path.exists():
            raise LocalError(f"{what}: missing; specify another file with --nats-credentials")
        text = read_private(path, "NATS credentials").decode("ascii", "replace")
        try:
            return parse_login(text)
        except LocalError as error:
            raise LocalError(f"{what}: {error}") from error

    def _on_summary(self, signed: SignedSummary, age_s: float) -> None:
        self._federation.receive_summary(signed, age_s, None)

    def _on_status(self, up: bool, reason: str) -> None:
        before = self.mode
        self._nats_up = up
        self._problem = "" if up else reason
        if up:
            self._tasks.spawn(self._stop_pool())
        else:
            self._start_pool()
        now = "nats" if up else "pool (nats away)"
        if now != before:
            self._context.events.emit("backbone.changed", from_=before, to=now, reason=reason or None)
            self._federation.backbone_changed()

    # --- the lease and its summaries

    async def confirm_lease(self, epoch: int) -> bool:
        """Returns True if this node may publish. With NATS, the lease's entry there must be its own."""
        if self._nats is not None and self._nats_up:
            return await self._nats.hold(epoch)
        return True

    def check_member(self, node: int) -> None:
        """Has the pool check whether a member is alive, after a link to it broke."""
        if self._pool is not None and node in self._pool.members:
            self._pool.link_closed(node)

    def announce_update(self, deadline_ms: int) -> None:
        """Tells the other meshes that this process is being replaced, so that they don't take that for its end."""
        if self._pool is not None:
            self._pool.update_self(state=State.UPDATING, deadline_ms=deadline_ms)

    def withdraw(self) -> None:
        """Stops publishing, because another node now publishes this mesh."""
        if self._pool is not None:
            self._pool.withdraw()

    def send_newer_summary(self, node: int, signed: SignedSummary, age_s: float) -> None:
        """Sends a member a newer summary of its own mesh than the one that it seems to have."""
        if self._pool is not None:
            self._pool.send_summary(node, signed, age_s)

    def publish(self, signed: SignedSummary, *, urgent: bool) -> None:
        """Sends a summary to the other meshes: to all members if it is urgent, else only to those that don't follow
        this mesh over a link."""
        if self._nats is not None and self._nats_up:
            self._tasks.spawn(self._nats.publish(signed, urgent))
        elif self._pool is not None:
            if urgent:
                self._pool.publish(signed)
            else:
                following = self._federation.directory_server.backbone_followers
                others = [
                    m.id for m in self._pool.members.values() if m.present and id_text(m.id) not in following
                ]
                self._pool.renew(signed, others)

    async def publish_last(self, signed: SignedSummary) -> None:
        """Sends the summary of a node that is shutting down, and may only just have joined the backbone."""
        try:
            async with asyncio.timeout(LAST_SUMMARY_MAX_S):
                while not self._reaches_another_mesh():  # noqa: ASYNC110
                    await asyncio.sleep(JOIN_POLL_S)
                if self._nats is not None and self._nats_up:
                    await self._nats.publish(signed, urgent=True)
                elif self._pool is not None:
                    self._pool.publish(signed)
        except TimeoutError:
            _log.debug("no other mesh was reached with the last summary")

    def _reaches_another_mesh(self) -> bool:
        meshes = {member.record.tags.get("mesh") for member in self.members() if member.present}
        return self._nats_up or bool(meshes - {self._context.mesh})

    async def leave(self) -> None:
        """Says goodbye on the backbone, and releases the lease's entry in NATS."""
        if self._nats is not None and self._nats_up:
            with contextlib.suppress(QuarterdeckError, TimeoutError):
                async with asyncio.timeout(LEAVE_MAX_S):
                    await self._nats.release()
        if self._pool is not None:
            self._peer_cache.write(self._pool.swim)
            self._pool.leave()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_MAX_S):
                    await self._pool.left.wait()

    def counters(self) -> Counter[str]:
        totals = Counter({f"backbone_{code}": n for code, n in self._counters.items()})
        for carrier in (self._pool, self._nats):
            if carrier is not None:
                totals.update({f"backbone_{code}": n for code, n in carrier.counters.items()})
        return totals

    async def close(self) -> None:
        if self._greet_task is not None:
            self._greet_task.cancel()
        await self._tasks.close()
        if self._nats is not None:
            await self._nats.close()
        pool, self._pool = self._pool, None
        if pool is not None:
            pool.close()
        if self._pool_connections is not None:
            await self._pool_connections.close()
