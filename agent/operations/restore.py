"""Restores lost local state: operator settings from the admin chain, and the spec from a backup in the journal.

A host that lost its journal, or was restored from a disk snapshot, may have no record that it was cordoned. The op was
acknowledged and replicated to other members, so the admin chain is authoritative.
"""

import contextlib
import fcntl
import logging
from dataclasses import dataclass
from pathlib import Path

from agent.chain.admin.admin_chain import AdminChain
from agent.chain.admin.admin_state import Desired
from agent.chain.journal.journal import OVERRIDE, STANDING, Journal, read_facts
from agent.chain.replication.feed_store import FeedStore
from agent.context.node_context import NodeContext
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import AdminOp
from agent.programs.reconciler.maintenance import EXITED_FROM
from agent.programs.reconciler.node_lifecycle import NodeLifecycle, refusal
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from agent.system.files.disk_threads import run_on_disk
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused
from discovery.identity import id_text

logger = logging.getLogger(__name__)

SPEC = "spec"


def missing_ops(
    desired: Desired, life: NodeLifecycle, node: int, now_ms: int, drain_deadline_ms: int
) -> list[AdminOp]:
    """Returns the commands that restore a node's drain, cordon and maintenance to what operators last set.

    `desired` comes from the replicated log of admin commands, and `life` is the node's actual state. A restored drain
    gets only the rest of its time limit, which defaults to `drain_deadline_ms`. `now_ms` is Unix time.
    """
    if desired.changed is None:
        return []  # no op was ever about this node, or the chain is lost as well
    ops = []
    drain = desired.drain
    if drain is not None and life.drain is None:
        total_ms = drain_deadline_ms if drain.deadline_ms is None else drain.deadline_ms
        left_ms = min(total_ms, max(0, drain.at_ms + total_ms - now_ms))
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
    """A backup of the active spec in the journal.

    It keeps the daemons running on a host that has lost its chain database and has no peer to restore it from.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def save(self, text: str | None, *, has_old_selectors: bool = False) -> None:
        """Stores the text of the active spec, or deletes the backup if `text` is None."""
        backup = None if text is None else {"text": text, "has_old_selectors": has_old_selectors}
        with log_and_ignore(logger, "backing up the spec", Refused):
            self._journal.set(SPEC, backup)

    @property
    def has_old_selectors(self) -> bool:
        return bool(self._journal.get(SPEC, {}).get("has_old_selectors", True))

    def text(self) -> str | None:
        text = self._journal.get(SPEC, {}).get("text")
        return text if isinstance(text, str) else None

    def load(self) -> FleetSpec | None:
        """Returns the backed-up spec, or None if there is none or it can't be parsed."""
        text = self.text()
        if text is not None:
            with log_and_ignore(logger, "parsing the spec backup", LocalError):
                return read_spec(text, already_applied=True, has_old_selectors=self.has_old_selectors)
        return None


def former_nodes(folder: Path) -> list[str]:
    """Describes the stopped nodes on this host that were left cordoned, drained or in maintenance.

    Searches the sibling folders of `folder`, this node's state folder. An example result is `["web (drained)"]`.
    """
    descriptions = []
    for journal in sorted(folder.parent.glob("*/journal.db")):
        other = journal.parent
        if other == folder or _is_running(other):
            continue
        facts = read_facts(journal)
        settings = facts.get(STANDING) or {}
        states = []
        if settings.get("cordoned"):
            states.append("cordoned")
        if facts.get(OVERRIDE):
            states.append("drained")
        if settings.get("maintenance", "active") != "active":
            states.append("in maintenance")
        if states:
            descriptions.append(f"{other.name} ({', '.join(states)})")
    return descriptions


def _is_running(folder: Path) -> bool:
    """Returns True if the node's lock can't be acquired, which normally means that an agent holds it."""
    with contextlib.suppress(OSError), (folder / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return False
    return True


@dataclass
class OperatorStateRestore:
    """Restores this node's drain, cordon and maintenance from the admin chain after local data loss."""

    context: NodeContext
    engine: Engine
    store: FeedStore
    admin: AdminChain
    _loss_count: int = 0
    """Signs of data loss at the last check: own records recovered from peers, plus one for a lost journal."""

    async def report_former_nodes(self) -> None:
        """Warns if a rename has made this a new node, which lacks the former node's drain, cordon or maintenance."""
        context = self.context
        if not context.folder.fresh:
            return
        others = await run_on_disk(former_nodes, context.folder.path)
        if others:
            problem = (
                f"{', '.join(others)} ran in this configuration folder before; {context.name} is a new node "
                f"without these settings"
            )
            context.events.emit(
                "node.renamed", reason=f"{problem}: start it with the former --name, or set them again"
            )

    async def apply(self) -> None:
        """Reapplies this node's drain, cordon and maintenance if a new loss of local data has been detected.

        The replicated admin log must be loaded, and the engine must be running.
        """
        context = self.context
        loop = self.engine.loop
        lost = context.journal.counters["journal_replaced"]
        loss_count = self.store.counters["own_returned"] + lost
        life = loop.life
        if loss_count == self._loss_count or not life.joined:
            return
        self._loss_count = loss_count
        desired = self.admin.state().desired(id_text(context.id))
        restored = []
        for op in missing_ops(desired, life, context.id, wall_ms(), loop.config.drain_deadline_ms):
            if refusal(life.state, op.op, life.maintenance.state) is None:
                await self.engine.apply_admin_op(op)
                restored.append(op.op.replace("_", " "))
        if restored:
            cause = "its journal was lost" if lost else "its disk was restored from an earlier state"
            context.events.emit(
                "node.taken_up",
                reason=f"{', '.join(restored)}: restored from the admin chain, because {cause}",
            )
