"""Publishes this mesh's summary to the other meshes while this node holds the lease.

The summary is built, signed and sent at each lease renewal, and also when a node joins, leaves or changes state.
"""

import asyncio
import logging
import time
from collections import Counter
from typing import Protocol

from agent.mesh.federation.directory_server import DirectoryServer
from agent.mesh.federation.mesh_rows import summary_load
from agent.mesh.federation.node_backbone import NodeBackbone
from agent.protocol.api.federation import PackedSummary
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import Tasks
from discovery.directory import is_material_change
from discovery.identity import Identity
from discovery.lease import Lease
from discovery.lifecycle import State
from discovery.summary import HostReport, SignedSummary, Summary, pack_summary, seal_summary
from discovery.swim import Swim

logger = logging.getLogger(__name__)


SUMMARY_TTL_MS = 8_000
"""Lifetime of a summary. It covers the lease's duration plus a failover, so that the mesh doesn't expire meanwhile."""
HOLD_RETRY_S = 0.3
FOREIGN_EPOCH_S = 6.0
"""Time without a renewal after which a higher lease epoch, reported by other meshes, counts as stale.

This node then claims the lease with an even higher epoch.
"""
PUBLISH_GAP_S = 1.0
"""Minimum interval between summaries that are triggered by changed node counts."""


class Owner(Protocol):
    """The part of `Federation` that `SummaryPublisher` uses."""

    identity: Identity | None
    lease: Lease
    backbone: NodeBackbone
    directory_server: DirectoryServer

    def host_report(self) -> HostReport: ...
    def reclaim_lease(self) -> None: ...
    def flush_soon(self) -> None: ...


