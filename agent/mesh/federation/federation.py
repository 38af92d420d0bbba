"""This node's part among many meshes: the lease on its own mesh's summary, and the directory of the other meshes.

Pure modules decide (`discovery.lease`, `discovery.directory`). This one gives them what arrives, wakes them at their
deadlines, and carries out their effects. Everything sent to others is signed: claims by the node, summaries by the
mesh.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from agent.chain.admin.admin_state import AdminState
from agent.context.node_context import NodeContext
from agent.core.api.federation import PackedSummary
from agent.mesh.federation.departures import Departures
from agent.mesh.federation.directory_client import DirectoryClient
from agent.mesh.federation.directory_server import Delta, DirectoryServer
from agent.mesh.federation.host_report import infer_report
from agent.mesh.federation.known_meshes import PINS_KEY, KnownMeshes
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
from agent.process.shutdown import Shutdown
from agent.process.tasks import Tasks
from discovery import directory as directory_events
from discovery import lease_effects
from discovery.directory import MeshEntry, NodeEntry, RemoteNode, entry_of
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.identity import id_text, verify
from discovery.lease import Lease, LeaseConfig
from discovery.lease_claim import TIERS
from discovery.lifecycle import Evidence
from discovery.member import Addr, addr_text
from discovery.sshkey import pub_fingerprint
from discovery.summary import LEASE_TOPIC, STAND_IN_TOPIC, HostReport, SignedSummary, Summary, pack_summary
from discovery.wire import Note

logger = logging.getLogger(__name__)

EPOCH_KEY = "lease_epoch"


class Federation:
    """The other meshes as this node knows them, and the publisher of its own."""

    def __init__(
        self,
        context: NodeContext,
        pool: GossipPool,
        life: Shutdown,
        tasks: Tasks,
        connections: ConnectionPool,
        router: Router,
        meshes: KnownMeshes,
        name_of: Callable[[int], str],
    ) -> None:
        me = self._context = context
        swim, now = pool.swim, time.monotonic()
        self._pool = pool
        self._swim = swim
        self._name_of = name_of
        self._topics = context.topics
        self.identity = meshes.identity
        self.authorized_meshes = meshes.authorized
        self.directory = meshes.directory
        self.inventory = Inventory(me, swim, name_of)
        self.inventory_sync = InventorySync(self.inventory, swim, connections.call_queued)
        self.directory_server: DirectoryServer = DirectoryServer(me, swim, name_of, self)
        self.directory_client: DirectoryClient = DirectoryClient(me, tasks, router, self)
        self.lease = Lease(
            mesh=me.mesh,
            pub=me.identity.pub,
            candidate=me.settings.kind in TIERS and self.identity is not None,
            sign=me.identity.sign,
            verify=verify,
            config=LeaseConfig(),
            now=now,
        )
        self.lease.raise_epoch(int(me.journal.get(EPOCH_KEY, 0)), now)
        self.missing_nodes = MissingNodes(self.directory)
        table = WatchTable()
        sync = WatchSync(table, swim, connections.call_queued, self.flush_soon)
        self.watch = MeshWatch(me, table, sync, is_host=swim.local.record.is_host)
        self._admin_state = AdminState()
        self._leaving = False
        self._lapsed: set[str] = set()
        """Meshes whose summary expired while this node wasn't listening, which says nothing about them."""
        self.backbone: NodeBackbone = NodeBackbone(me, pool, tasks, connections, self)
        self.rows: MeshRows = MeshRows(me, swim, name_of, self)
        self.departures = Departures(self.directory, me.events.emit)
        self.summary_publisher = SummaryPublisher(swim, tasks, self)
        self.candidates = PublisherCandidates(
            me, swim, life, connections, self.lease, self.identity is not None
        )
        self.version = 0
        """Grows with each change of a mesh row."""
        self._timer: asyncio.TimerHandle | None = None
        self._flush_handle: asyncio.Handle | None = None
        self._members_changed = False
        self._joined_backbone = False
        self._may_rest = False
        self._closed = False

    @property
    def candidate(self) -> bool:
        """True if this node may publish its mesh. It then follows the other meshes itself."""
        return self.candidates.active

    @property
    def _gets_summaries(self) -> bool:
        """True if summaries reach this node. A node that is no candidate gets them only while it has readers,
        and a working link to a candidate."""
        return self.candidate or self.directory_client.is_current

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
        """Gives up the lease at once, because this node leaves or replaces its process. A leaving node says goodbye
        first: followers close its streams as soon as another node publishes."""
        if leaving:
            self.directory_server.announce_leave()
            await asyncio.sleep(0)  # lets the streams send the goodbye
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
        watchers = [name for name, entry in self.watch.table.entries.items() if not entry.silent]
        has_readers = any(not listing.expired for listing in self.directory.meshes.values())
        if not has_successor and (watchers or has_readers):
            self._join_backbone()
            await self.summary_publisher.publish_last(self.identity)

    def remove_departed(self, node: int) -> None:
        """Removes a node of another mesh that has said goodbye on the backbone."""
        mesh = self.directory.mesh_of(node)
        if mesh is not None:
            self.feed(mesh, [], {node: Evidence.LEFT.value}, time.monotonic(), full=False)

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
        self, signed: SignedSummary, age_s: float, addr: Addr | None, *, of_member: bool = False
    ) -> bool:
        """Takes a summary from any source. Returns True if it is newer than the known one. Anything but a summary is
        refused and counted. `of_member` is True for summaries from a candidate of this mesh, which also forwards
        those of expired meshes."""
        now = time.monotonic()
        news = self.directory.merge_summary(signed, age_s, now, addr, even_expired=of_member)
        source = self.directory_client.source if of_member else None
        for listing in self.directory.meshes.values():
            was_accepted = listing.signed is signed
            if was_accepted and not listing.expired:
                self.watch.observe(
                    listing, self.backbone.members(), source, has_gateway=self.candidates.has_gateway
                )
        self.summary_publisher.observe_published(self.directory.home_order, now)
        self.flush_soon()
        return news

    def merge_note(self, note: Note, sender: int, now: float) -> bool:
        if note.topic not in (LEASE_TOPIC, STAND_IN_TOPIC) or note.subject != self._context.mesh:
            return False
        news = self.lease.merge_claim(note.body, note.age_ms / 1000, sender, now)
        self.flush_soon()
        return news

    def local_notes(self, now: float) -> Iterable[Note]:
        held = self.lease.current_claim(now)
        if held is None:
            return []
        body, age_s = held
        topic = _topic(self.lease.held_by_stand_in)
        return [Note(topic, self._context.mesh, body, max(0, round(age_s * 1000)))]

    # --- the lease

    def mark_synced(self) -> None:
        self.lease.mark_synced(time.monotonic())
        self.flush_soon()

    def set_calm(self, is_calm: bool) -> None:
        """Lets the lease rest while the mesh is calm, if it has never met another one."""
        may_rest = is_calm and not (
            self.directory.meshes
            or self.directory.remembered
            or self.watch.table.entries
            or self.backbone.has_readers
        )
        if may_rest != self._may_rest:
            self._may_rest = may_rest
            self.lease.allow_rest(may_rest, time.monotonic())
            self.flush_soon()

    def members_changed(self) -> None:
        """Updates the lease's candidates and the summary after members have changed. All changes in one turn of the
        event loop are handled together."""
        self._members_changed = True
        self.flush_soon()

    def flush_soon(self) -> None:
        """Schedules a flush after the present turn of gossip: effects must not call back into it."""
        if self._flush_handle is None and not self._closed:
            self._flush_handle = asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        """Carries out the effects of lease and directory, and schedules their next deadline."""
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
            self._handle_directory_event(event)
        if self.watch.flush():
            self.mark_changed()
        self.summary_publisher.publish_if_changed()
        self._pool.flush()
        self._schedule_wake()

    def _schedule_wake(self) -> None:
        at = min(
            self.lease.deadline(), self.directory.deadline(), self.missing_nodes.deadline, self.watch.deadline
        )
        if self._timer is not None:
            self._timer.cancel()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_at(max(at, loop.time()), self._wake) if at < float("inf") else None

    def _wake(self) -> None:
        self._timer = None
        now = time.monotonic()
        self.lease.wake(now)
        self.directory.wake(now)
        if now >= self.missing_nodes.deadline and self.missing_nodes.wake(now):
            self.mark_changed()
        self._flush()

    def _apply_lease_effect(self, effect: object) -> None:
        now, mesh = time.monotonic(), self._context.mesh
        match effect:
            case lease_effects.PersistEpoch(epoch=epoch):
                self._context.journal.set_urgently({EPOCH_KEY: epoch})
            case lease_effects.BroadcastClaim(body=body, age_s=age_s, stand_in=stand_in):
                self._swim.broadcast_note(_topic(stand_in), mesh, body, now, age_s)
            case lease_effects.SendClaim(nodes=nodes, body=body, age_s=age_s, stand_in=stand_in):
                self._swim.send_note(nodes, _topic(stand_in), mesh, body, now, age_s)
            case lease_effects.LeaseChanged(holder=holder, epoch=epoch, reason=reason, is_holder=mine):
                if self.candidates.set_publishing(mine):
                    self._stand_in(mine)
                if not mine:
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

    def _stand_in(self, begins: bool) -> None:
        """Starts or stops following the other meshes, because this node has got or lost the lease as a stand-in."""
        self.update_listening()
        if begins:
            self._join_backbone()
            self.follow_all()
        else:
            self.directory_client.unfollow_all()

    def own_summary(self) -> PackedSummary:
        return self.summary_publisher.document()

    def newest_summary(self) -> tuple[SignedSummary, float] | None:
        return self.summary_publisher.newest

    def may_take_over(self, holder: int, epoch: int) -> bool:
        return self.summary_publisher.may_take_over(holder, epoch)

    def backbone_changed(self) -> None:
        """Publishes at once on another backbone, which has no summary from this node yet."""
        if self.lease.is_holder:
            self.summary_publisher.publish()
        self.mark_changed()

    def reclaim_lease(self) -> None:
        """Claims the lease again at a higher epoch. Other meshes remember a higher epoch of this mesh, and ignore
        anything below it."""
        now = time.monotonic()
        self.lease.resign(now)
        self.lease.set_candidates({}, now)
        self.members_changed()

    # --- the watch on other meshes

    def host_report(self) -> HostReport:
        return report_hosts(self._swim, self.inventory, self._admin_state, leaving=self._leaving)

    def admin_changed(self, state: AdminState) -> None:
        """Takes forgotten meshes, and the planned work on this mesh's hosts."""
        self._admin_state = state
        is_locked_out = state.is_locked_out(id_text(self._swim.local.id))
        if is_locked_out != self.candidates.is_locked_out:
            self.candidates.is_locked_out = is_locked_out
            self.members_changed()
        if state.forgotten_meshes != self.watch.table.forgotten:
            self.watch.table.set_forgotten(state.forgotten_meshes, time.monotonic())
            for listing in list(self.directory.meshes.values()):
                self._drop_if_not_missed(listing)
            self.flush_soon()

    def update_listening(self) -> None:
        """Tells the watch whether summaries reach this node."""
        listening = self.candidate or self.directory_client.is_following
        self.watch.table.set_listening(listening, time.monotonic())
        self.flush_soon()

    def _drop_if_not_missed(self, listing: MeshEntry) -> bool:
        """Removes an expired mesh that was forgotten or had no hosts. Returns True if it did."""
        if not listing.expired or listing.mesh in self.watch.table.entries:
            return False
        hosts = listing.summary.hosts or infer_report(listing, ())
        if hosts.total and listing.mesh not in self.watch.table.forgotten:
            return False
        self.directory.drop(listing.mesh)
        self.flush_soon()
        return True

    # --- the directory

    def feed(
        self, mesh: str, entries: Sequence[NodeEntry], gone: Mapping[int, str], now: float, *, full: bool
    ) -> None:
        """Takes rows of another mesh from its publisher."""
        if full and not entries and not gone:
            self.clear_rows(mesh)  # The source has only the counts.
            return
        listing = self.directory.meshes.get(mesh)
        fed = listing is not None and listing.has_rows
        members = listing.members if listing is not None else {}
        before = {node: (member.record.name, member.state) for node, member in members.items()}
        left = [
            members[node] for node, evidence in gone.items() if node in members and evidence == Evidence.LEFT
        ]
        self.directory.merge_rows(mesh, list(entries), list(gone), now, full=full)
        if fed:
            self.departures.update(mesh, before, gone)
            self.missing_nodes.add_departed(mesh, left, now)
        elif full:
            self._forward_rows(mesh, list(members), (), full=True)
        self._flush()

    def clear_rows(self, mesh: str) -> None:
        """Removes the rows of a mesh that no longer lets this one read them. Its nodes haven't departed."""
        listing = self.directory.meshes.get(mesh)
        if listing is None or not listing.has_rows:
            return
        self.directory.clear_rows(mesh)
        self.missing_nodes.drop(mesh)
        self.mark_changed()
        self._flush()

    def refresh(self, mesh: str, now: float) -> None:
        """Notes that the stream of that mesh is alive, so that its rows stay fresh."""
        self.directory.mark_rows_current(mesh, now)

    def update_last_seen(self, mesh: str, seen: list[tuple[int, int]], now: float) -> None:
        """Takes the times when the publisher last heard from each of its nodes."""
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

    def _handle_directory_event(self, event: object) -> None:
        emit = self._context.events.emit
        match event:
            case directory_events.Expired(mesh=mesh) if not self._gets_summaries:
                logger.debug("mesh %s: its summary expired while this node wasn't listening", mesh)
                self._lapsed.add(mesh)
                listing = self.directory.meshes.get(mesh)
                if listing is not None:
                    self._drop_if_not_missed(listing)
                self._mark_rows_changed(mesh)
            case directory_events.MeshSeen(mesh=mesh) | directory_events.Revived(mesh=mesh):
                summary = self._summary(mesh)
                if summary is None:
                    return
                reason = "back after it had expired" if isinstance(event, directory_events.Revived) else None
                # A candidate also passes on meshes that have expired.
                if mesh not in self._lapsed and not self.directory.meshes[mesh].expired:
                    emit(
                        "mesh.seen",
                        mesh=mesh,
                        node=summary.publisher_name,
                        id=id_text(summary.publisher_id),
                        reason=reason,
                    )
                self._lapsed.discard(mesh)
                self._follow_publisher(summary)
                self._mark_rows_changed(mesh)
            case directory_events.PublisherChanged(mesh=mesh):
                summary = self._summary(mesh)
                if summary is None:
                    return
                emit(
                    "lease.changed",
                    mesh=mesh,
                    node=summary.publisher_name,
                    id=id_text(summary.publisher_id),
                    to=summary.publisher_name,
                    epoch=summary.epoch,
                    source="directory",
                )
                self._follow_publisher(summary)
                self.mark_changed()
            case directory_events.Expired(mesh=mesh):
                listing = self.directory.meshes.get(mesh)
                if listing is None or self._drop_if_not_missed(listing):
                    return
                if self.candidate:
                    self.watch.note_expiry(listing, self.missing_nodes)
                self._emit_expired(mesh)
                self.directory_client.unfollow(mesh)
                self.missing_nodes.wake(time.monotonic())
                self._mark_rows_changed(mesh)
            case directory_events.Dropped(mesh=mesh):
                if mesh not in self._lapsed:
                    emit("mesh.dropped", mesh=mesh, node=None, id=None)
                self._lapsed.discard(mesh)
                self.directory_client.unfollow(mesh)
                self.missing_nodes.drop(mesh)
                self.mark_changed()
            case directory_events.ImpostorSeen(mesh=mesh, pub=pub, addr=addr):
                emit(
                    "mesh.impostor",
                    mesh=mesh,
                    node=None,
                    id=None,
                    key=pub_fingerprint(pub),
                    addr=addr_text(addr) if addr else None,
                    reason=f"another key publishes {mesh}; that one is shown, but ignored",
                )
                self.mark_changed()
            case directory_events.Pinned():
                with contextlib.suppress(Refused):
                    self._context.journal.set(
                        PINS_KEY, {m: pub.hex() for m, pub in self.directory.remembered.items()}
                    )
            case directory_events.PublisherBehind(mesh=mesh, node=node, newest=newest):
                listing = self.directory.meshes.get(mesh)
                age_s = listing.silent_s(time.monotonic()) if listing is not None else 0.0
                self.backbone.send_newer_summary(node, newest, age_s)
            case directory_events.RowsChanged(mesh=mesh, changed=changed, gone=gone):
                self._forward_rows(mesh, changed, gone)
                self._topics.view_changed.publish([*changed, *gone])

    def confirm_expiries(self) -> None:
        """Reports the lapsed meshes for which a candidate's whole directory has no newer summary either."""
        self._flush()  # handles the meshes that the directory has just revived
        for mesh in sorted(self._lapsed & self.directory.meshes.keys()):
            self._lapsed.remove(mesh)
            self._emit_expired(mesh)
            self.mark_changed()

    def _emit_expired(self, mesh: str) -> None:
        # The reason names both meshes, because either of them may be the one that is cut off.
        reason = f"mesh {self._context.mesh} lost contact with it"
        self._context.events.emit("mesh.expired", mesh=mesh, node=None, id=None, reason=reason)

    def _follow_publisher(self, summary: Summary) -> None:
        if self.candidate:
            self.directory_client.follow_publisher(summary)

    def follow_all(self) -> None:
        """Follows the publishers of all known meshes."""
        for listing in self.directory.meshes.values():
            self._follow_publisher(listing.summary)

    def _forward_rows(
        self, mesh: str, changed: Iterable[int], gone: Sequence[int], *, full: bool = False
    ) -> None:
        """Sends rows of another mesh to the members that follow this node."""
        listing = self.directory.meshes.get(mesh)
        if listing is None or not self.directory_server.remote_log.followers:
            return
        now = time.monotonic()
        known = self.departures.gone
        departed = tuple((node, known[node].evidence.value) for node in gone if node in known)
        if any(node not in known for node in gone):
            # Only a full list can remove a row without saying how its node ended.
            full = True
            changed = listing.members
        entries = tuple(
            entry_of(listing.members[n], now, self._name_of) for n in changed if n in listing.members
        )
        self.directory_server.remote_log.append(Delta(mesh, entries, departed, full))

    def _mark_rows_changed(self, mesh: str) -> None:
        listing = self.directory.meshes.get(mesh)
        self._topics.view_changed.publish(list(listing.members) if listing is not None else [])
        self.mark_changed()

    def mark_changed(self) -> None:
        """Tells views that a mesh row has changed: its publisher, its route, or whether that mesh lets this one log
        in."""
        self.version += 1
        self._topics.view_changed.publish(())
        self.directory_server.remote_log.notify()

    # --- queries

    def find(self, node: int) -> RemoteNode | None:
        """Returns a present node of another mesh, or None. Nodes of an expired mesh are not found."""
        member = self.directory.find(node)
        listing = self.directory.meshes.get(member.record.mesh) if member is not None else None
        return None if listing is None or listing.expired or member is None or not member.present else member

    def knows(self, node: int) -> bool:
        """Returns True if the node is, or was lately, in this mesh or in another one."""
        members, stones = self._swim.members, self._swim.tombstones
        others = self.directory.find(node) or self.backbone.member(node)
        return node in members or node in stones or others is not None or node in self.departures.gone

    def knows_mesh_key(self, pub: bytes) -> bool:
        """Returns True for the identity key of a mesh that has been seen on the backbone."""
        watched = self.watch.table.entries.values()
        return self.directory.is_pinned(pub) or any(entry.summary.mesh_pub == pub for entry in watched)

    def remote_nodes(self) -> Iterable[tuple[MeshEntry, RemoteNode]]:
        """Yields every node of the other meshes, with its mesh."""
        for listing in self.directory.meshes.values():
            for member in listing.members.values():
                yield listing, member

    def is_expired(self, listing: MeshEntry) -> bool:
        """Returns True if no host of the mesh reports although one should. A mesh whose last nodes said goodbye is not
        expired before they are missed."""
        state = self.watch.state(listing.mesh)
        if state is MeshState.UNKNOWN:
            return listing.expired and listing.mesh not in self._lapsed
        if state is not MeshState.UNWATCHED:
            return state is MeshState.DOWN
        ended = listing.has_rows and self.missing_nodes.ended(listing)
        return listing.expired and (not ended or self.missing_nodes.is_missed(listing.mesh))

    def lost_meshes(self) -> list[str]:
        """Returns the meshes whose summaries stopped arriving while this node was listening."""
        expired = {mesh for mesh, listing in self.directory.meshes.items() if listing.expired}
        return sorted(expired - self._lapsed)

    def mesh_names(self, required: str | None = None) -> list[str]:
        """Returns the names of the meshes in view, this node's own first. Raises Refused `unknown_mesh` when `required`
        is given and is none of them, nor a watched mesh that has left the directory."""
        known = [self._context.mesh, *sorted(self.directory.meshes)]
        if required is not None and required not in (*known, *self.watch.table.entries):
            sees = ", ".join(known)
            raise Refused(
                "unknown_mesh", f"mesh {required}: not known to {self._context.name}; it sees {sees}"
            )
        return known

    def _summary(self, mesh: str) -> Summary | None:
        listing = self.directory.meshes.get(mesh)
        return listing.summary if listing is not None else None

    def packed_summary(self, mesh: str) -> PackedSummary:
        """Returns the signed summary of a mesh with its age, for members that follow this node."""
        listing = self.directory.meshes.get(mesh)
        if listing is None:
            return {}
        return {"summary": pack_summary(listing.signed), "age_ms": _ms(time.monotonic() - listing.made_at)}

    def packed_summaries(self) -> list[PackedSummary]:
        """Returns the signed summaries of all other meshes."""
        return [found for mesh in self.directory.meshes if (found := self.packed_summary(mesh))]

    def counters(self) -> Counter[str]:
        totals = Counter(self.directory.counters) + Counter(self.lease.counters) + self.backbone.counters()
        del totals["old_summary"]  # gossip delivers the same summary many times
        return totals


def _topic(stand_in: bool) -> int:
    """Returns the gossip topic of a lease claim. Stand-ins have a topic of their own, because older builds would take a
    stand-in for a holder that never renews."""
    return STAND_IN_TOPIC if stand_in else LEASE_TOPIC


def _ms(seconds: float) -> int:
    return max(0, round(seconds * 1000))
