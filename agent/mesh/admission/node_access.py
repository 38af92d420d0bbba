"""A running node's access set. New records take effect at once, also while the disk can't store them."""

import logging
from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.access_set import AccessSet, Merge, Offer
from agent.chain.admin.membership import InheritedMember
from agent.context.node_context import NodeContext
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.genesis_file import restore_genesis
from agent.system.files.disk_threads import is_stalled, write_in_order
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from discovery.topic import Topic

logger = logging.getLogger(__name__)

COPY_FACT = "access copy"
"""Journal key of the set's records and inherited members."""


class NodeAccess:
    """Holds a running node's access set: the log of signed grants, admissions and revocations.

    The set is kept in memory, and in a file that is shared with `qd` and with other nodes in the same configuration
    folder.
    """

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._file = AccessFile(context.home, context.mesh)
        genesis, self.genesis_warning = restore_genesis(context.home, context.mesh, context.journal)
        self._file_version = self._file.version()
        stored = self._file.load()
        self._is_new = stored is None
        """True if the file was missing or damaged at the start."""
        self.access = stored or AccessSet(context.mesh, genesis)
        self.stored = stored
        """The set as it is on disk."""
        self.write_problem: str | None = None
        self.dispute: str | None = None
        """The reason why the node trusts nobody, if its peers contradict each other. See `catch_up`."""
        self.changed: Topic[[]] = Topic()

    def keep_copy_in_journal(self) -> None:
        """Backs up the access records in the node's journal from now on, after restoring them from it if the file is lost.

        The inventory of nodes can't serve as the backup, because it also has nodes that aren't members.
        """
        journal = self._context.journal
        if self._is_new:
            records, inherited = journal.get(
                COPY_FACT, ([], []), tuple[list[AccessRecord], list[InheritedMember]]
            )
            self.apply(records)
            self.inherit(inherited)

        def save_copy() -> None:
            with log_and_ignore(logger, "copying the access set", Refused):
                journal.set(
                    COPY_FACT, ([entry.record for entry in self.access.entries], self.access.inherited)
                )

        save_copy()
        self.changed.subscribe(save_copy)

    def is_member(self, node: int) -> bool:
        return id_text(node) in self.access.state.members

    def is_removed(self, node: int) -> bool:
        return id_text(node) in self.access.state.removed

    def set_dispute(self, reason: str) -> None:
        logger.warning("%s", reason)
        self.dispute = reason
        self.changed.publish()

    def require_undisputed(self) -> None:
        if self.dispute:
            self.reload()
        if self.dispute:
            raise Refused("unverified", self.dispute)

    def apply(self, records: Iterable[AccessRecord], offer: Offer | None = None) -> Merge:
        """Adds the valid access records among `records` in memory. The next `save` writes them to disk."""
        if self.dispute:
            return Merge(self.access, [], [Refused("unverified", self.dispute)])
        merge = self.access.merged(records, offer)
        self._use(merge.access)
        return merge

    def inherit(self, members: Iterable[InheritedMember]) -> None:
        self._use(self.access.with_inherited(members))

    async def add(self, records: Iterable[AccessRecord], offer: Offer | None = None) -> Merge:
        """Adds the valid access records among `records`, and saves them. A failure to save is noted in `write_problem`."""
        merge = self.apply((replace(record, stored_ms=wall_ms()) for record in records), offer)
        await self.save()
        return merge

    def reload(self) -> None:
        """Reads the access file again if another process has changed it."""
        version = self._file.version()
        if version != self._file_version:
            self._file_version = version
            with log_and_ignore(logger, "reading the access file", LocalError):
                self._adopt(self._file.load())

    async def save(self) -> None:
        """Saves the access records if they have changed. If the disk is full, releases reserved space and retries."""
        while self.stored is not self.access:
            if is_stalled():
                self.write_problem = "the state disk doesn't respond"
                return
            try:
                written = await write_in_order(self._file.update, partial(_union, own=self.access))
            except LocalError as error:
                self.write_problem = str(error)
                is_full = await self._context.folder.is_low_on_space()
                if not is_full or not await self._context.journal.release_reserve():
                    return
            else:
                self._adopt(written)
        self.write_problem = None

    def _adopt(self, stored: AccessSet | None) -> None:
        if stored is None:
            self.stored = None
            return
        access = _union(stored, self.access)
        is_on_disk = access.ids == stored.ids and len(access.inherited) == len(stored.inherited)
        self.stored = access if is_on_disk else stored
        self._use(access)

    def _use(self, access: AccessSet) -> None:
        if access is not self.access:
            self.access = access
            self.dispute = None  # Only root can have changed the set, through its file.
            self.changed.publish()


def _union(stored: AccessSet, own: AccessSet) -> AccessSet:
    """Merges the access records on disk and in memory. The file wins a conflict, as `qd join` may have replaced it."""
    if stored.ids <= own.ids and set(stored.inherited) <= set(own.inherited):
        return own
    # A node keeps the first operators with which it has started.
    combined = AccessSet(own.mesh, own.genesis, stored.entries, stored.inherited)
    return combined.merged(entry.record for entry in own.entries).access.with_inherited(own.inherited)