class SummaryPublisher:
    """Builds, signs and sends this mesh's status summary to other meshes, while this node is the publisher."""

    def __init__(self, swim: Swim, tasks: Tasks, federation: Owner) -> None:
        self._swim = swim
        self._tasks = tasks
        self._federation = federation
        self._summary: SignedSummary | None = None
        self._sealed_at = 0.0
        self._announced: Summary | None = None
        """The last summary that had a material change, and was therefore sent to all backbone members."""
        self._published_at = 0.0
        self._renewal = 0
        self._known_order = (0, 0)
        """Epoch and renewal of the newest summary of this mesh that other meshes have."""
        self._known_since = time.monotonic()
        """Monotonic time at which `_known_order` last changed."""
        self._task: asyncio.Task[None] | None = None
        self._states: dict[int, State] = {}
        self._counts: Counter[State] = Counter()
        self._changed = swim.watch_changes()

    @property
    def newest(self) -> tuple[SignedSummary, float] | None:
        """The summary that was published last, and its age in seconds; None while another node publishes."""
        return None if self._summary is None else (self._summary, time.monotonic() - self._sealed_at)

    def packed_summary(self) -> PackedSummary:
        """Returns the last published mesh summary and its age, encoded for sending to another node.

        The result has the keys `summary` and `age_ms`. It is empty if this node isn't the mesh's publisher.
        """
        if self._summary is None:
            return {}
        return {
            "summary": pack_summary(self._summary),
            "age_ms": round((time.monotonic() - self._sealed_at) * 1000),
        }

    def may_take_over(self, holder: int, epoch: int) -> bool:
        """Returns True if this node may overwrite the unexpired lease entry that the node `holder` has in NATS.

        The lease to publish a mesh is assigned by gossip within the mesh, and also recorded in NATS. This node must
        have won the lease with a higher election number than the entry's `epoch`, and `holder` must be a current or
        former member.
        """
        swim = self._swim
        lease = self._federation.lease
        was_member = holder in swim.members or holder in swim.tombstones
        return lease.is_holder and was_member and epoch < lease.epoch

    def observe_published(self, order: tuple[int, int], now: float) -> None:
        """Records the version of the newest summary of this mesh that other meshes have received.

        `order` is that version: (lease epoch, renewal counter). The next summary needs a higher version to be accepted.
        """
        lease = self._federation.lease
        if order != self._known_order:
            self._known_order = order
            self._known_since = now
        if order > (lease.epoch, self._renewal):
            epoch, renewal = order
            lease.raise_epoch(epoch, now)
            if lease.is_holder and epoch == lease.epoch:
                self._renewal = max(self._renewal, renewal)

    def withdraw(self) -> None:
        """Stops publishing this mesh's summary, because another node has become the publisher."""
        self._summary = self._announced = None
        self._federation.backbone.withdraw()

    def publish(self) -> None:
        """Starts a task that sends this mesh's summary to the other meshes, unless that task is still running."""
        if self._task is None or self._task.done():
            self._task = self._tasks.spawn(self._publish(self._federation.lease.epoch))

    def _state_counts(self) -> Counter[State]:
        """Returns the number of members in each state. Only changed members are counted again."""
        swim = self._swim
        for node in (swim.local.id, *self._changed):
            member = swim.local if node == swim.local.id else swim.members.get(node)
            old_state = self._states.get(node)
            new_state = None if member is None else member.state
            if new_state is old_state:
                continue
            if old_state is not None:
                self._counts[old_state] -= 1
                if not self._counts[old_state]:
                    del self._counts[old_state]
            if new_state is None:
                del self._states[node]
            else:
                self._states[node] = new_state
                self._counts[new_state] += 1
        self._changed.clear()
        return self._counts

    def publish_if_changed(self) -> None:
        """Publishes this mesh's summary ahead of schedule if the number of nodes in any state has changed."""
        # Every node has to count, or the set of changed members would grow without limit.
        counts = self._state_counts()
        if not self._federation.lease.is_holder or self._announced is None:
            return
        if counts == self._announced.counts:
            return
        wait_s = self._published_at + PUBLISH_GAP_S - time.monotonic()
        if wait_s <= 0:
            self.publish()
        else:
            asyncio.get_running_loop().call_later(wait_s, self._federation.flush_soon)

    async def _publish(self, epoch: int) -> None:
        """Builds, signs and sends one summary of this mesh, if this node still holds the lease to publish it.

        `epoch` is the election number of that lease. The backbone, which is the channel between meshes, has to confirm
        the lease first.
        """
        federation = self._federation
        lease = federation.lease
        backbone = federation.backbone
        if federation.identity is None or not lease.is_holder:
            return
        known_epoch, _ = self._known_order
        if known_epoch > epoch and time.monotonic() - self._known_since > FOREIGN_EPOCH_S:
            # Other meshes have seen a higher epoch, and would ignore this summary. No node renews that epoch any more.
            federation.reclaim_lease()
            return

        # Retry until the lease is confirmed, lost, or replaced by one with another epoch.
        while True:
            confirmed = await backbone.confirm_lease(epoch)
            if confirmed or not lease.is_holder or lease.epoch != epoch:
                break
            logger.debug("NATS hasn't confirmed the lease of epoch %s: retrying", epoch)
            lease.on_publish_result(False, time.monotonic())
            federation.flush_soon()
            await asyncio.sleep(HOLD_RETRY_S)

        now = time.monotonic()
        lease.on_publish_result(confirmed, now)
        if confirmed and lease.is_holder:
            self._renewal += 1
            summary = self._build_summary(epoch, federation.identity.pub)
            # A significant change goes to all backbone members, and not only to those that lack a subscription.
            urgent = self._announced is None or is_material_change(self._announced, summary)
            if urgent:
                self._announced = summary
            self._published_at = now
            self._summary = seal_summary(summary, federation.identity.sign)
            self._sealed_at = now
            backbone.publish(self._summary, urgent=urgent)
            federation.directory_server.own_log.notify()
        federation.flush_soon()

    async def publish_last(self, identity: Identity) -> None:
        """Publishes a final summary with the mesh's planned downtime, when this host stops without a successor.

        Receivers keep the summary with the highest (lease epoch, renewal counter). The epoch isn't raised, so any later
        publisher supersedes this summary. The counter is set to the current time, so this summary supersedes those of
        the last publisher and of hosts that stopped earlier.
        """
        self._renewal = max(self._renewal + 1, wall_ms())
        summary = self._build_summary(self._federation.lease.epoch, identity.pub)
        await self._federation.backbone.publish_last(seal_summary(summary, identity.sign))

    def _build_summary(self, epoch: int, mesh_pub: bytes) -> Summary:
        swim = self._swim
        record = self._swim.local.record
        cpu, mem = summary_load([swim.local, *swim.members.values()])
        return Summary(
            mesh=record.mesh,
            mesh_pub=mesh_pub,
            epoch=epoch,
            renewal=self._renewal,
            publisher=record.pub,
            publisher_name=record.name,
            addrs=record.addrs,
            host=record.host,
            counts=dict(self._state_counts()),
            cpu=cpu,
            mem=mem,
            version=self._federation.directory_server.version,
            ttl_ms=SUMMARY_TTL_MS,
            hosts=self._federation.host_report(),
        )
