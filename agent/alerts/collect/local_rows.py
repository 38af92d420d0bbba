"""Returns rows of this node's own mesh as they change, and knows which nodes are in planned work."""

import time
from collections.abc import Callable
from typing import NamedTuple

from agent.chain.admin.planned_mutes import mute_left_ms
from agent.jobs.job_state import Turns
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.inventory.inventory_entry import UNTRACKED_KIND
from agent.protocol.api.lists import Row
from agent.protocol.planned_work import DEFAULT_MUTE_MS, is_planned
from agent.rpc.nodes.member_rows import MemberRows
from agent.system.clocks.steady_clock import steady_ms
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.member import Record
from discovery.swim import Swim

EXIT_MUTED_S = 60.0
"""Time for which a node counts as planned work after `qd maintenance exit`. The node stays in that stage until its
daemons are healthy, so without a limit a broken daemon would mute its own alert."""


class _Work(NamedTuple):
    """The stage of a drain, maintenance or update on one node, and when that stage was first seen."""

    stage: str
    """`updating`, `exiting` (maintenance) or `drained`."""
    seen_s: float
    """Monotonic time at which this node first saw the stage."""


class LocalRows:
    """Supplies the rows of `qd nodes --all` for one mesh. The cost depends on the number of changes, not of nodes."""

    def __init__(
        self, swim: Swim, member_rows: MemberRows, inventory: Inventory, turns: Callable[[], Turns] = Turns
    ) -> None:
        self.turns = turns
        self._swim = swim
        self._member_rows = member_rows
        self._inventory = inventory
        self._changed_members = swim.watch_changes()
        self._away: dict[int, object] = {}
        self._version = -1
        self._own_record = swim.local.record
        self.planned: set[str] = set()
        """Ids of the nodes whose alerts are muted by planned work."""
        self._work: dict[int, _Work] = {}

    def has_changes(self) -> bool:
        """Returns True if a member or this node's record has changed since the last call of `changes`."""
        if self.planned != self._muted_nodes():
            return True
        return bool(self._changed_members) or self._own_record is not self._swim.local.record

    def changes(self, *, every_row: bool = False, metrics: bool = False) -> tuple[list[Row], set[str]]:
        """Returns the node rows that changed since the last call, and the ids of nodes that have disappeared.

        With `every_row`, unchanged rows are returned too. With `metrics`, the rows of all members are returned, because
        new metrics don't count as a change, and fresh metrics are requested for the next call.
        """
        swim = self._swim
        if metrics:
            swim.request_loads(time.monotonic())
        changed = {
            *self._changed_members,
            swim.local.id,
            # Planned work can become overdue without any change of the member.
            *(self._member_rows.planned.keys() & swim.members.keys()),
            *(swim.members if every_row or metrics else ()),
        }
        if every_row:
            self._version = -1
        self._changed_members.clear()
        self._own_record = swim.local.record
        now = time.monotonic()
        rows, gone = self._member_changes(changed, now)
        self._add_inventory_changes(rows, gone, now, every_row=every_row)
        self.planned = self._muted_nodes()
        return list(rows.values()), {id_text(node) for node in gone - rows.keys()}

    def _member_changes(self, nodes: set[int], now: float) -> tuple[dict[int, Row], set[int]]:
        """Returns the rows of the given nodes that are gossip members, and the ids of the remaining nodes."""
        swim = self._swim
        rows = {}
        gone = set()
        others = len(swim.present)
        for node in nodes:
            member = swim.local if node == swim.local.id else swim.members.get(node)
            if member is None or (not member.present and self._inventory.is_forgotten(member.record)):
                gone.add(node)
                continue
            row = self._member_rows.row(member, now, others=others)
            row["away"] = node in self._away
            if row["kind"] == UNTRACKED_KIND and row["state"] == State.DEAD.word:
                row["state"] = State.LEAVING.word  # Closing a console's window isn't a failure.
            self._note_planned(member.record, member.state)
            rows[node] = row
        return rows, gone

    def _add_inventory_changes(
        self, rows: dict[int, Row], gone: set[int], now: float, *, every_row: bool
    ) -> None:
        """Adds the changes of offline hosts that have expired from gossip, but are still in the host inventory.

        Their changed rows are added to `rows`. The ids of hosts that have left the inventory too are added to `gone`.
        """
        entries = {entry.id: entry for entry in self._inventory.away()}
        if self._inventory.version == self._version and gone.isdisjoint(entries):
            return
        self._version = self._inventory.version
        for node, entry in entries.items():
            if node in self._swim.members:
                continue
            if every_row or node in gone or self._away.get(node) != entry.row_version:
                rows[node] = self._member_rows.missing_row(entry, now, steady_ms())
                self._note_planned(entry.record, State.DEAD)
        gone.update(self._away.keys() - entries.keys() - self._swim.members.keys())
        self._away = {node: entry.row_version for node, entry in entries.items()}

    def _note_planned(self, record: Record, state: State) -> None:
        if not is_planned(record, state):
            self._work.pop(record.id, None)
            return
        if record.state is State.UPDATING:
            stage = "updating"
        elif record.maintenance == "exiting_maintenance" and record.state is not State.DRAINING:
            stage = "exiting"
        else:
            stage = "drained"
        if record.id not in self._work or self._work[record.id].stage != stage:
            self._work[record.id] = _Work(stage, time.monotonic())

    def _muted_nodes(self) -> set[str]:
        return {id_text(node) for node, work in self._work.items() if self._is_muted(node, work)}

    def _is_muted(self, node: int, work: _Work) -> bool:
        lasted_s = time.monotonic() - work.seen_s
        if work.stage == "exiting":
            return lasted_s < EXIT_MUTED_S
        left_ms = mute_left_ms(self._member_rows.planned.get(node, {}), steady_ms())
        if work.stage == "drained" and left_ms is not None:
            return left_ms > 0
        # No operator has planned the end of an update, or of the drain that a failed update or a job leaves behind.
        return lasted_s * 1000 < DEFAULT_MUTE_MS
