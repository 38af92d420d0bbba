"""Verifies and stores the node lists that the publishers of other meshes send. No I/O."""

from __future__ import annotations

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

Verify = Callable[[bytes, bytes, bytes], bool]


class RemoteRows:
    """The nodes (rows) of all listed meshes, indexed by node id. The subclass `Directory` adds and drops the meshes."""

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
        """Returns the record if it is well formed and signed by its subject, else None.

        Results are cached by the exact bytes. The caller of a long `merge_rows` can verify records a few at a time
        before, so that the merge is short.
        """
        cached = self._verified.get(signed.sig)
        if cached is not None:
            blob, cached_record = cached
            if blob == signed.blob:
                return cached_record

        record: Record | None = None
        try:
            record = open_record(signed, accept_any_signature)
        except (RemoteError, RecursionError):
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
        """Merges rows of a listed mesh, from its publisher or from a member of this node's own mesh. First the ids in
        `gone` are removed, then the entries are merged. Returns False if nothing was accepted.

        A full feed is the whole directory of the mesh: rows that it lacks are removed, so the caller must collect all
        parts first. Otherwise a record is only replaced by a newer one; after a full feed from a new publisher it may
        be older.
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
        """Removes all rows of a listed mesh, so that only the counts of its summary are known."""
        mesh_entry = self._meshes[mesh]
        for node in list(mesh_entry.members):
            self._remove_row(mesh_entry, node)
        mesh_entry.rows_at = None

    def mark_rows_current(self, mesh: str, now: float) -> None:
        """Marks the rows as current, because the publisher reports no changes. This doesn't extend the mesh's summary."""
        mesh_entry = self._meshes.get(mesh)
        if mesh_entry is not None and mesh_entry.has_rows:
            mesh_entry.rows_at = now

    def find(self, node: int) -> RemoteNode | None:
        """Returns the row of a node id in any mesh.

        If there are several, a live mesh has priority, then the most recent rows.
        """
        mesh = self.mesh_of(node)
        return None if mesh is None else self._meshes[mesh].members[node]

    def mesh_of(self, node: int) -> str | None:
        """Returns the name of the mesh whose row `find` returns."""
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
    """Replaces `verify` where only form and names are checked, because nothing is merged yet."""
    return True
