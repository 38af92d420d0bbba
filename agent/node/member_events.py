"""Turns the outputs (effects) of the gossip protocol into log entries and notifications for other components."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from agent.context.node_context import NodeContext
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.peer_cache import PeerCache
from agent.rpc.nodes.member_rows import MemberRows
from agent.system.install.build_id import CodeWatch
from agent.system.runtime.shutdown import Shutdown
from discovery.gossip_pool import GossipPool
from discovery.identity import id_text
from discovery.lifecycle import THERE_BEFORE, Evidence, State
from discovery.member import Addr, Member, addr_text
from discovery.nat import is_across_nat
from discovery.swim.effects import Changed, Effect, Evicted, Joined, LeaveDone, PushPull, Sentinels, Synced

INCOMPATIBLE_EVERY_S = 60.0
INCOMPATIBLE_ADDRS_MAX = 1024


@dataclass
class MemberEvents:
    """Emits events when members join, change or leave, and notifies the node's other components."""

    context: NodeContext
    pool: GossipPool
    shutdown: Shutdown
    connections: ConnectionPool
    peer_cache: PeerCache
    member_rows: MemberRows
    code_watch: CodeWatch
    name_of: Callable[[int], str]

    def __post_init__(self) -> None:
        self._topics = self.context.topics
        self._swim = self.pool.swim
        self._incompatible_at: dict[str, float] = {}
        self._stale_builds: dict[int, str] = {}
        """The build for which `build.stale` was last emitted, by member id."""
        self._udp_blocked: set[int] = set()
        """Ids of the members for which `udp.lost` was emitted, and not yet `udp.back`."""

    def handle_effect(self, effect: Effect) -> None:
        """Handles one event or request of the gossip protocol, such as a member joining or being evicted."""
        match effect:
            case Joined(member=member):
                self._on_joined(member)
            case Changed():
                self._on_changed(effect)
            case Evicted():
                self._on_evicted(effect)
            case Sentinels(nodes=nodes):
                self.connections.keep_sentinels(nodes)
            case PushPull(node=other):
                self.connections.push_pull(other)
            case Synced():
                self._topics.synced.publish()
            case LeaveDone():
                self.shutdown.goodbye_sent.set()
        if isinstance(effect, Joined | Changed | Evicted):
            self._topics.members_changed.publish()
        self._topics.view_changed.publish(())

    def _on_joined(self, member: Member) -> None:
        # While this node joins, it discovers members that are not new to the mesh.
        joined_earlier = self._swim.local.state is State.JOINING and member.state is not State.JOINING
        self._emit_about(
            "node.joined",
            member.record.id,
            member.record.name,
            to=member.state.word,
            source="gossip",
            reason=THERE_BEFORE if joined_earlier else None,
        )
        self._report_stale_build(member)
        self.peer_cache.schedule_write(self._swim)

    def _on_changed(self, change: Changed) -> None:
        record = change.member.record
        if change.old is not change.new:
            self._emit_about(
                "node.changed",
                record.id,
                record.name,
                from_=change.old.word,
                to=change.new.word,
                source=change.evidence.value if change.evidence else "gossip",
                reason=None if change.new is State.DEAD else record.reason or None,
                by=[self.name_of(witness) for witness in change.by] or None,
            )
        self._report_udp_change(change.member)
        self._report_stale_build(change.member)

    def _on_evicted(self, eviction: Evicted) -> None:
        self._udp_blocked.discard(eviction.id)
        last_state = State.LEAVING if eviction.evidence is Evidence.LEFT else State.DEAD
        self._emit_about(
            "node.evicted",
            eviction.id,
            eviction.name,
            source=eviction.evidence.value,
            from_=last_state.word,
            by=[self.name_of(witness) for witness in eviction.by] or None,
        )

    def _report_udp_change(self, member: Member) -> None:
        """Emits `udp.lost` when a live member becomes unreachable over UDP, and `udp.back` when UDP works again."""
        is_blocked = member.id in self._swim.udp_unreachable
        was_blocked = member.id in self._udp_blocked
        if is_blocked and not was_blocked and not is_across_nat(member, self._swim.local.record):
            self._udp_blocked.add(member.id)
            reason = f"UDP is blocked between {member.record.name} and {self.context.name}; TCP works"
            self._emit_about("udp.lost", member.id, member.record.name, reason=reason)
        elif was_blocked and not is_blocked:
            self._udp_blocked.discard(member.id)
            if member.present:
                reason = f"UDP works again between {member.record.name} and {self.context.name}"
                self._emit_about("udp.back", member.id, member.record.name, reason=reason)

    def _report_stale_build(self, member: Member) -> None:
        """Emits `build.stale`, once per build, if a member runs a different version than is installed on its disk."""
        record = member.record
        if record.fresh is not False or not member.present:
            self._stale_builds.pop(member.id, None)
        elif self._stale_builds.get(member.id) != record.build:
            self._stale_builds[member.id] = record.build
            reason = (
                f"runs build {record.build}, but another version is installed; run `qd update {record.name}`"
            )
            self._emit_about("build.stale", member.id, record.name, reason=reason)

    def publish_code_freshness(self) -> None:
        """Sets `fresh` in this node's record, which shows other nodes whether the running code is the installed code."""
        fresh = not self.code_watch.stale
        if self._swim.local.record.fresh is not fresh and not self.shutdown.stopping:
            self._swim.update_self(time.monotonic(), fresh=fresh)
            self.pool.flush()
            self._topics.view_changed.publish(())
        self._report_stale_build(self._swim.local)

    def report_incompatible(self, addr: Addr, peer_version: int, own_version: int) -> None:
        """Emits `wire.incompatible` for a peer with another wire version, at most once a minute per address."""
        now = time.monotonic()
        if now - self._incompatible_at.get(addr[0], -INCOMPATIBLE_EVERY_S) < INCOMPATIBLE_EVERY_S:
            return
        if len(self._incompatible_at) > INCOMPATIBLE_ADDRS_MAX:
            self._incompatible_at.clear()
        self._incompatible_at[addr[0]] = now
        self.member_rows.incompatible |= {
            member.id for member in self._swim.members.values() if addr in (member.addr, *member.record.addrs)
        }
        self.context.events.emit(
            "wire.incompatible",
            addr=addr_text(addr),
            theirs=peer_version,
            ours=own_version,
            reason=f"{addr_text(addr)} uses protocol {peer_version}, this node uses {own_version}; update the older one",
        )
        self._topics.view_changed.publish(())

    def _emit_about(self, kind: str, node: int, name: str, **fields: Any) -> None:
        """Emits an event whose subject is the given member."""
        self.context.events.emit(kind, node=name, id=id_text(node), **fields)
