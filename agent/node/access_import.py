"""Fills the access set from what the releases without one have stored.

They keep grants, revocations and lock-outs only in the admin chain, and their members only in the inventory. This step
isn't in `agent.migrations`, because the chains and the inventory import that package.
"""

import logging
from collections.abc import Iterator
from dataclasses import dataclass

from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.admin_reader import position_of, state_sort_key
from agent.chain.admin.admin_record import ADMIN, OP
from agent.chain.admin.membership import InheritedMember
from agent.chain.hlc import Position
from agent.chain.replication.feed_reader import StoredRecord
from agent.chain.replication.feed_store import FeedStore
from agent.context.node_context import NodeContext
from agent.mesh.admission.node_access import NodeAccess
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.inventory.inventory_entry import replaced_nodes
from agent.migrations.journal_facts import NO_INVENTORY_FACT
from agent.protocol.ops.message import VERBS, Op, decode_op
from agent.protocol.ops.op_args import Forget
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.identity import id_text, node_id
from discovery.member import Record

logger = logging.getLogger(__name__)

IMPORTED_FACT = "access imported"
"""Journal key of the start time of the last process whose access set was complete. Old releases don't update it."""
UNNAMED_FACT = "unnamed members"
"""Journal key of the public keys of former members that had no inventory entry, so that their names are unknown."""
ACCESS_VERBS = frozenset(name for name, verb in VERBS.items() if verb.changes_access)


@dataclass
class AccessImport:
    context: NodeContext
    access: NodeAccess
    store: FeedStore
    inventory: Inventory

    def __post_init__(self) -> None:
        self._unnamed: set[str] = set(self.context.journal.get(UNNAMED_FACT, [], list[str]))

    def run(self) -> None:
        """Imports the members and operator keys that an earlier release stored, at the first start after an upgrade."""
        journal = self.context.journal
        if journal.get(NO_INVENTORY_FACT):
            self._note_unnamed_members()
        if journal.previous_start_ms in (0, journal.get(IMPORTED_FACT)):
            self.mark_done()
            return
        ops = sorted(self._stored_ops(), key=lambda each: each[0])
        self.access.apply(_access_record(*each) for each in ops if each[2].verb in ACCESS_VERBS)
        entries = list(self.inventory.all_entries())
        replaced = replaced_nodes(entries)
        members = [
            InheritedMember(entry.record.pub, entry.record.name, entry.known.met_ms)
            for entry in entries
            if entry.id not in replaced
        ]
        self.access.inherit([*self._killed_nodes(ops), *members])

    def _note_unnamed_members(self) -> None:
        store = self.store
        self._unnamed = {feed.writer.hex() for chain in store.chains() for feed in store.feeds(chain)}
        with log_and_ignore(logger, "noting the unnamed members", Refused):
            self.context.journal.set(UNNAMED_FACT, sorted(self._unnamed))
            self.context.journal.set(NO_INVENTORY_FACT, None)

    def recognise(self, record: Record) -> None:
        """Admits a former member whose name was unknown, once it has proved that it has the mesh key."""
        access = self.access
        if access.is_member(record.id) or access.is_removed(record.id):
            return
        if record.pub.hex() in self._unnamed:
            self._unnamed.remove(record.pub.hex())
            # The time 0 keeps a node out that a lock-out has left out since.
            access.inherit([InheritedMember(record.pub, record.name, 0)])

    def mark_done(self) -> None:
        """Records that the next start needs no import. Call this once the imported access records are on disk."""
        with log_and_ignore(logger, "marking the import as done", Refused):
            self.context.journal.set(IMPORTED_FACT, self.context.start_ms)

    def _stored_ops(self) -> Iterator[tuple[Position, StoredRecord, Op]]:
        verbs = ("kill", "forget", *ACCESS_VERBS)
        for feed in self.store.feeds(ADMIN):
            for stored in self.store.records(ADMIN, feed.writer, 0):
                if (stored.record.body or {}).get("verb") in verbs:
                    yield from _parse(stored)

    def _killed_nodes(self, ops: list[tuple[Position, StoredRecord, Op]]) -> list[InheritedMember]:
        """Returns the nodes that `qd kill` has stopped, with keys from `ops`, because the inventory has only their names."""
        killed: dict[str, InheritedMember] = {}
        for position, stored, op in ops:
            node = id_text(node_id(stored.writer))
            name = self.inventory.last_name(node_id(stored.writer))
            if isinstance(op.args, Forget):
                killed.pop(op.args.node, None)
            elif op.verb == "kill" and name:
                killed[node] = InheritedMember(stored.writer, name, position.wall_ms)
        return list(killed.values())


def _parse(stored: StoredRecord) -> Iterator[tuple[Position, StoredRecord, Op]]:
    """Yields (position, record, op) for a record of the admin log, or nothing if it is malformed. Verifies no signature."""
    body = stored.record.body or {}
    key = state_sort_key(stored)
    is_signed = isinstance(body.get("message"), bytes) and isinstance(body.get("signature"), str)
    if key is not None and stored.record.kind == OP and is_signed:
        with log_and_ignore(logger, "decoding an op", Refused):
            yield position_of(key), stored, decode_op(body["message"])


def _access_record(position: Position, stored: StoredRecord, op: Op) -> AccessRecord:
    body = stored.record.body or {}
    early_ms = max(0, op.message.issued_at_ms - position.wall_ms)
    return AccessRecord(body["message"], body["signature"], early_ms)
