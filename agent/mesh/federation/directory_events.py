"""Reacts to changes in the directory of other meshes: emits events, manages subscriptions and notifies views."""

import logging
import time
from typing import Protocol

from agent.context.node_context import NodeContext
from agent.mesh.federation.directory_client import DirectoryClient
from agent.mesh.federation.directory_server import DirectoryServer
from agent.mesh.federation.host_report import EMPTY_REPORT
from agent.mesh.federation.known_meshes import PINS_KEY
from agent.mesh.federation.mesh_watch import MeshWatch
from agent.mesh.federation.missing_nodes import MissingNodes
from agent.mesh.federation.node_backbone import NodeBackbone
from agent.mesh.federation.publisher_candidates import PublisherCandidates
from discovery.directory import (
    Directory,
    Dropped,
    Expired,
    ImpostorSeen,
    MeshEntry,
    MeshSeen,
    Pinned,
    PublisherBehind,
    PublisherChanged,
    Revived,
    RowsChanged,
)
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.member import Addr, addr_text
from discovery.sshkey import pub_fingerprint
from discovery.summary import Summary

logger = logging.getLogger(__name__)


class Owner(Protocol):
    """The part of `Federation` that `DirectoryEventHandler` uses."""

    directory: Directory
    directory_client: DirectoryClient
    directory_server: DirectoryServer
    candidates: PublisherCandidates
    backbone: NodeBackbone
    missing_nodes: MissingNodes
    watch: MeshWatch

    def mark_changed(self) -> None: ...
    def flush_soon(self) -> None: ...


