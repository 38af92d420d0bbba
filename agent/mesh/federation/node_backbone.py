"""Connects this node to the backbone, the channel on which meshes exchange their summaries.

The backbone is either a NATS cluster, or a gossip pool of the nodes that can publish their meshes. While a configured
NATS cluster is unavailable, the pool is the fallback, and views show that. Callers use both through the same methods.
"""

import asyncio
import functools
import logging
import time
from collections import Counter
from collections.abc import Iterable
from math import inf
from typing import Protocol

import msgspec

from agent.context.node_context import NodeContext
from agent.mesh.federation.directory_server import DirectoryServer
from agent.mesh.federation.mesh_watch import MeshWatch
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.peer_cache import PeerCache
from agent.protocol.api.gossip import BACKBONE_PUSH_PULL, GossipMessage
from agent.protocol.settings.option_parsers import host_port
from agent.system.home import RunEntry, read_private, read_secret
from agent.system.network import addresses
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from agent.system.runtime.ticker import fallback_tick, tick
from discovery.directory import Directory
from discovery.error_log import log_and_ignore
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
lazy from discovery.backbone.gossip_backbone import GossipBackbone
lazy from discovery.backbone.nats_backbone import NatsBackbone
lazy from discovery.backbone.nats_login import NatsLogin, parse_login

logger = logging.getLogger(__name__)

POLL_S = 1.0
LONE_POLL_S = 5.0
"""Poll interval while no other mesh is known. It can be long, because a new local mesh contacts this node itself."""
GREET_EVERY_S = 20.0
INTRODUCED_KEY = "backbone_introduced"
INTRODUCED_MAX = 32
LEAVE_MAX_S = 0.3
LAST_SUMMARY_MAX_S = 1.0
"""Maximum time by which sending the last summary may delay a shutdown."""
JOIN_POLL_S = 0.05
PUSH_PULL_TIMEOUT_S = 5.0
EMPTY_MSGPACK_ARRAY = b"\x90"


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
    def set_idle(self, is_idle: bool) -> None: ...


