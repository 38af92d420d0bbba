"""A simulated mesh whose nodes keep their soft lease: notes ride on the real pool, candidates come from its views."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from discovery import lease_effects as fx
from discovery import wire
from discovery.lease import Lease, LeaseConfig
from discovery.lifecycle import State
from discovery.summary import LEASE_TOPIC, STAND_IN_TOPIC
from tests.sim.net import MESH, Net, SimNode

CANDIDATES = ("gateway", "console")


@dataclass(frozen=True)
class LeaseReport:
    """A change of the lease, as one node told it."""

    at: float
    holder: int | None
    epoch: int
    reason: str
    mine: bool


@dataclass
class Side:
    """One node's part: what its process knows of the lease, and what outlives the process."""

    lease: Lease | None = None
    epoch: int = 0
    """On its disk."""
    candidates: dict[int, str] = field(default_factory=dict)
    holder: int | None = None
    """Last holder when the candidates were set."""
    can_publish: bool = True
    reported: list[LeaseReport] = field(default_factory=list)
    published: list[float] = field(default_factory=list)
    wake_at: float = inf

    def merge_note(self, note: wire.Note, sender: int, now: float) -> bool:
        assert self.lease is not None and note.subject == MESH
        return self.lease.merge_claim(note.body, note.age_ms / 1000, sender, now)

    def local_notes(self, now: float) -> list[wire.Note]:
        held = self.lease.current_claim(now) if self.lease is not None else None
        if self.lease is None or held is None:
            return []
        return [wire.Note(_topic(self.lease.held_by_stand_in), MESH, held[0], round(held[1] * 1000))]


class LeaseNet(Net):
    """`Net` with a lease on every node; `side` has them by index."""

    def __init__(self, seed: int, **options: Any) -> None:
        super().__init__(seed, **options)
        self.sides: dict[int, Side] = {}

    def side(self, node: SimNode) -> Side:
        return self.sides.setdefault(node.index, Side())

    def lease(self, node: SimNode) -> Lease:
        lease = self.side(node).lease
        assert lease is not None
        return lease

    def mesh(self, *kinds: str) -> list[SimNode]:
        """Nodes of these kinds, started together, that all know the first."""
        first = len(self.nodes)
        return [self.add(kind=kind, seeds=(first,) if i else ()) for i, kind in enumerate(kinds)]

    def start(self, node: SimNode, seeds: Iterable[int] = (), **record: Any) -> None:
        side = self.side(node)
        side.lease = None
        super().start(node, seeds, **record)
        now = node.clock(self.now)
        side.lease = Lease(
            mesh=MESH,
            pub=node.pub,
            candidate=node.swim.local.record.kind in CANDIDATES,
            sign=node.sign,
            verify=self.keys.verify,
            config=LeaseConfig(),
            now=now,
        )
        side.lease.raise_epoch(side.epoch, now)
        side.candidates = {}
        node.swim.set_delegate(side)
        self.after(node)

    def leave(self, node: SimNode) -> None:
        self.lease(node).resign(node.clock(self.now))
        self.after(node)
        super().leave(node)

    def update(self, node: SimNode, deadline_s: float = 120.0) -> None:
        """An operator's update begins; its process goes on for now."""
        self.lease(node).resign(node.clock(self.now))
        self.call(node, "update_self", state=State.UPDATING, deadline_ms=round(deadline_s * 1000))

    def resume(self, node: SimNode) -> None:
        """SIGCONT: timers first, the lease's too, then what waits in the socket."""
        if node.up:
            self.lease(node).wake(node.clock(self.now))
        super().resume(node)

    def after(self, node: SimNode) -> None:
        super().after(node)
        side = self.side(node)
        if side.lease is None or not node.up or node.paused:
            return
        self._carry_out(node, side, side.lease)
        super().after(node)
        due = (side.lease.deadline() - node.offset) / node.rate + 1e-9
        due = max(due, self.now)
        if due < inf and due != side.wake_at:
            side.wake_at = due
            self.at(due, self._wake_lease, node, due)

    def _wake_lease(self, node: SimNode, due: float) -> None:
        side = self.side(node)
        if side.wake_at != due:
            return
        side.wake_at = inf
        if node.up and not node.paused and side.lease is not None:
            side.lease.wake(node.clock(self.now))
            self.after(node)

    def _carry_out(self, node: SimNode, side: Side, lease: Lease) -> None:
        now = node.clock(self.now)
        may = {
            member.id: member.record.kind
            for member in (node.swim.local, *node.swim.members.values())
            if member.present and member.state is not State.UPDATING
        }
        if (may, lease.last_holder) != (side.candidates, side.holder):
            side.candidates, side.holder = may, lease.last_holder
            lease.set_candidates(may, now)
        while effects := lease.drain():
            for effect in effects:
                match effect:
                    case fx.PersistEpoch(epoch):
                        assert epoch > side.epoch, "an epoch was persisted twice, or went back"
                        side.epoch = epoch
                    case fx.BroadcastClaim(body, age_s, stand_in):
                        node.swim.broadcast_note(_topic(stand_in), MESH, body, now, age_s)
                    case fx.SendClaim(nodes, body, age_s, stand_in):
                        node.swim.send_note(nodes, _topic(stand_in), MESH, body, now, age_s)
                    case fx.PublishSummary():
                        if side.can_publish:
                            side.published.append(self.now)
                        lease.on_publish_result(side.can_publish, now)
                    case fx.LeaseChanged(holder, _, epoch, reason, mine):
                        side.reported.append(LeaseReport(self.now, holder, epoch, reason, mine))

    def _push_pull_answered(self, node: SimNode, life: int, answer: bytes, other: int) -> None:
        super()._push_pull_answered(node, life, answer, other)
        lease = self.side(node).lease
        if lease is not None and self._listens(node) and node.life == life:
            lease.mark_synced(node.clock(self.now))
            self.after(node)

    # what is seen

    def holders(self) -> list[SimNode]:
        """Who takes itself to be the holder, and runs."""
        return [node for node in self.running() if self.lease(node).is_holder]

    def one_holder(self) -> bool:
        """Whether exactly one node holds the lease, and every running one says so, and at which epoch."""
        holders = self.holders()
        if len(holders) != 1:
            return False
        named = {(self.lease(node).holder, self.lease(node).epoch) for node in self.running()}
        return named == {(holders[0].id, self.lease(holders[0]).epoch)}

    def report(self) -> str:
        """For complaints: who says who holds, at which epoch."""
        names = {node.id: node.index for node in self.nodes}
        rows = []
        for node in self.running():
            lease = self.lease(node)
            holder = lease.holder if lease.holder is None else names[lease.holder]
            rows.append(
                f"{node.index}: {holder} at {lease.epoch}.{lease.renewal}{' (mine)' if lease.is_holder else ''}"
            )
        return f"seed {self.seed}, at {self.now:.3f} s: " + "; ".join(rows)


def _topic(stand_in: bool) -> int:
    return STAND_IN_TOPIC if stand_in else LEASE_TOPIC
