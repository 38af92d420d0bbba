"""Finds out if missing nodes are dead, or if this node has lost its own network.

A node that loses its line sees all others die. So a death counts only while this node still hears from at least half of
the nodes that were there before.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping
from itertools import pairwise
from typing import NamedTuple

from agent.core.views.fleet import NodeRow
from discovery.gossip_pool import GossipPool
from discovery.lifecycle import State
from discovery.member import Member

SAME_CAUSE_S = 60.0
"""Longest time between two losses that may have one cause."""
SILENT_AFTER_S = 15.0
"""Seconds after which a node that doesn't answer counts as out of sight, although no verdict about it exists yet."""
SILENT_AFTER_S_PER_NODE = 0.04
"""Additional seconds for each node, because large meshes are not asked all at once."""

CONTACT_FRESH_S = 5.0
"""Seconds for which an answer of the others proves that this node's network works."""
REJOIN_S = 60.0
"""Seconds after a network failure of this node in which the last of the others may still come back."""
GREETED_MAX = 16
GREETING_S, GREETING_CHECKS = 2.0, 20
"""Seconds for an answer of a missing node, and how often this node looks for it."""


class Verdict(NamedTuple):
    """Ids of missing nodes that are not known to be dead."""

    out_of_sight: frozenset[str] = frozenset()
    """This node sees less than half of the nodes that were there before it lost these."""
    unsure: frozenset[str] = frozenset()
    """This node has not heard from half of the others since it lost these."""


def judge_losses(lost: Mapping[str, float], present: int, heard: int, *, final: bool = False) -> Verdict:
    """Judges missing nodes. `lost` has the time at which each was last seen.

    `present` is the number of nodes without a verdict of death, `heard` the number of those that answered since the
    last one. `final`: the others will not answer any more. Losses that follow each other closely are judged together,
    and nodes that were lost later still count as present then.
    """
    order = sorted(lost, key=lambda node: lost[node])
    ends = [
        at for at, (one, next_) in enumerate(pairwise(order), 1) if lost[next_] - lost[one] > SAME_CAUSE_S
    ]
    out_of_sight, unsure = set[str](), set[str]()
    for start, end in pairwise([0, *ends, len(order)]):
        later = len(order) - end
        half = (present + later + end - start) / 2
        if (heard if final else present) + later < half:
            out_of_sight.update(order[start:end])
        elif heard + later < half:
            unsure.update(order[start:end])
    return Verdict(frozenset(out_of_sight), frozenset(unsure))