class NodeBackbone:
    """Exchanges status summaries with other meshes over NATS or gossip. This channel is called the backbone.

    It is started only on nodes that can publish their mesh's summary.
    """

    def __init__(
        self,
        context: NodeContext,
        pool: GossipPool,
        tasks: Tasks,
        mesh_connections: ConnectionPool,
        federation: Owner,
    ) -> None:
        self._context = context
        self._port = pool.port
        self._port.is_expected = self._is_backbone_packet
        self._swim = pool.swim
        self._node_tasks = tasks
        """The node's supervised, long-running tasks. One-off exchanges run in `_tasks` instead."""
        self._mesh_connections = mesh_connections
        self._federation = federation
        self._peer_cache = PeerCache(context.journal, "backbone_met")
        self._hosts = [host_port(text) for text in context.settings.backbone if "://" not in text]
        self._urls = [text for text in context.settings.backbone if "://" in text]
        self._key: bytes | None = None
        self._pool: GossipBackbone | None = None
        self._pool_connections: ConnectionPool | None = None
        self._nats: NatsBackbone | None = None
        self._nats_up = False
        self._lan_addrs: list[Addr] = []
        self._pool_starts = 0
        self._problem = ""
        self._counters: Counter[str] = Counter()
        self._greet_task: asyncio.Task[None] | None = None
        self._tasks = Tasks("federation", PEER_ERRORS)
        self._run_files_stamp: tuple[int, ...] = ()
        self._run_read_at = -inf
        self._run_entries: list[RunEntry] = []

    @property
    def mode(self) -> str | None:
        """The transport between meshes: `pool` (gossip), `nats` or `pool (nats away)`. None if this node uses none."""
        if self._nats is not None and self._nats_up:
            return "nats"
        if self._pool is None:
            return None
        return "pool (nats away)" if self._urls else "pool"

    @property
    def connections(self) -> ConnectionPool | None:
        """The SSH connections to the nodes with which this node gossips between meshes; None while it doesn't."""
        return self._pool_connections

    @property
    def has_readers(self) -> bool:
        """True if another mesh may be reading the summaries that this mesh publishes.

        That is assumed if another mesh has joined the backbone (the channel between meshes), or `backbone` is
        configured.
        """
        members = self._pool.members.values() if self._pool is not None else ()
        return bool(self._hosts or self._urls) or any(
            member.record.mesh != self._context.mesh for member in members
        )

    @property
    def healthy(self) -> bool:
        """True if this node is on the channel between meshes, and hasn't had to fall back from NATS to gossip."""
        return self.mode is not None and not (self._urls and not self._nats_up)

    @property
    def status_text(self) -> str:
        """The state of the channel between meshes, as text for `qd doctor`."""
        if self.mode is None:
            return (
                self._problem
                or "not used by this node: only gateways, consoles and the mesh's publisher connect to it"
            )
        text = self.mode
        if self._pool is not None:
            present = sum(member.present for member in self._pool.members.values())
            text += f", {counted(present, 'other member')}"
        if self._problem:
            text += f": {self._problem}"
        return text

    def start(self) -> None:
        """Connects to the channel between meshes. Emits `backbone.changed` with the reason if its key is unreadable."""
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

    def _is_backbone_packet(self, packet: bytes) -> bool:
        """Returns True for a valid backbone datagram that arrives while this node isn't on the backbone.

        Such datagrams are expected: backbone members contact every node that they discover, because any node may be a
        publisher.
        """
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
            key = read_secret(self._context.home.backbone_key_file, "backbone key")
            return Opener(Keyring([key]), BACKBONE)
        except LocalError:
            return None

    # --- the gossip pool

    def _start_pool(self) -> None:
        record = self._swim.local.record
        if self._pool is not None or self._key is None:
            return
        logger.debug("joining the backbone's gossip pool")
        self._pool_starts += 1
        self._pool = GossipBackbone(
            self._port,
            self._key,
            self._context.identity,
            msgspec.structs.replace(record, incarnation=record.incarnation * 1000 + self._pool_starts),
            self._context.start_ms + self._pool_starts,
            self,
        )
        self._pool_connections = self._mesh_connections.for_pool(self._pool.pool, "backbone")
        self._pool.start()
        self.greet(self._lan_addrs)
        self._greet_task = self._node_tasks.keep_running(self._greet_possible_members)

    async def _stop_pool(self) -> None:
        """Stops gossiping with other meshes, because NATS is available again.

        No leave message is sent, because the other members would conclude that this node has stopped.
        """
        pool = self._pool
        self._pool = None
        connections = self._pool_connections
        self._pool_connections = None
        if self._greet_task is not None:
            self._greet_task.cancel()
        if pool is not None:
            pool.close()
        if connections is not None:
            await connections.close()

    def receive_summary(self, signed: SignedSummary, age_s: float, now: float, addr: Addr | None) -> bool:
        """Handles a mesh's status summary that arrived by gossip. Returns True if it is newer than the stored one."""
        return self._federation.receive_summary(signed, age_s, addr)

    def live_summaries(self, now: float) -> list[tuple[SignedSummary, float]]:
        own_summary = self._federation.newest_summary()
        summaries = [own_summary] if own_summary else []
        summaries.extend(self._federation.directory.live_summaries(now))
        return summaries

    def on_effect(self, effect: Effect) -> None:
        match effect:
            case PushPull(node=node):
                self._tasks.spawn(self._push_pull(node))
            case Joined() if self._pool is not None:
                self._peer_cache.schedule_write(self._pool.swim)
                self._federation.set_idle(False)  # The new member needs a fresh summary.
            case Evicted(id=node, evidence=Evidence.LEFT):
                self._federation.remove_departed(node)

    async def _push_pull(self, member_id: int) -> None:
        pool = self._pool
        connections = self._pool_connections
        member = pool.members.get(member_id) if pool is not None else None
        if pool is None or connections is None or member is None:
            return
        try:
            request = GossipMessage(body=pool.push_pull_request())
            response = await connections.call(member, BACKBONE_PUSH_PULL, request, PUSH_PULL_TIMEOUT_S)
            pool.push_pull_merge(response["body"], member_id)
        except (QuarterdeckError, KeyError, TypeError) as error:
            logger.debug("backbone push/pull with %s failed: %s", member.record.name, type(error).__name__)
            self._counters["push_pull_failed"] += 1

    def handle_push_pull(self, link: Link, body: bytes) -> bytes:
        """Merges the member list that a node of another mesh has sent, and returns this node's list as the response."""
        if self._pool is None or link.login.node is None:
            return EMPTY_MSGPACK_ARRAY
        return self._pool.push_pull_response(body, link.login.node)

    def member(self, node: int) -> Member | None:
        """Returns the node with this id if it takes part in the gossip between meshes, and otherwise None."""
        return self._pool.members.get(node) if self._pool is not None else None

    def members(self) -> Iterable[Member]:
        """Returns the other nodes that take part in the gossip between meshes; none while NATS is used."""
        return self._pool.members.values() if self._pool is not None else ()

    def add_link(self, link: Link) -> None:
        """Registers an incoming connection from a node that takes part in the gossip between meshes."""
        if self._pool_connections is not None:
            self._pool_connections.add_link(link)

    def update_addrs(self, addrs: list[Addr]) -> None:
        """Announces this node's new addresses in the gossip between meshes."""
        if self._pool is not None:
            self._pool.update_self(addrs=addrs)

    def greet(self, addrs: list[Addr]) -> None:
        """Sends a request to join the gossip pool between meshes (the backbone) to each address.

        The addresses needn't be trusted, because a node that responds has to authenticate itself.
        """
        if self._pool is not None:
            own_addrs = set(self._swim.local.record.addrs) | {self._context.local_addr}
            others = [addr for addr in dict.fromkeys(addrs) if addr not in own_addrs]
            if others:
                self._pool.join(others)

    def greet_lan_addrs(self, addrs: list[Addr]) -> None:
        """Sends join messages to nodes of other meshes that mDNS has discovered, and remembers their addresses.

        A host may join the gossip pool between meshes after it has stopped browsing mDNS, and needs the addresses then.
        """
        self._lan_addrs = [*self._lan_addrs, *addrs][-INTRODUCED_MAX:]
        self.greet(addrs)

    def introduce(self, addrs: list[Addr]) -> None:
        """Contacts nodes of other meshes, and stores their addresses in case this node joins the backbone later."""
        introduced = list(dict.fromkeys([*addrs, *self._introduced_addrs()]))[:INTRODUCED_MAX]
        # A full disk is reported elsewhere.
        with log_and_ignore(logger, "storing backbone addresses", Refused):
            self._context.journal.set(INTRODUCED_KEY, introduced or None)
        self.greet(addrs)

    def _introduced_addrs(self) -> list[Addr]:
        addrs: list[Addr] = self._context.journal.get(INTRODUCED_KEY, [], list[Addr])
        return addrs

    async def _greet_possible_members(self) -> None:
        """Periodically sends join messages to nodes that may be in the gossip pool between meshes.

        While this node is alone in the pool, it retries at every poll. Otherwise it waits GREET_EVERY_S, unless a
        gateway or console on this machine is missing from the pool.
        """
        loop = asyncio.get_running_loop()
        saved_addrs = self._peer_cache.addrs()
        while self._pool is not None:
            addrs = [
                *self._nearby_addrs(),
                *saved_addrs,
                *self._introduced_addrs(),
                *self._federation.watch.addrs(),
            ]
            for addr in self._hosts:
                addrs += await loop.run_in_executor(None, addresses.resolve, addr)
            member_addrs = {
                addr
                for member in self._pool.members.values()
                if member.present
                for addr in member.record.addrs
            }
            self.greet([addr for addr in addrs if addr not in member_addrs])

            # Wait for the next round.
            greeted_at = time.monotonic()
            while self._pool is not None and time.monotonic() - greeted_at < GREET_EVERY_S:
                await (tick(POLL_S) if addrs else fallback_tick(LONE_POLL_S))
                is_alone = not any(member.present for member in self._pool.members.values())
                if is_alone or self._has_new_candidate():
                    break

    def _nearby_addrs(self) -> list[Addr]:
        """Returns addresses to try for the gossip between meshes: local nodes, own gateways and consoles, and publishers."""
        addrs = [entry.host_port for entry in (*self._local_candidates(), *self._local_stand_ins())]
        for member in self._swim.members.values():
            if member.record.kind in TIERS and member.present:
                addrs += self._mesh_connections.usable_addrs(member)
        for listing in self._federation.directory.meshes.values():
            addrs += [(host, port) for host, port in listing.summary.addrs]
        return addrs

    def _local_candidates(self) -> list[RunEntry]:
        own_id = id_text(self._context.id)
        return [entry for entry in self._local_nodes() if entry.kind in TIERS and entry.id != own_id]

    def _local_stand_ins(self) -> list[RunEntry]:
        """Returns the nodes on this machine that may be publishing another mesh in place of a gateway.

        These are all local nodes of each other mesh that has no gateway or console on this machine.
        """
        covered_meshes = {entry.mesh for entry in self._local_candidates()} | {self._context.mesh}
        return [entry for entry in self._local_nodes() if entry.mesh not in covered_meshes]

    def _has_new_candidate(self) -> bool:
        """Returns True if a gateway or console runs on this machine, but hasn't joined the gossip between meshes yet."""
        assert self._pool is not None
        member_ids = {id_text(member.id) for member in self._pool.members.values() if member.present}
        return any(entry.id not in member_ids for entry in self._local_candidates())

    def _local_nodes(self) -> list[RunEntry]:
        """Returns the nodes that run on this machine. Cached until a run folder changes, for at most GREET_EVERY_S."""
        now = time.monotonic()
        stamp = self._context.home.run_mtimes()
        if stamp != self._run_files_stamp or now - self._run_read_at >= GREET_EVERY_S:
            self._run_files_stamp = stamp
            self._run_read_at = now
            self._run_entries = self._context.home.running()
        return self._run_entries

    # --- NATS

    def _start_nats(self) -> None:
        assert self._key is not None and self._federation.identity is not None
        self._nats = NatsBackbone(
            urls=self._urls,
            key=self._key,
            mesh=self._context.mesh,
            mesh_pub=self._federation.identity.pub,
            me=self._context.id,
            on_summary=self._on_nats_summary,
            on_status=self._on_nats_status,
            may_take=self._federation.may_take_over,
            read_login=self._read_nats_login,
        )
        self._tasks.spawn(self._nats.start())

    def _read_nats_login(self) -> NatsLogin | None:
        """Reads the NATS credentials file. Returns None if none is configured, and raises LocalError if it is unusable."""
        path = self._context.settings.nats_credentials
        if path is None:
            return None
        description = f"NATS credentials {path}"
        if not path.exists():
            raise LocalError(f"{description}: missing; specify another file with --nats-credentials")
        text = read_private(path, "NATS credentials").decode("ascii", "replace")
        try:
            return parse_login(text)
        except LocalError as error:
            raise LocalError(f"{description}: {error}") from error

    def _on_nats_summary(self, signed: SignedSummary, age_s: float) -> None:
        self._federation.receive_summary(signed, age_s, None)

    def _on_nats_status(self, is_up: bool, reason: str) -> None:
        old_mode = self.mode
        self._nats_up = is_up
        self._problem = "" if is_up else reason
        if is_up:
            self._tasks.spawn(self._stop_pool())
        else:
            self._start_pool()
        new_mode = "nats" if is_up else "pool (nats away)"
        if new_mode != old_mode:
            self._context.events.emit("backbone.changed", from_=old_mode, to=new_mode, reason=reason or None)
            self._federation.backbone_changed()

    # --- the lease and its summaries

    async def confirm_lease(self, epoch: int) -> bool:
        """Returns True if this node may publish its mesh's summary under the lease numbered `epoch`.

        With NATS, the node must also hold the mesh's lease entry in NATS. With gossip, the result is always True.
        """
        if self._nats is not None and self._nats_up:
            return await self._nats.hold(epoch)
        return True

    def check_member(self, node: int) -> None:
        """Checks by gossip whether a node is still alive, after a connection to it broke."""
        if self._pool is not None and node in self._pool.members:
            self._pool.link_closed(node)

    def announce_update(self, deadline_ms: int) -> None:
        """Announces that this agent is restarting for an update, so that other meshes don't report it as dead."""
        if self._pool is not None:
            self._pool.update_self(state=State.UPDATING, deadline_ms=deadline_ms)

    def withdraw(self) -> None:
        """Stops gossiping this mesh's summary to other meshes, because another node has taken over that task."""
        if self._pool is not None:
            self._pool.withdraw()

    def send_newer_summary(self, node: int, signed: SignedSummary, age_s: float) -> None:
        """Replies to `node`, which has published an outdated summary of its own mesh, with the newest one known."""
        if self._pool is not None:
            self._pool.send_summary(node, signed, age_s)

    def publish(self, signed: SignedSummary, *, urgent: bool) -> None:
        """Sends this mesh's summary to the other meshes, over NATS or by gossip.

        Unless `urgent` is set, gossip skips the nodes that subscribe to this node, because their stream delivers the
        summary.
        """
        if self._nats is not None and self._nats_up:
            self._tasks.spawn(self._nats.publish(signed, urgent))
        elif self._pool is not None:
            if urgent:
                self._pool.publish(signed)
            else:
                following = self._federation.directory_server.backbone_followers
                others = [
                    member.id
                    for member in self._pool.members.values()
                    if member.present and id_text(member.id) not in following
                ]
                self._pool.renew(signed, others)

    async def publish_last(self, signed: SignedSummary) -> None:
        """Sends this mesh's final summary to the other meshes, while this node shuts down.

        This node may only just have started to connect to them, so it waits up to LAST_SUMMARY_MAX_S for a connection.
        """
        try:
            async with asyncio.timeout(LAST_SUMMARY_MAX_S):
                while not self._reaches_another_mesh():  # noqa: ASYNC110
                    await asyncio.sleep(JOIN_POLL_S)
                if self._nats is not None and self._nats_up:
                    await self._nats.publish(signed, urgent=True)
                elif self._pool is not None:
                    self._pool.publish(signed)
        except TimeoutError:
            logger.debug("no other mesh was reached with the last summary")

    def _reaches_another_mesh(self) -> bool:
        meshes = {member.record.tags.get("mesh") for member in self.members() if member.present}
        return self._nats_up or bool(meshes - {self._context.mesh})

    async def leave(self) -> None:
        """Announces to other meshes that this node is leaving, and releases its right to publish in NATS."""
        if self._nats is not None and self._nats_up:
            with log_and_ignore(logger, "releasing the lease in NATS", QuarterdeckError, TimeoutError):
                async with asyncio.timeout(LEAVE_MAX_S):
                    await self._nats.release()
        if self._pool is not None:
            self._peer_cache.write(self._pool.swim)
            self._pool.leave()
            with log_and_ignore(logger, "leaving the backbone", TimeoutError):
                async with asyncio.timeout(LEAVE_MAX_S):
                    await self._pool.left.wait()

    def counters(self) -> Counter[str]:
        totals = Counter({f"backbone_{code}": count for code, count in self._counters.items()})
        for transport in (self._pool, self._nats):
            if transport is not None:
                totals.update({f"backbone_{code}": count for code, count in transport.counters.items()})
        return totals

    async def close(self) -> None:
        if self._greet_task is not None:
            self._greet_task.cancel()
        await self._tasks.close()
        if self._nats is not None:
            await self._nats.close()
        pool = self._pool
        self._pool = None
        if pool is not None:
            pool.close()
        if self._pool_connections is not None:
            await self._pool_connections.close()
