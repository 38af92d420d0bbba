"""Builds rows for daemons that no live node reports: those that couldn't be placed, and those of dead nodes."""

import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator

from agent.mesh.inventory.inventory import Inventory
from agent.operations.assignments import Assignments
from agent.operations.node_chains import DEAD_NODE_TTL_S, NodeChains
from agent.protocol.lists.daemons import ListedDaemon
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Listing
from agent.protocol.planned_work import is_planned
from agent.spec.placement import may_run
from agent.spec.secret_rights import lacks_secrets
from agent.spec.selector import read_selector
from agent.spec.spec_file import DaemonSpec
from agent.spec.unschedulable import NodeAvailability, daemons_missing_from, unschedulable
from discovery.identity import id_text
from discovery.lifecycle import Evidence, State
from discovery.member import Record
from discovery.swim import Swim
from discovery.wording import some_names


class MissingDaemons:
    """Builds the `qd daemons` rows of daemons that aren't running: those without a node, and those of dead nodes."""

    def __init__(
        self, inventory: Inventory, swim: Swim, chains: NodeChains, assignments: Assignments
    ) -> None:
        self._is_forgotten = inventory.is_forgotten
        self._mesh = swim.local.record.mesh
        self._swim = swim
        self._chains = chains
        self._assignments = assignments

    def rows(self) -> list[Row]:
        """Returns the rows of unplaced daemons and of dead nodes' daemons, all with `state` None (unknown).

        A dead node's daemon has its last reported state in `last_state`, and that report's age in `age_ms`. An unplaced
        daemon has the counts `wanted` and `placed` instead.
        """
        return Listing.of([*self.unplaced(), *self._daemons_of_dead()]).rows

    def unplaced(self) -> list[ListedDaemon]:
        """Returns a row for each daemon that is placed on fewer nodes than the spec requires."""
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
                barred_nodes=[id_text(node) for node in missing.unavailable],
                held_for="drain" if missing.planned else None,
            )
            for missing in unschedulable(self._assignments.spec, plan, self._placement_candidates())
        ]

    def with_real_counts(self, rows: list[Row]) -> list[Row]:
        """Corrects the instance counts of daemons that manage an existing unit or container, and returns `rows`.

        Without a `count`, such a daemon is assigned to every host that matches its selector, even to hosts that lack
        the unit or container. Those hosts are subtracted, in place, from both `wanted` (desired instances) and `placed`
        (assigned instances).
        """
        spec = self._assignments.spec
        everywhere = {daemon.name for daemon in spec.daemon if daemon.adopts and daemon.count is None}
        adopted_rows = [row for row in rows if row["mesh"] == self._mesh and row["name"] in everywhere]
        # A row with a `state` comes from a live host that has the unit or container.
        host_counts = Counter(row["name"] for row in adopted_rows if row.get("state"))
        for row in adopted_rows:
            wanted = row.get("wanted")
            placed = row.get("placed")
            if isinstance(wanted, int) and isinstance(placed, int) and placed:
                count = min(host_counts[row["name"]], placed)
                row.update(wanted=wanted - placed + count, placed=count)
        return rows

    def unmatched_adoption_rows(self, running: Container[object]) -> list[ListedDaemon]:
        """Returns rows for the daemons whose systemd unit or container exists on no node.

        `running` has the names of all daemons that the nodes reported.
        """
        plan = self._assignments.plan
        return [
            self._unmatched_adoption_row(spec, len(plan.placed[spec.name]))
            for spec in unmatched_adoptions(self._assignments.spec.daemon, running)
            if plan is not None and plan.placed.get(spec.name)
        ]

    def _unmatched_adoption_row(self, spec: DaemonSpec, wanted: int) -> ListedDaemon:
        reason = f"no node has the {' '.join(spec.adopts or ())}"
        matching = filter(read_selector(spec.on).matches, self._placement_candidates())
        # The service may run on a read-only host. The row still alerts, because a read-only host would otherwise hide
        # the removal of the service from any other host.
        skipped = sorted(node.name for node in matching if node.is_read_only)
        if skipped:
            reason += f"; read-only hosts are skipped: {some_names(skipped)}"
        return ListedDaemon(
            mesh=self._mesh,
            name=spec.name,
            reason=reason,
            intent="run",
            wanted=wanted,
            placed=0,
        )

    def assigned_to_dead_node(self, node: int) -> set[str]:
        """Returns the names of the daemons that the spec assigns to a dead node, even if they weren't running when it died.

        Daemons that an operator stopped on that node are excluded.
        """
        plan = self._assignments.plan
        stopped = self._assignments.stopped_daemons()
        if plan is None:
            return set()
        names = daemons_missing_from(node, self._assignments.spec, plan, self._placement_candidates())
        return {name for name in names if node not in stopped.get(name, ())}

    def _placement_candidates(self) -> Iterator[NodeAvailability]:
        """Yields each current or former member, except after `qd forget`, with any reason why it can't run daemons."""
        swim = self._swim
        for member in (swim.local, *swim.members.values()):
            record = member.record
            state = member.state
            if state is State.DEAD and self._is_forgotten(record):
                continue
            # `obstacle` is a phrase such as "is draining", or empty if the node can run daemons.
            obstacle = "" if may_run(state.word, record.maintenance) else f"is {state.word}"
            if record.takes_no_work and not obstacle:
                obstacle = "is cordoned"
            has_left = state is State.LEAVING
            yield self._availability(
                record, obstacle, has_left=has_left, absent=has_left or state is State.DEAD
            )
        for node, tombstone in swim.tombstones.items():
            is_former_member = node not in swim.members and node != swim.local.id
            if is_former_member and not self._is_forgotten(tombstone.record):
                has_left = tombstone.evidence is Evidence.LEFT
                obstacle = "has left" if has_left else "is dead"
                yield self._availability(tombstone.record, obstacle, has_left=has_left, absent=True)

    def _availability(
        self, record: Record, obstacle: str, *, has_left: bool, absent: bool
    ) -> NodeAvailability:
        last_daemons = None
        if absent and any(daemon.adopts for daemon in self._assignments.spec.daemon):
            post_mortem = self._chains.replicas.local_postmortem(record.id)
            if post_mortem is not None:
                last_daemons = frozenset(daemon["name"] for daemon in post_mortem.daemons)
        if record.limit:
            obstacle = f'has max_role = "{record.max_role}"'
        elif record.is_read_only:
            obstacle = "is read-only"
        elif record.restriction:
            obstacle = "runs no daemons"
        has_mute_ended = self._assignments.has_mute_ended(id_text(record.id))
        return NodeAvailability(
            record.id,
            record.name,
            record.kind,
            dict(record.tags),
            obstacle,
            workstation=record.workstation,
            runs_no_programs=record.runs_no_programs,
            is_read_only=record.is_read_only,
            lacks_secrets=lacks_secrets(self._chains.admin.state().members, record.id),
            has_left=has_left,
            absent=absent,
            planned=not absent and is_planned(record, record.state) and not has_mute_ended,
            last_daemons=last_daemons,
        )

    def _daemons_of_dead(self) -> Iterator[ListedDaemon]:
        """Yields the daemons that dead nodes last reported, from the local copies of their journals."""
        swim = self._swim
        now = time.monotonic()
        dead: dict[int, tuple[Record, float]] = {
            node: (tombstone.record, tombstone.at)
            for node, tombstone in swim.tombstones.items()
            if tombstone.evidence is not Evidence.LEFT and now - tombstone.at < DEAD_NODE_TTL_S
        }
        dead |= {
            member.id: (member.record, member.last_seen)
            for member in swim.members.values()
            if member.state is State.DEAD
        }

        for node, (record, seen_at) in dead.items():
            if self._is_forgotten(record):
                continue
            post_mortem = self._chains.replicas.local_postmortem(node)
            if post_mortem is None:
                continue
            for daemon in post_mortem.daemons:
                if daemon["state"] == "stopped":
                    continue
                yield ListedDaemon(
                    mesh=self._mesh,
                    name=daemon["name"],
                    node=record.name,
                    node_id=id_text(node),
                    last_state=str(daemon["state"]),
                    reason=f"{record.name} is dead",
                    restarts=daemon["restarts"] if isinstance(daemon["restarts"], int) else None,
                    age_ms=max(0, round((now - seen_at) * 1000)),
                )


def unmatched_adoptions(daemons: Iterable[DaemonSpec], running: Container[object]) -> list[DaemonSpec]:
    """Returns the daemons that should manage an existing unit or container, but that no node has reported.

    This suggests a misspelled name in the spec. `running` has the names of the reported daemons.
    """
    return [daemon for daemon in daemons if daemon.adopts and daemon.name not in running]
