"""Connects the components of federation: the lease to publish this mesh, and the directory of other meshes.

The decisions are made by the pure modules `discovery.lease` and `discovery.directory`. This module passes incoming
messages to them, runs their timers, and executes their effects. Lease claims are signed with the node's key, and
summaries with the mesh's key.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from agent.chain.admin.admin_state import AdminState
from agent.context.node_context import NodeContext
from agent.mesh.federation.departures import Departures
from agent.mesh.federation.directory_client import DirectoryClient
from agent.mesh.federation.directory_events import DirectoryEventHandler
from agent.mesh.federation.directory_server import DirectoryServer
from agent.mesh.federation.known_meshes import KnownMeshes
from agent.mesh.federation.mesh_rows import MeshRows
from agent.mesh.federation.mesh_watch import MeshWatch
from agent.mesh.federation.missing_nodes import MissingNodes
from agent.mesh.federation.node_backbone import NodeBackbone
from agent.mesh.federation.own_hosts import report_hosts
from agent.mesh.federation.publisher_candidates import PublisherCandidates
from agent.mesh.federation.summary_publisher import SummaryPublisher
from agent.mesh.federation.watch_sync import WatchSync
from agent.mesh.federation.watch_table import MeshState, WatchTable
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.inventory.inventory_sync import InventorySync
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.router import Router
from agent.protocol.api.federation import PackedSummary
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.tasks import Tasks
from discovery import lease_effects
from discovery.directory import MeshEntry, NodeEntry, RemoteNode
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.identity import id_text, verify
from discovery.lease import Lease, LeaseConfig
from discovery.lease_claim import TIERS
from discovery.lifecycle import Evidence
from discovery.member import Addr
from discovery.summary import LEASE_TOPIC, STAND_IN_TOPIC, HostReport, SignedSummary
from discovery.wire import Note

logger = logging.getLogger(__name__)

EPOCH_KEY = "lease_epoch"


class Federation:
    """Connects this mesh to other meshes: publishes its status summary, and keeps track of theirs.

    This node publishes only while it holds the publisher lease, which the members of a mesh assign among themselves.
    """

    def __init__(
        self,
        context: NodeContext,
        pool: GossipPool,
        shutdown: Shutdown,
        tasks: Tasks,
        connections: ConnectionPool,
        router: Router,
        meshes: KnownMeshes,
        name_of: Callable[[int], str],
    ) -> None:
        self._context = context
        swim = pool.swim
        now = time.monotonic()
        self._pool = pool
        self._swim = swim
        self._name_of = name_of
        self._topics = context.topics
        self.identity = meshes.identity
        self.authorized_meshes = meshes.authorized
        self.directory = meshes.directory
        self.inventory = Inventory(context, swim, name_of)
        self.inventory_sync = InventorySync(self.inventory, swim, connections.call_queued)
        self.directory_server: DirectoryServer = DirectoryServer(context, swim, name_of, self)
        self.directory_client: DirectoryClient = DirectoryClient(context, tasks, router, self)
        self.lease = Lease(
            mesh=context.mesh,
            pub=context.identity.pub,
            candidate=context.settings.kind in TIERS and self.identity is not None,
            sign=context.identity.sign,
            verify=verify,
            config=LeaseConfig(),
            now=now,
        )
        self.lease.raise_epoch(int(context.journal.get(EPOCH_KEY, 0)), now)
        self.missing_nodes = MissingNodes(self.directory)
        table = WatchTable()
        sync = WatchSync(table, swim, connections.call_queued, self.flush_soon)
        self.watch = MeshWatch(context, table, sync, is_host=swim.local.record.is_host)
        self._admin_state = AdminState()
        self._leaving = False
        self.backbone: NodeBackbone = NodeBackbone(context, pool, tasks, connections, self)
        self.rows: MeshRows = MeshRows(context, swim, name_of, self)
        self.departures = Departures(self.directory, context.events.emit)
        self.summary_publisher = SummaryPublisher(swim, tasks, self)
        self.candidates = PublisherCandidates(
            context, swim, shutdown, connections, self.lease, self.identity is not None
        )
        self._directory_events = DirectoryEventHandler(context, self)
        self.version = 0
        """Incremented whenever a row of `qd meshes` changes."""
        self._timer: asyncio.TimerHandle | None = None
        self._flush_handle: asyncio.Handle | None = None
        self._members_changed = False
        self._joined_backbone = False
        self._may_rest = False
        self._closed = False

    @property
    def candidate(self) -> bool:
        """True if this node is a gateway, a console, or the node that currently publishes this mesh's summary.

        Such a node subscribes to the other meshes directly, instead of through another member.
        """
        return self.candidates.active

    # --- start and end

    def start(self) -> None:
        self._swim.set_delegate(self)
        if self.candidate:
            self._join_backbone()
        self.inventory.start()
        self.update_listening()
        self.members_changed()

    def _join_backbone(self) -> None:
        if not self._joined_backbone and self.identity is not None:
            self._joined_backbone = True
            self.backbone.start()

    async def resign(self, *, leaving: bool) -> None:
        """Gives up the lease to publish this mesh, before a shutdown (`leaving`) or a restart for an update.

        At a shutdown, the node first announces its departure to its subscribers. Afterwards it would be too late,
        because they close their streams to this node as soon as another node takes over publishing.
        """
        if leaving:
            self.directory_server.announce_leave()
            await asyncio.sleep(0)  # lets the streams send the leave message
        was_publisher = self.lease.is_holder
        self.lease.resign(time.monotonic())
        self._flush()
        self._leaving = leaving
        if leaving and was_publisher:
            await self.announce_shutdown()  # stopping the daemons may outlast the current summary

    async def announce_shutdown(self) -> None:
        """Publishes a last summary if no other node will, so that a planned shutdown isn't taken for an outage."""
        if self.identity is None or not self._swim.local.record.is_host:
            return
        has_successor = self.lease.holder in self._swim.present
        watching_meshes = [name for name, entry in self.watch.table.entries.items() if not entry.silent]
        has_readers = any(not listing.expired for listing in self.directory.meshes.values())
        if not has_successor and (watching_meshes or has_readers):
            logger.debug("no node will publish this mesh: sending a last summary")
            self._join_backbone()
            await self.summary_publisher.publish_last(self.identity)

    def remove_departed(self, node: int) -> None:
        """Removes a node from the local copy of another mesh's node list, after the node has announced that it left."""
        mesh = self.directory.mesh_of(node)
        if mesh is not None:
            self.merge_rows(mesh, [], {node: Evidence.LEFT.value}, time.monotonic(), full=False)

    async def close(self) -> None:
        self._closed = True
        self.inventory.close()
        self.directory_client.close()
        self.directory_server.close()
        for handle in (self._timer, self._flush_handle):
            if handle is not None:
                handle.cancel()
        await self.inventory_sync.close()
        await self.watch.close()
        await self.backbone.close()

    # --- summaries, and the notes in this mesh's gossip (`discovery.swim.delegate.Delegate`)

    def receive_summary(
        self, signed: SignedSummary, age_s: float, addr: Addr | None, *, from_member: bool = False
    ) -> bool:
        """Stores another mesh's signed status summary. Returns True if the summary is newer than the stored one.

        An invalid summary is counted and ignored. `from_member` is True if a member of this mesh forwarded the summary,
        which is then accepted even if it has expired.
        """
        now = time.monotonic()
        is_newer = self.directory.merge_summary(signed, age_s, now, addr, even_expired=from_member)
        source = self.directory_client.source if from_member else None
        for listing in self.directory.meshes.values():
            was_accepted = listing.signed is signed
            if was_accepted and not listing.expired:
                self.watch.observe(listing, source, has_gateway=self.candidates.has_gateway)
        self.summary_publisher.observe_published(self.directory.home_order, now)
        self.flush_soon()
        return is_newer

    def merge_note(self, note: Note, sender: int, now: float) -> bool:
        if note.topic not in (LEASE_TOPIC, STAND_IN_TOPIC) or note.subject != self._context.mesh:
            return False
        is_newer = self.lease.merge_claim(note.body, note.age_ms / 1000, sender, now)
        self.flush_soon()
        return is_newer

    def local_notes(self, now: float) -> Iterable[Note]:
        claim = self.lease.current_claim(now)
        if claim is None:
            return []
        body, age_s = claim
        topic = _claim_topic(self.lease.held_by_stand_in)
        return [Note(topic, self._context.mesh, body, max(0, round(age_s * 1000)))]

    # --- the lease

    def mark_synced(self) -> None:
        self.lease.mark_synced(time.monotonic())
        self.flush_soon()

    def set_idle(self, is_idle: bool) -> None:
        """Sets whether the mesh is idle. An idle mesh may stop renewing the election of the node that publishes it.

        Renewals never pause if another mesh has ever been seen or is expected.
        """
        may_rest = is_idle and not self._has_other_meshes()
        if may_rest != self._may_rest:
            self._may_rest = may_rest
            self.lease.allow_idle(may_rest, time.monotonic())
            self.flush_soon()

    def _has_other_meshes(self) -> bool:
        was_seen = self.directory.meshes or self.directory.remembered or self.watch.table.entries
        return bool(was_seen) or self.backbone.has_readers

    def members_changed(self) -> None:
        """Schedules an update of this mesh's summary, and of the members that are eligible to publish it.

        Membership changes within one event loop iteration cause a single update.
        """
        self._members_changed = True
        self.flush_soon()

    def flush_soon(self) -> None:
        """Schedules `_flush`, which runs the queued actions of the publisher lease and the mesh directory.

        The actions wait for the next event loop iteration, so that a call from the gossip code can't re-enter that
        code.
        """
        if self._flush_handle is None and not self._closed:
            self._flush_handle = asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        """Runs the actions that the publisher lease and the directory of other meshes have queued.

        Also applies pending membership changes, and sets the timer for the next deadline.
        """
        if self._flush_handle is not None:
            self._flush_handle.cancel()
            self._flush_handle = None
        if self._closed:
            return

        if self._members_changed:
            self._members_changed = False
            self.inventory_sync.update_members()
            self.candidates.update()
            self.directory_server.schedule_update()
        self.candidates.update_if_holder_changed()

        for effect in self.lease.drain():
            self._apply_lease_effect(effect)
        for event in self.directory.drain():
            self._directory_events.handle(event)
        if self.watch.flush():
            self.mark_changed()
        self.summary_publisher.publish_if_changed()
        self._pool.flush()
        self._schedule_wake()

    def _schedule_wake(self) -> None:
        deadline = min(
            self.lease.deadline(), self.directory.deadline(), self.missing_nodes.deadline, self.watch.deadline
        )
        if self._timer is not None:
            self._timer.cancel()
        loop = asyncio.get_running_loop()
        self._timer = (
            loop.call_at(max(deadline, loop.time()), self._wake) if deadline < float("inf") else None
        )

    def _wake(self) -> None:
        self._timer = None
        now = time.monotonic()
        self.lease.wake(now)
        self.directory.wake(now)
        if now >= self.missing_nodes.deadline and self.missing_nodes.wake(now):
            self.mark_changed()
        self._flush()

    def _apply_lease_effect(self, effect: object) -> None:
        now = time.monotonic()
        mesh = self._context.mesh
        match effect:
            case lease_effects.PersistEpoch(epoch=epoch):
                self._context.journal.set_urgently({EPOCH_KEY: epoch})
            case lease_effects.BroadcastClaim(body=body, age_s=age_s, stand_in=stand_in):
                self._swim.broadcast_note(_claim_topic(stand_in), mesh, body, now, age_s)
            case lease_effects.SendClaim(nodes=nodes, body=body, age_s=age_s, stand_in=stand_in):
                self._swim.send_note(nodes, _claim_topic(stand_in), mesh, body, now, age_s)
            case lease_effects.LeaseChanged(holder=holder, epoch=epoch, reason=reason, is_holder=is_holder):
                if self.candidates.set_publishing(is_holder):
                    self._set_standing_in(is_holder)
                if not is_holder:
                    self.summary_publisher.withdraw()
                self._context.events.emit(
                    "lease.changed",
                    to=self._name_of(holder) if holder is not None else None,
                    epoch=epoch,
                    reason=reason or None,
                )
                self.mark_changed()
            case lease_effects.PublishSummary():
                self.summary_publisher.publish()

    def _set_standing_in(self, is_standing_in: bool) -> None:
        """Subscribes to the other meshes when this host takes over publishing, and unsubscribes when it stops.

        An ordinary host "stands in" when it publishes its mesh's summary in place of a gateway or console.
        """
        self.update_listening()
        logger.debug("publishing this mesh in place of a gateway: %s", is_standing_in)
        if is_standing_in:
            self._join_backbone()
            self._directory_events.follow_all()
        else:
            self.directory_client.unfollow_all()

    def own_summary(self) -> PackedSummary:
        return self.summary_publisher.packed_summary()

    def newest_summary(self) -> tuple[SignedSummary, float] | None:
        return self.summary_publisher.newest

    def may_take_over(self, holder: int, epoch: int) -> bool:
        return self.summary_publisher.may_take_over(holder, epoch)

    def backbone_changed(self) -> None:
        """Handles a switch of the channel between meshes (the backbone) from NATS to gossip, or back.

        If this node is the publisher, it sends the mesh's summary immediately, because the new channel has none yet.
        """
        if self.lease.is_holder:
            self.summary_publisher.publish()
        self.mark_changed()

    def reclaim_lease(self) -> None:
        """Gives up the publisher lease, in order to claim it again with a higher epoch (election number).

        This is needed when other meshes have seen a higher epoch of this mesh, because they ignore summaries with a
        lower one.
        """
        now = time.monotonic()
        logger.debug("claiming the lease again: other meshes have a higher epoch")
        self.lease.resign(now)
        self.lease.set_candidates({}, now)
        self.members_changed()

    # --- the watch on other meshes

    def host_report(self) -> HostReport:
        return report_hosts(self._swim, self.inventory, self._admin_state, leaving=self._leaving)

    def admin_changed(self, state: AdminState) -> None:
        """Applies a change in the replicated log of operators' decisions (the admin chain).

        This node stops publishing its mesh if it was locked out, and stops monitoring meshes that an operator has
        removed. `state` is also kept for the planned maintenance that it lists.
        """
        self._admin_state = state
        is_locked_out = state.is_locked_out(id_text(self._swim.local.id))
        if is_locked_out != self.candidates.is_locked_out:
            self.candidates.is_locked_out = is_locked_out
            self.members_changed()
        if state.forgotten_meshes != self.watch.table.forgotten:
            self.watch.table.set_forgotten(state.forgotten_meshes, time.monotonic())
            for listing in list(self.directory.meshes.values()):
                self._directory_events.drop_if_unmonitored(listing)
            self.flush_soon()

    def update_listening(self) -> None:
        """Enables outage detection for other meshes while this node receives their summaries, and disables it otherwise."""
        listening = self.candidate or self.directory_client.is_following
        self.watch.table.set_listening(listening, time.monotonic())
        self.flush_soon()

    # --- the directory

    def merge_rows(
        self, mesh: str, entries: Sequence[NodeEntry], gone: Mapping[int, str], now: float, *, full: bool
    ) -> None:
        """Merges an update of another mesh's node list into the directory, and emits events for the changes.

        `gone` maps the ids of departed nodes to the way they departed. If `full` is True, the entries replace all rows.
        """
        if full and not entries and not gone:
            self.clear_rows(mesh)  # The source has only the counts.
            return
        listing = self.directory.meshes.get(mesh)
        had_rows = listing is not None and listing.has_rows
        members = listing.members if listing is not None else {}
        before = {node: (member.record.name, member.state) for node, member in members.items()}
        left = [
            members[node] for node, evidence in gone.items() if node in members and evidence == Evidence.LEFT
        ]
        self.directory.merge_rows(mesh, list(entries), list(gone), now, full=full)
        if had_rows:
            self.departures.update(mesh, before, gone)
            self.missing_nodes.add_departed(mesh, left, now)
        elif full:
            self.directory_server.forward_rows(mesh, list(members), (), full=True)
        self._flush()

    def clear_rows(self, mesh: str) -> None:
        """Removes the node list of a mesh that has revoked this mesh's access, without reporting its nodes as departed."""
        listing = self.directory.meshes.get(mesh)
        if listing is None or not listing.has_rows:
            return
        self.directory.clear_rows(mesh)
        self.missing_nodes.drop(mesh)
        self.mark_changed()
        self._flush()

    def update_last_seen(self, mesh: str, seen: list[tuple[int, int]], now: float) -> None:
        """Updates when the nodes of another mesh were last seen.

        `seen` has (node id, age in ms) pairs from its publisher.
        """
        listing = self.directory.meshes.get(mesh)
        if listing is None:
            return
        changed = []
        for node, age_ms in seen:
            member = listing.members.get(node)
            if member is not None:
                member.last_seen = max(member.last_seen, now - max(0, age_ms) / 1000)
                changed.append(node)
        self._topics.view_changed.publish(changed)

    def confirm_expiries(self) -> None:
        """Reports the outages of other meshes that were uncertain until the directory was fully synchronized.

        While this node isn't subscribed to the directory, a mesh's summary can expire merely because no updates arrive.
        Such an expiry is reported only if the sync brought no newer summary.
        """
        self._flush()  # This handles the meshes that the sync has just revived.
        self._directory_events.confirm_expiries()

    def mark_changed(self) -> None:
        """Notifies views and subscribers that a row of `qd meshes` has changed, such as its publisher, route or access."""
        self.version += 1
        self._topics.view_changed.publish(())
        self.directory_server.remote_log.notify()

    # --- queries

    def find(self, node: int) -> RemoteNode | None:
        """Returns a running node of another mesh. Returns None if it is unknown, or if its mesh has stopped reporting."""
        member = self.directory.find(node)
        if member is None or not member.present:
            return None
        listing = self.directory.meshes.get(member.record.mesh)
        if listing is None or listing.expired:
            return None
        return member

    def knows(self, node: int) -> bool:
        """Returns True if the node is, or recently was, a member of this mesh or of another mesh."""
        if node in self._swim.members or node in self._swim.tombstones:
            return True
        remote = self.directory.find(node) or self.backbone.member(node)
        return remote is not None or node in self.departures.gone

    def knows_mesh_key(self, pub: bytes) -> bool:
        """Returns True if `pub` is the public key of a mesh from which a status summary has been received."""
        watched = self.watch.table.entries.values()
        return self.directory.is_pinned(pub) or any(entry.summary.mesh_pub == pub for entry in watched)

    def remote_nodes(self) -> Iterable[tuple[MeshEntry, RemoteNode]]:
        """Yields every node of the other meshes, with its mesh."""
        for listing in self.directory.meshes.values():
            for member in listing.members.values():
                yield listing, member

    def is_expired(self, listing: MeshEntry) -> bool:
        """Returns True if a mesh has stopped reporting unexpectedly.

        A mesh whose last nodes shut down cleanly counts as expired only once their return is overdue.
        """
        state = self.watch.state(listing.mesh)
        if state is MeshState.UNKNOWN:
            return listing.expired and listing.mesh not in self._directory_events.unconfirmed_expiries
        if state is not MeshState.UNWATCHED:
            return state is MeshState.DOWN
        ended = listing.has_rows and self.missing_nodes.ended(listing)
        return listing.expired and (not ended or self.missing_nodes.has_overdue_nodes(listing.mesh))

    def lost_meshes(self) -> list[str]:
        """Returns the meshes whose status summaries stopped arriving, although this node was able to receive them."""
        expired = {mesh for mesh, listing in self.directory.meshes.items() if listing.expired}
        return sorted(expired - self._directory_events.unconfirmed_expiries)

    def mesh_names(self, required: str | None = None) -> list[str]:
        """Returns the names of the visible meshes, starting with this node's mesh.

        Raises Refused `unknown_mesh` if `required` is set, and names a mesh that is neither visible nor monitored for
        outages.
        """
        names = [self._context.mesh, *sorted(self.directory.meshes)]
        if required is not None and required not in (*names, *self.watch.table.entries):
            visible = ", ".join(names)
            raise Refused(
                "unknown_mesh", f"mesh {required}: not known to {self._context.name}; it sees {visible}"
            )
        return names

    def counters(self) -> Counter[str]:
        totals = Counter(self.directory.counters) + Counter(self.lease.counters) + self.backbone.counters()
        del totals["old_summary"]  # gossip delivers the same summary many times
        return totals


def _claim_topic(stand_in: bool) -> int:
    """Returns the gossip topic on which a node claims the lease to publish its mesh.

    `stand_in` is True for an ordinary host that publishes in place of a gateway. Such hosts use a separate topic,
    on which the previous release expects them.
    """
    return STAND_IN_TOPIC if stand_in else LEASE_TOPIC
