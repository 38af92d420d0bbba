"""Events about other members: each effect of gossip is told once, to the event log and to the parts that subscribed."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from agent.context.node_context import NodeContext
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.peer_cache import PeerCache
from agent.process.build_id import CodeWatch
from agent.process.shutdown import Shutdown
from agent.rpc.member_rows import MemberRows
from discovery.gossip_pool import GossipPool
from discovery.identity import id_text
from discovery.lifecycle import THERE_BEFORE, Evidence, State
from discovery.member import Addr, Member, addr_text
from discovery.nat import is_across_nat
from discovery.swim.effects import Changed, Effect, Evicted, Joined, LeaveDone, PushPull, Sentinels, Synced

INCOMPATIBLE_EVERY_S = 60.0
INCOMPATIBLE_KEPT = 1024


class MemberEvents:
    """Turns the effects of gossip into events of this node, and into news for its other parts."""

    def __init__(
        self,
        context: NodeContext,
        pool: GossipPool,
        life: Shutdown,
        connections: ConnectionPool,
        peer_cache: PeerCache,
        member_rows: MemberRows,
        code_watch: CodeWatch,
        name_of: Callable[[int], str],
    ) -> None:
        self._context = context
        self._topics = context.topics
        self._pool = pool
        self._swim = pool.swim
        self._life = life
        self._connections = connections
        self._peer_cache = peer_cache
        self._member_rows = member_rows
        self._code_watch = code_watch
        self._name_of = name_of
        self._incompatible_at: dict[str, float] = {}
        self._stale: dict[int, str] = {}
        self._lost: set[int] = set()
        """Members between whom and this node UDP does not get through, as told."""

    def take(self, effect: Effect) -> None:
        """Carries out one effect; events about other nodes are told here and nowhere else."""
        match effect:
            case Joined(member=member):
                before = self._swim.local.state is State.JOINING and member.state is not State.JOINING
                self._about(
                    "node.joined",
                    member.record.id,
                    member.record.name,
                    to=member.state.word,
                    source="gossip",
                    reason=THERE_BEFORE if before else None,
                )
                self._tell_if_stale(member)
                self._peer_cache.schedule_write(self._swim)
            case Changed(member=member, old=old, new=new, evidence=evidence, by=by):
                if old is not new:
                    self._about(
                        "node.changed",
                        member.record.id,
                        member.record.name,
                        from_=old.word,
                        to=new.word,
                        source=evidence.value if evidence else "gossip",
                        reason=None if new is State.DEAD else member.record.reason or None,
                        by=[self._name_of(n) for n in by] or None,
                    )
                self._tell_if_lost(member)
                self._tell_if_stale(member)
            case Evicted(id=gone, name=name, evidence=evidence, by=by):
                self._lost.discard(gone)
                self._about(
                    "node.evicted",
                    gone,
                    name,
                    source=evidence.value,
                    from_=State.LEAVING.word if evidence is Evidence.LEFT else State.DEAD.word,
                    by=[self._name_of(n) for n in by] or None,
                )
            case Sentinels(nodes=nodes):
                self._connections.keep_sentinels(nodes)
            case PushPull(node=other):
                self._connections.push_pull(other)
            case Synced():
                self._topics.synced.publish()
            case LeaveDone():
                self._life.goodbye_sent.set()
        if isinstance(effect, Joined | Changed | Evicted):
            self._topics.members_changed.publish()
        self._topics.view_changed.publish(())

    def _tell_if_lost(self, member: Member) -> None:
        """Tells once that a member lives without UDP between it and this node, and once that it gets through again."""
        lost = member.id in self._swim.udp_unreachable
        if lost and member.id not in self._lost and not is_across_nat(member, self._swim.local.record):
            self._lost.add(member.id)
            reason = f"UDP is blocked between {member.record.name} and {self._context.name}; TCP works"
            self._about("udp.lost", member.id, member.record.name, reason=reason)
        elif not lost and member.id in self._lost:
            self._lost.discard(member.id)
            if member.present:
                reason = f"UDP works again between {member.record.name} and {self._context.name}"
                self._about("udp.back", member.id, member.record.name, reason=reason)

    def _tell_if_stale(self, member: Member) -> None:
        """Tells of a member, or of this node, that says to run other code than its disk holds: once a build."""
        record = member.record
        if record.fresh is not False or not member.present:
            self._stale.pop(member.id, None)
        elif self._stale.get(member.id) != record.build:
            self._stale[member.id] = record.build
            reason = (
                f"runs build {record.build}, but another version is installed; run `qd update {record.name}`"
            )
            self._about("build.stale", member.id, record.name, reason=reason)

    def judge_own_code(self) -> None:
        """Says in this node's record whether it runs what its disk holds: nobody else can know."""
        fresh = not self._code_watch.stale
        if self._swim.local.record.fresh is not fresh and not self._life.stopping:
            self._swim.update_self(time.monotonic(), fresh=fresh)
            self._pool.flush()
            self._topics.view_changed.publish(())
        self._tell_if_stale(self._swim.local)

    def incompatible(self, addr: Addr, theirs: int, ours: int) -> None:
        """Tells of a peer that speaks another wire version, at most once a minute an address."""
        now = time.monotonic()
        if now - self._incompatible_at.get(addr[0], -INCOMPATIBLE_EVERY_S) < INCOMPATIBLE_EVERY_S:
            return
        if len(self._incompatible_at) > INCOMPATIBLE_KEPT:
            self._incompatible_at.clear()
        self._incompatible_at[addr[0]] = now
        self._member_rows.incompatible |= {
            m.id for m in self._swim.members.values() if addr in (m.addr, *m.record.addrs)
        }
        self._context.events.emit(
            "wire.incompatible",
            addr=addr_text(addr),
            theirs=theirs,
            ours=ours,
            reason=f"{addr_text(addr)} uses protocol {theirs}, this node uses {ours}; update the older one",
        )
        self._topics.view_changed.publish(())

    def _about(self, kind: str, node: int, name: str, **fields: Any) -> None:
        """An event about another node."""
        self._context.events.emit(kind, node=name, id=id_text(node), **fields)