class MeshSight:
    """Judges the dead nodes of this node's mesh, and asks the others for a sign of life where that is needed."""

    def __init__(self, pool: GossipPool, settled_at: float) -> None:
        """`settled_at`: time from which nodes that were not seen since this node's start may be reported. Before that,
        they may still be starting, too."""
        self._pool = pool
        self._settled_at = settled_at
        self._unsure_since: float | None = None
        self._rejoining: frozenset[str] = frozenset()
        """Nodes that were out of sight until this node saw half of the others again."""
        self._rejoined_at = 0.0
        self._asked_at: float | None = None
        self._contact_at = float("-inf")
        """Time of the last proof that this node hears from half of its mesh."""
        self._present: list[NodeRow] = []
        self.verdict = Verdict()
        self.missing: list[str] = []
        """Names of the nodes that are out of sight."""
        self.seen = self.total = 0
        """Number of nodes that this node sees, and that it saw before."""
        self.lasted_s = 0.0
        """Seconds since the first verdict about one of them."""

    @property
    def is_cut_off(self) -> bool:
        """True if this node sees less than half of its mesh."""
        return bool(self.verdict.out_of_sight)

    @property
    def is_alone(self) -> bool:
        """True if this node sees no other node."""
        return not self._pool.swim.present

    def update(self, rows: Collection[NodeRow], now: float) -> bool:
        """Judges all dead nodes among the rows of the fleet. Returns True if the verdict changed."""
        before = self.verdict
        dead = [row for row in rows if row.state == "dead" and _counts(row) and row.evidence[0] != "left"]
        self._present = present = [row for row in rows if row.present and _counts(row)]
        if not dead:
            self.verdict, self._unsure_since = Verdict(), None
            return before != self.verdict
        heard = self._heard_since(self._last_loss_at(), present)
        lost = {row.id: now - (row.age_ms(now) or 0.0) / 1000 for row in dead}
        verdict = judge_losses(lost, len(present), len(heard))
        if verdict.unsure:
            self._pool.swim.request_loads(now, self._last_loss_at())
            self._pool.flush()
            self._unsure_since = now if self._unsure_since is None else self._unsure_since
            if now - self._unsure_since > SILENT_AFTER_S + SILENT_AFTER_S_PER_NODE * len(present):
                verdict = judge_losses(lost, len(present), len(heard), final=True)
        else:
            self._unsure_since = None
        if verdict.out_of_sight and now < self._settled_at:
            away = {row.id for row in dead if row.away}
            verdict = Verdict(verdict.out_of_sight - away, verdict.unsure | (verdict.out_of_sight & away))
        if verdict.out_of_sight:
            self._rejoining, self._rejoined_at = verdict.out_of_sight, now
        elif now < self._rejoined_at + REJOIN_S:
            verdict = Verdict(unsure=verdict.unsure | (self._rejoining & lost.keys()))
        self.verdict = verdict
        if verdict.out_of_sight:
            silent = [row for row in present if row.id not in heard]
            gone = [row for row in dead if row.id in verdict.out_of_sight]
            self.missing = sorted({row.name for row in (*gone, *silent)})
            self.seen, self.total = len(heard), len(heard) + len(self.missing)
            self.lasted_s = max((row.since_ms(now) or 0.0) / 1000 for row in gone)
        return before != verdict

    async def find_others(self) -> bool:
        """Greets the missing nodes, because the network may be back. Returns True if this node sees any node now."""
        swim = self._pool.swim
        stones = sorted(swim.tombstones.values(), key=lambda stone: -stone.at)[:GREETED_MAX]
        swim.join([addr for stone in stones for addr in stone.record.addrs], time.monotonic())
        self._pool.flush()
        for _ in range(GREETING_CHECKS):
            if not self.is_alone:
                return True
            await asyncio.sleep(GREETING_S / GREETING_CHECKS)
        return not self.is_alone

    def has_contact(self, now: float) -> bool:
        """Returns True if this node still hears from half of its mesh. Asks the others if it hasn't heard lately; call
        again soon."""
        if now - self._contact_at < CONTACT_FRESH_S:
            return True
        if self._asked_at is None:
            self._asked_at = now
        self._pool.swim.request_loads(now, self._asked_at)
        self._pool.flush()
        heard = len(self._heard_since(self._asked_at, self._present))
        if 2 * heard < len(self._present) or (heard < 2 and len(self._present) > 1):
            return False
        self._contact_at, self._asked_at = now, None
        return True

    def _last_loss_at(self) -> float:
        """Returns the time of the last verdict of death."""
        members = self._pool.swim.members.values()
        return max((member.since for member in members if member.state is State.DEAD), default=0.0)

    def _heard_since(self, since: float, present: Iterable[NodeRow]) -> set[str]:
        """Returns the ids of the present nodes that have answered since then. Includes this node."""
        found = set()
        for row in present:
            member = self._pool.swim.present.get(int(row.id, 16))
            if member is None or _last_answer(member) > since:
                found.add(row.id)
        return found


def _last_answer(member: Member) -> float:
    return max(member.last_seen, member.vitals_at or 0.0)


def _counts(row: NodeRow) -> bool:
    """Returns True for a node that others expect to be there. People close consoles and switch off workstations."""
    return row.kind != "console" and not row.flag("workstation")
