"""Verifies and stores the node lists that the publishers of other meshes send. No I/O."""

import logging
from collections import Counter
from collections.abc import Callable, Iterable
from math import inf

from discovery.bounded_dict import BoundedDict
from discovery.directory.mesh_entry import (
    DirectoryConfig,
    MeshEntry,
)
from discovery.directory.node_entry import (
    NodeEntry,
    RemoteNode,
    entry_refusal_code,
    intern_strings,
    to_remote_node,
    update_row,
)
from discovery.errors import RemoteError
from discovery.member import RECORD_CONTEXT, Record, SignedRecord, open_record, supersedes

logger = logging.getLogger(__name__)

type Verify = Callable[[bytes, bytes, bytes], bool]


class RemoteRows:
    """The node lists of all other meshes, indexed by node id. The subclass `Directory` adds and removes the meshes."""

    def __init__(self, verify: Verify, config: DirectoryConfig) -> None:
        self.config = config
        self.counters: Counter[str] = Counter()
        self.rows = 0
        """Number of rows of all meshes."""
        self._verify = verify
        self._meshes: dict[str, MeshEntry] = {}
        self._owners: dict[int, tuple[str, ...]] = {}
        """Names of the meshes that list each node, by node id."""
        self._verified = BoundedDict[bytes, tuple[bytes, Record | None]](self.config.max_verified_records)
        self._changed_rows: dict[str, tuple[set[int], set[int]]] = {}
        """The (changed ids, removed ids) that haven't been reported yet, by mesh name."""

    def verified_record(self, signed: SignedRecord) -> Record | None:
        """Decodes a node's record. Returns None if it is malformed, or wasn't signed by that node.

        Results are cached by the exact bytes. A caller can therefore verify many records in small batches first, so
        that the following `merge_rows` doesn't block for long.
        """
        cached = self._verified.get(signed.sig)
        if cached is not None:
            blob, cached_record = cached
            if blob == signed.blob:
                return cached_record

        record: Record | None = None
        try:
            record = open_record(signed, accept_any_signature)
        except RemoteError, RecursionError:
            logger.debug("a node record in a directory feed is malformed")
        if record is not None:
            for mesh in self._owners.get(record.id, ()):
                row = self._meshes[mesh].members[record.id]
                if row.signed == signed:
                    return row.record
            if not self._verify(record.pub, RECORD_CONTEXT + signed.blob, signed.sig):
                record = None
            else:
                intern_strings(record)
        self._verified[signed.sig] = (signed.blob, record)
        return record

    def merge_rows(
        self, mesh: str, entries: Iterable[NodeEntry], gone: Iterable[int], now: float, *, full: bool
    ) -> bool:
        """Updates the stored node list of another mesh: removes the ids in `gone`, and then merges `entries`.

        The update comes from that mesh's publisher, or through a member of this node's own mesh. Returns False,
        changing nothing, if the mesh is unknown or too many records are invalid.

        With `full`, `entries` must be the complete list. All other nodes are removed, and an entry may replace a newer
        record, as happens after a change of publisher. Without `full`, a record is only replaced by a newer one.
        """
        mesh_entry = self._meshes.get(mesh)
        if mesh_entry is None:
            return self._reject("unknown_mesh")
        accepted = self._validate_entries(mesh, entries)
        if accepted is None:
            return self._reject("feed_refused")

        for node in list(gone):
            if isinstance(node, int) and node in mesh_entry.members:
                self._remove_row(mesh_entry, node)
        if full:
            for node in mesh_entry.members.keys() - {record.id for _, record in accepted}:
                self._remove_row(mesh_entry, node)
        for entry, record in accepted:
            self._merge_row(mesh_entry, entry, record, now, full)
            self._verified.pop(entry.record.sig, None)
        if full or mesh_entry.has_rows:
            mesh_entry.rows_at = now
        return True

    def _validate_entries(
        self, mesh: str, entries: Iterable[NodeEntry]
    ) -> list[tuple[NodeEntry, Record]] | None:
        """Returns the valid entries with their decoded records, or None if too many records are invalid."""
        accepted = []
        bad_records = 0
        for entry in entries:
            record = self.verified_record(entry.record)
            if record is None:
                bad_records += 1
                self.counters["bad_record"] += 1
                if bad_records > self.config.max_bad_records:
                    return None
                continue
            code = entry_refusal_code(entry, record, mesh)
            if code is None:
                accepted.append((entry, record))
            else:
                self._reject(code)
        return accepted

    def clear_rows(self, mesh: str) -> None:
        """Discards the stored node list of a mesh. The mesh's summary, with its node counts, is kept."""
        mesh_entry = self._meshes[mesh]
        for node in list(mesh_entry.members):
            self._remove_row(mesh_entry, node)
        mesh_entry.rows_at = None

    def mark_rows_current(self, mesh: str, now: float) -> None:
        """Records that a mesh's stored node list is still up to date, because its publisher reported no changes.

        This doesn't postpone the expiry of the mesh's summary.
        """
        mesh_entry = self._meshes.get(mesh)
        if mesh_entry is not None and mesh_entry.has_rows:
            mesh_entry.rows_at = now

    def find(self, node: int) -> RemoteNode | None:
        """Looks up a node by id in all other meshes. Returns None if none of them lists it.

        If several meshes list the id, an unexpired mesh is preferred, and then the most recently updated list.
        """
        mesh = self.mesh_of(node)
        return None if mesh is None else self._meshes[mesh].members[node]

    def mesh_of(self, node: int) -> str | None:
        """Returns the name of the mesh that lists this node id, or None. If several do, chooses as `find` does."""
        owners = self._owners.get(node)
        if owners is None:
            return None
        if len(owners) == 1:
            return owners[0]
        listings = (self._meshes[mesh] for mesh in owners)
        return max(listings, key=lambda entry: (not entry.expired, entry.rows_at or -inf, entry.mesh)).mesh

    def _merge_row(
        self, mesh_entry: MeshEntry, entry: NodeEntry, record: Record, now: float, full: bool
    ) -> None:
        mesh = mesh_entry.mesh
        node = record.id
        owners = self._owners.get(node, ())
        for owner in owners:
            if self._meshes[owner].members[node].record.pub != record.pub:
                self.counters["second_key"] += 1
                return
        row = mesh_entry.members.get(node)
        if row is None:
            mesh_rows = len(mesh_entry.members)
            if self.rows >= self.config.max_rows or mesh_rows >= self.config.max_rows_of_mesh:
                self.counters["rows_full"] += 1
                return
            mesh_entry.members[node] = to_remote_node(entry, record, now)
            self._owners[node] = (*owners, mesh) if owners else mesh_entry.owner_tuple
            self.rows += 1
        elif not full and row.signed != entry.record and not supersedes(record, row.record):
            self.counters["old_record"] += 1
            return
        elif not update_row(row, entry, record, now):
            return
        changed, gone = self._changed_rows.setdefault(mesh, (set(), set()))
        changed.add(node)
        gone.discard(node)

    def _remove_row(self, mesh_entry: MeshEntry, node: int) -> None:
        del mesh_entry.members[node]
        self.rows -= 1
        others = tuple(mesh for mesh in self._owners[node] if mesh != mesh_entry.mesh)
        if others:
            self._owners[node] = others
        else:
            del self._owners[node]
        changed, gone = self._changed_rows.setdefault(mesh_entry.mesh, (set(), set()))
        changed.discard(node)
        gone.add(node)

    def _reject(self, code: str) -> bool:
        """Counts a rejected input under `code`. Returns False, for the caller to return."""
        if code != "old_summary":  # Gossip delivers duplicates all the time.
            logger.debug("directory rejected an input: %s", code)
        self.counters[code] += 1
        return False


def accept_any_signature(pub: bytes, data: bytes, sig: bytes) -> bool:
    """A signature verifier that always succeeds, for decoding data whose signature is checked later, before use."""
    return True
