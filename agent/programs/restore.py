"""Restores operator settings that this node has lost, from the admin chain.

A host that was set back to a snapshot of its disk, or that lost its journal, no longer knows that it was cordoned. But
the operator got an answer for that op, and other members have its record: so the chain decides.
"""

from __future__ import annotations

import contextlib
import fcntl
from pathlib import Path

from agent.chain.admin.admin_chain import AdminChain
from agent.chain.admin.admin_state import Desired
from agent.chain.journal.journal import OVERRIDE, STANDING, Journal, read_facts
from agent.chain.replication.feed_store import FeedStore
from agent.context.node_context import NodeContext
from agent.process.event_log import wall_ms
from agent.process.system.disk_threads import run_on_disk
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import AdminOp
from agent.programs.reconciler.maintenance import EXITED_FROM
from agent.programs.reconciler.node_lifecycle import NodeLifecycle, refusal
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from discovery.errors import LocalError, Refused
from discovery.identity import id_text

SPEC = "spec"


def missing_ops(
    desired: Desired, life: NodeLifecycle, node: int, now_ms: int, drain_deadline_ms: int
) -> list[AdminOp]:
    """Returns the ops that bring a node to its desired state by the chain. `now_ms`: Unix time, as in the chain."""
    if desired.changed is None:
        return []  # no op was ever about this node, or the chain is lost as well
    ops = []
    drain = desired.drain
    if drain is not None and life.drain is None:
        whole_ms = drain_deadline_ms if drain.deadline_ms is None else drain.deadline_ms
        left_ms = min(whole_ms, max(0, drain.at_ms + whole_ms - now_ms))
        ops.append(AdminOp("drain", node, left_ms, drain.by, drain.op_id))
    elif drain is None and life.drain is not None:
        ops.append(AdminOp("resume", node))
    if desired.cordoned != life.cordon:
        ops.append(AdminOp("cordon" if desired.cordoned else "uncordon", node))
    in_maintenance = life.maintenance.state in EXITED_FROM
    if desired.maintenance and not in_maintenance:
        ops.append(AdminOp("enter_maintenance", node, desired.maintenance_deadline_ms))
    elif in_maintenance and not desired.maintenance:
        ops.append(AdminOp("exit_maintenance", node))
    return ops


class SpecBackup:
    """Copy of the spec in force, in the journal. A host that lost its chains and is alone uses this copy, so its daemons
    keep running when a crash emptied a file."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def save(self, text: str | None) -> None:
        """Stores the spec in force by the chain; None if there is none."""
        with contextlib.suppress(Refused):
            self._journal.set(SPEC, None if text is None else {"text": text})

    def fallback(self, *, lost: bool) -> FleetSpec | None:
        """Returns the stored spec, to use while the chain has none. Returns None unless the chain was `lost`, now or at an
        earlier start."""
        kept = self._journal.get(SPEC, {})
        if not (lost or kept.get("alone")) or not isinstance(kept.get("text"), str):
            return None
        self._journal.set(SPEC, {**kept, "alone": True})
        with contextlib.suppress(LocalError):
            return read_spec(kept["text"], in_force=True)
        return None


def former_nodes(folder: Path) -> list[str]:
    """Returns the operator settings of nodes that ran under another name in the same mesh and home, and don't run now."""
    found = []
    for journal in sorted(folder.parent.glob("*/journal.db")):
        other = journal.parent
        if other == folder or _runs(other):
            continue
        facts = read_facts(journal)
        standing = facts.get(STANDING) or {}
        words = ["cordoned"] if standing.get("cordoned") else []
        words += ["drained"] if facts.get(OVERRIDE) else []
        words += ["in maintenance"] if standing.get("maintenance", "active") != "active" else []
        if words:
            found.append(f"{other.name} ({', '.join(words)})")
    return found


def _runs(folder: Path) -> bool:
    with contextlib.suppress(OSError), (folder / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return False
    return True


class OperatorStateRestore:
    """Restores lost operator settings of this node as soon as the chains show that some are lost."""

    def __init__(self, context: NodeContext, engine: Engine, store: FeedStore, admin: AdminChain) -> None:
        self._context = context
        self._engine = engine
        self._store = store
        self._admin = admin
        self._seen = 0
        """Count of own records that other members had returned at the last check; a lost journal counts as one."""

    async def report_former_nodes(self) -> None:
        """Reports settings of this host's node under its former name: under a new name it is another node."""
        me = self._context
        if me.place.fresh and (others := await run_on_disk(former_nodes, me.place.path)):
            why = (
                f"{', '.join(others)} ran in this configuration folder before; {me.name} is a new node "
                f"without these settings"
            )
            me.events.emit(
                "node.renamed", reason=f"{why}: start it with the former --name, or set them again"
            )

    async def apply(self) -> None:
        """Applies lost settings. Call this when the admin chain is folded and the engine runs."""
        me, loop = self._context, self._engine.loop
        lost = me.journal.counters["journal_replaced"]
        seen = self._store.counters["own_returned"] + lost
        life = loop.life
        if seen == self._seen or not life.joined:
            return
        self._seen = seen
        desired = self._admin.state().desired(id_text(me.id))
        done = []
        for op in missing_ops(desired, life, me.id, wall_ms(), loop.config.drain_deadline_ms):
            if refusal(life.state, op.op, life.maintenance.state) is None:
                await self._engine.apply_admin_op(op)
                done.append(op.op.replace("_", " "))
        if done:
            why = "its journal was lost" if lost else "its disk was restored from an earlier state"
            me.events.emit(
                "node.taken_up", reason=f"{', '.join(done)}: restored from the admin chain, because {why}"
            )
