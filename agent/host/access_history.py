"""Decides whether a data source that denies access is lost, or was never readable with the agent's privileges."""

import logging
from collections.abc import Iterable

import msgspec

from agent.chain.journal.journal import Journal
from agent.protocol.lists.listing import UnreadSource
from agent.protocol.restrictions import READ_ONLY

logger = logging.getLogger(__name__)

FACT = "read sources"
FORMER_SOURCES_MAX = 256
"""Number of remembered sources that no longer exist or can't be read. Temporary mounts would otherwise pile up."""


class _ReadSources(msgspec.Struct, frozen=True):
    """The data sources that the agent has read, oldest first, and the user and restriction under which it ran."""

    uid: int
    restriction: str
    names: tuple[str, ...] = ()


class AccessHistory:
    """Remembers across restarts which data sources a read-only agent has read.

    The history is reset when the agent's user or restriction changes. Making a host read-only therefore raises no alert,
    but revoking a permission does. Other agents keep no history: they aren't granted single permissions, and a user's
    stopped rootless container engine would be mistaken for root's engine, which denies access.
    """

    def __init__(self, journal: Journal, uid: int, restriction: str) -> None:
        self._journal = journal
        self._read = _ReadSources(uid, restriction)
        stored = journal.get(FACT, self._read)
        if (stored.uid, stored.restriction) == (uid, restriction):
            self._read = stored
        else:
            logger.debug("the agent's privileges have changed, forgetting which sources it has read")
        self._is_stored = False

    def record(self, names: Iterable[str]) -> None:
        """Adds the sources that this agent process has read successfully."""
        current = set(names) if self._read.restriction == READ_ONLY else set[str]()
        if self._is_stored and current.issubset(self._read.names):
            return
        former = [name for name in self._read.names if name not in current][-FORMER_SOURCES_MAX:]
        self._read = msgspec.structs.replace(self._read, names=(*former, *sorted(current)))
        self._journal.set(FACT, self._read)
        self._is_stored = True

    def classify(self, unread: Iterable[UnreadSource]) -> list[UnreadSource]:
        """Returns `unread`, where denied access counts as a failure if the agent could read that source before."""
        return [self._classify_one(source) for source in unread]

    def _classify_one(self, unread: UnreadSource) -> UnreadSource:
        if unread.is_denied and unread.source in self._read.names:
            return msgspec.structs.replace(unread, is_absent=False)
        return unread