class DirectoryEventHandler:
    """Handles the events of `discovery.directory`, such as a mesh that appears, expires or changes its publisher."""

    def __init__(self, context: NodeContext, federation: Owner) -> None:
        self._context = context
        self._federation = federation
        self._directory = federation.directory
        self.unconfirmed_expiries: set[str] = set()
        """Meshes whose summary expired while this node wasn't receiving summaries. They may well be running."""

    def handle(self, event: object) -> None:
        match event:
            case MeshSeen(mesh=mesh):
                self._on_seen(mesh, reason=None)
            case Revived(mesh=mesh):
                self._on_seen(mesh, reason="back after it had expired")
            case PublisherChanged(mesh=mesh):
                self._on_publisher_changed(mesh)
            case Expired(mesh=mesh) if not self._receives_summaries():
                self._on_unconfirmed_expiry(mesh)
            case Expired(mesh=mesh):
                self._on_expired(mesh)
            case Dropped(mesh=mesh):
                self._on_dropped(mesh)
            case ImpostorSeen(mesh=mesh, pub=pub, addr=addr):
                self._on_impostor(mesh, pub, addr)
            case Pinned():
                self._store_pins()
            case PublisherBehind(mesh=mesh, node=node, newest=newest):
                listing = self._directory.meshes.get(mesh)
                age_s = listing.silent_s(time.monotonic()) if listing is not None else 0.0
                self._federation.backbone.send_newer_summary(node, newest, age_s)
            case RowsChanged(mesh=mesh, changed=changed, gone=gone):
                self._federation.directory_server.forward_rows(mesh, changed, gone)
                self._context.topics.view_changed.publish([*changed, *gone])

    def confirm_expiries(self) -> None:
        """Emits `mesh.expired` for the meshes whose status expired while this node wasn't receiving updates.

        The event was withheld, because those meshes might still have been running. Call this after receiving a
        complete, current list of meshes.
        """
        for mesh in sorted(self.unconfirmed_expiries & self._directory.meshes.keys()):
            self.unconfirmed_expiries.remove(mesh)
            self._emit_expired(mesh)
            self._federation.mark_changed()

    def follow_all(self) -> None:
        """Subscribes to the node list of every other known mesh."""
        for listing in self._directory.meshes.values():
            self._follow_publisher(listing.summary)

    def drop_if_unmonitored(self, listing: MeshEntry) -> bool:
        """Removes a mesh that has stopped announcing itself, if there is no reason to keep monitoring it.

        That is the case if an operator has chosen to forget the mesh, or if it had no hosts. Returns True if the mesh
        was removed.
        """
        table = self._federation.watch.table
        if not listing.expired or listing.mesh in table.entries:
            return False
        hosts = listing.summary.hosts or EMPTY_REPORT
        if hosts.total and listing.mesh not in table.forgotten:
            return False
        logger.debug("mesh %s: dropped, because it was forgotten or has no hosts", listing.mesh)
        self._directory.drop(listing.mesh)
        self._federation.flush_soon()
        return True

    def _receives_summaries(self) -> bool:
        """Returns True if this node currently receives the status summaries of other meshes.

        They arrive either directly on the channel that all meshes share (the backbone), or through another member.
        """
        return self._federation.candidates.active or self._federation.directory_client.is_current

    def _on_seen(self, mesh: str, reason: str | None) -> None:
        listing = self._directory.meshes.get(mesh)
        if listing is None:
            return
        summary = listing.summary
        # A member that forwards the directory also sends the meshes that have expired.
        if mesh not in self.unconfirmed_expiries and not listing.expired:
            self._context.events.emit(
                "mesh.seen",
                mesh=mesh,
                node=summary.publisher_name,
                id=id_text(summary.publisher_id),
                reason=reason,
            )
        self.unconfirmed_expiries.discard(mesh)
        self._follow_publisher(summary)
        self._mark_rows_changed(mesh)

    def _on_publisher_changed(self, mesh: str) -> None:
        listing = self._directory.meshes.get(mesh)
        if listing is None:
            return
        summary = listing.summary
        self._context.events.emit(
            "lease.changed",
            mesh=mesh,
            node=summary.publisher_name,
            id=id_text(summary.publisher_id),
            to=summary.publisher_name,
            epoch=summary.epoch,
            source="directory",
        )
        self._follow_publisher(summary)
        self._federation.mark_changed()

    def _on_unconfirmed_expiry(self, mesh: str) -> None:
        logger.debug("mesh %s: its summary expired while this node wasn't listening", mesh)
        self.unconfirmed_expiries.add(mesh)
        listing = self._directory.meshes.get(mesh)
        if listing is not None:
            self.drop_if_unmonitored(listing)
        self._mark_rows_changed(mesh)

    def _on_expired(self, mesh: str) -> None:
        federation = self._federation
        listing = self._directory.meshes.get(mesh)
        if listing is None or self.drop_if_unmonitored(listing):
            return
        self._emit_expired(mesh)
        federation.directory_client.unfollow(mesh)
        federation.missing_nodes.wake(time.monotonic())
        self._mark_rows_changed(mesh)

    def _on_dropped(self, mesh: str) -> None:
        if mesh not in self.unconfirmed_expiries:
            self._context.events.emit("mesh.dropped", mesh=mesh, node=None, id=None)
        self.unconfirmed_expiries.discard(mesh)
        self._federation.directory_client.unfollow(mesh)
        self._federation.missing_nodes.drop(mesh)
        self._federation.mark_changed()

    def _on_impostor(self, mesh: str, pub: bytes, addr: Addr | None) -> None:
        self._context.events.emit(
            "mesh.impostor",
            mesh=mesh,
            node=None,
            id=None,
            key=pub_fingerprint(pub),
            addr=addr_text(addr) if addr else None,
            reason=f"another key publishes {mesh}; that one is shown, but ignored",
        )
        self._federation.mark_changed()

    def _store_pins(self) -> None:
        """Stores the first public key seen for each mesh name, so that an impostor is detected after a restart too."""
        pins = {mesh: pub.hex() for mesh, pub in self._directory.remembered.items()}
        with log_and_ignore(logger, "storing the pinned mesh keys", Refused):
            self._context.journal.set(PINS_KEY, pins)

    def _emit_expired(self, mesh: str) -> None:
        # The reason names both meshes, because either of them may be the one that is cut off.
        reason = f"mesh {self._context.mesh} lost contact with it"
        self._context.events.emit("mesh.expired", mesh=mesh, node=None, id=None, reason=reason)

    def _follow_publisher(self, summary: Summary) -> None:
        if self._federation.candidates.active:
            self._federation.directory_client.follow_publisher(summary)

    def _mark_rows_changed(self, mesh: str) -> None:
        listing = self._directory.meshes.get(mesh)
        self._context.topics.view_changed.publish(list(listing.members) if listing is not None else [])
        self._federation.mark_changed()
