"""Daemons that no live node reports: wanted ones that run nowhere, and those of dead nodes."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator

from agent.core.lists.daemons import ListedDaemon
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Listing
from agent.core.planned_work import is_planned
from agent.mesh.inventory.inventory import Inventory
from agent.programs.assignments import Assignments
from agent.programs.node_chains import DEAD_NODE_TTL_S, NodeChains
from agent.spec.placement import may_run
from agent.spec.spec_file import DaemonSpec
from agent.spec.unschedulable import KnownNode, daemons_missing_from, unschedulable
from discovery.identity import id_text
from discovery.lifecycle import Evidence, State
from discovery.member import Record
from discovery.swim import Swim


class MissingDaemons:
    """Rows of `qd daemons` for daemons of this mesh that no live node has."""

    def __init__(
        self, inventory: Inventory, swim: Swim, chains: NodeChains, assignments: Assignments
    ) -> None:
        self._forgotten = inventory.is_forgotten
        self._mesh = swim.local.record.mesh
        self._swim = swim
        self._chains = chains
        self._assignments = assignments

    def rows(self) -> list[Row]:
        """Returns the rows. Their `state` is None, because it is unknown. `last_state` is the last report of the
        daemon's node, `age_ms` its age. A daemon that runs nowhere has `wanted` and `placed` instead."""
        return Listing.of([*self.unplaced(), *self._daemons_of_dead()]).rows

    def unplaced(self) -> list[ListedDaemon]:
        """Returns a row for each daemon that fewer nodes run than the spec wants."""
        plan = self._assignments.plan
        if plan is None:
            return []
        return [
            ListedDaemon(
                mesh=self._mesh,
                name=missing.daemon,
                reason=missing.reason,
                intent="run",
                wanted=missing.wanted,
                placed=missing.placed,
                obstacle=missing.obstacle,
                absent_nodes=[id_text(node) for node in missing.absent],
                barred_nodes=[id_text(node) for node in missing.barred],
                held_for="drain" if missing.planned else None,
            )
            for missing in unschedulable(self._assignments.spec, plan, self._placement_candidates())
        ]

    def with_real_counts(self, rows: list[Row]) -> list[Row]:
        """Returns the rows of all nodes. Of a unit or container that is adopted wherever it exists, only the hosts that
        have it count as placed: the plan has all that match."""
        spec = self._assignments.spec
        everywhere = {daemon.name for daemon in spec.daemon if daemon.adopts and daemon.count is None}
        ours = [row for row in rows if row["mesh"] == self._mesh and row["name"] in everywhere]
        having = Counter(row["name"] for row in ours if row.get("state"))
        for row in ours:
            wanted = row.get("wanted")
            placed = row.get("placed")
            if isinstance(wanted, int) and isinstance(placed, int) and placed:
                count = min(having[row["name"]], placed)
                row.update(wanted=wanted - placed + count, placed=count)
        return rows

    def unmet(self, running: Container[object]) -> list[ListedDaemon]:
        """Returns rows for daemons that adopt a unit or container which no node has. `running` has the names of all
        daemons that the nodes reported."""
        plan = self._assignments.plan
        return [
            ListedDaemon(
                mesh=self._mesh,
                name=spec.name,
                reason=f"no node has the {' '.join(spec.adopts or ())}",
                intent="run",
                wanted=len(plan.placed[spec.name]),
                placed=0,
            )
            for spec in unmatched_adoptions(self._assignments.spec.daemon, running)
            if plan is not None and plan.placed.get(spec.name)
        ]

    def belonging_to(self, node: int) -> set[str]:
        """Returns the names of the daemons that belong on a dead node by the spec, whether they ran at its end or not.
        Those that an operator stopped there are left out."""
        plan, stopped = self._assignments.plan, self._assignments.stopped_daemons()
        if plan is None:
            return set()
        names = daemons_missing_from(node, self._assignments.spec, plan, self._placement_candidates())
        return {name for name in names if node not in stopped.get(name, ())}

    def _placement_candidates(self) -> Iterator[KnownNode]:
        swim = self._swim
        for member in (swim.local, *swim.members.values()):
            record, state = member.record, member.state
            if state is State.DEAD and self._forgotten(record):
                continue
            obstacle = "" if may_run(state.word, record.maintenance) else f"is {state.word}"
            if record.takes_no_work and not obstacle:
                obstacle = "is cordoned"
            left = state is State.LEAVING
            yield self._known_node(record, obstacle, gone=left, absent=left or state is State.DEAD)
        for node, tombstone in swim.tombstones.items():
            if node not in swim.members and node != swim.local.id and not self._forgotten(tombstone.record):
                left = tombstone.evidence is Evidence.LEFT
                obstacle = "has left" if left else "is dead"
                yield self._known_node(tombstone.record, obstacle, gone=left, absent=True)

    def _known_node(self, record: Record, obstacle: str, *, gone: bool, absent: bool) -> KnownNode:
        adopts = absent and any(daemon.adopts for daemon in self._assignments.spec.daemon)
        last = self._chains.replicas.local_postmortem(record.id) if adopts else None
        if record.limit:
            obstacle = f'has max_role = "{record.max_role}"'
        elif record.restriction:
            obstacle = "runs no daemons"
        return KnownNode(
            record.id,
            record.name,
            record.kind,
            dict(record.tags),
            obstacle,
            workstation=record.workstation,
            limited=record.runs_no_programs,
            gone=gone,
            absent=absent,
            planned=not absent and is_planned(record, record.state),
            had=None if last is None else frozenset(daemon["name"] for daemon in last.daemons),
        )

    def _daemons_of_dead(self) -> Iterator[ListedDaemon]:
        """Yields the daemons that dead nodes last reported, as far as their chains are held here."""
        swim, now = self._swim, time.monotonic()
        dead: dict[int, tuple[Record, float]] = {
            node: (tombstone.record, tombstone.at)
            for node, tombstone in swim.tombstones.items()
            if tombstone.evidence is not Evidence.LEFT and now - tombstone.at < DEAD_NODE_TTL_S
        }
        dead |= {m.id: (m.record, m.last_seen) for m in swim.members.values() if m.state is State.DEAD}
        for node, (record, seen_at) in dead.items():
            if self._forgotten(record):
                continue
            post_mortem = self._chains.replicas.local_postmortem(node)
            for daemon in post_mortem.daemons if post_mortem is not None else ():
                if daemon["state"] == "stopped":
                    continue
                yield ListedDaemon(
                    mesh=self._mesh,
                    name=daemon["name"],
                    node=record.name,
                    node_id=id_text(node),
                    last_state=str(daemon["state"]),
                    reason=f"{record.name} is dead",
                    restarts=count if isinstance(count := daemon["restarts"], int) else None,
                    age_ms=max(0, round((now - seen_at) * 1000)),
                )


def unmatched_adoptions(daemons: Iterable[DaemonSpec], running: Container[object]) -> list[DaemonSpec]:
    """Returns the daemons that adopt a unit or container which no node has. One host may lack it; if all do, its name is
    wrong."""
    return [daemon for daemon in daemons if daemon.adopts and daemon.name not in running]
