"""Keeps a new read-only host out of a mesh with older hosts, which would expect it to run programs.

Only the first join is checked. A member must be able to restart even if an older host has returned since.
"""

from __future__ import annotations

import logging

from agent.context.node_context import NodeContext
from agent.process.shutdown import Shutdown
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.levels import READ_ONLY_HOSTS, supports, too_old
from discovery.swim import Swim
from discovery.wording import with_advice

logger = logging.getLogger(__name__)

JOIN_PENDING = "read_only_join_pending"
"""Journal key that is set until the first join succeeds, so that restarting a refused agent doesn't skip the check."""


class ReadOnlyJoin:
    def __init__(self, context: NodeContext, swim: Swim, shutdown: Shutdown) -> None:
        self._journal = context.journal
        self._swim = swim
        self._shutdown = shutdown
        self._is_pending = not context.folder.ran_before or self._journal.get(JOIN_PENDING) is not None
        if self._is_pending:
            self._store()

    def check(self) -> None:
        """Stops a new node if a live host is too old. Call this when the node has received the list of members."""
        if not self._is_pending:
            return
        hosts = (member.record for member in self._swim.present.values() if member.record.is_host)
        old = [host.name for host in hosts if not supports(host, READ_ONLY_HOSTS)]
        if old:
            logger.debug("not joining as a read-only host: %d hosts are too old", len(old))
            reason = with_advice(too_old(*old, to="work with a read-only host"), "", "old_build")
            self._shutdown.refuse_start(Refused("old_build", f"--read-only: {reason}"))
            return
        self._is_pending = False
        self._store()

    def _store(self) -> None:
        with log_and_ignore(logger, "storing the state of the first join", Refused):
            self._journal.set_urgently({JOIN_PENDING: self._is_pending or None})
