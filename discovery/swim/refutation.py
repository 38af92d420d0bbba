"""Refutes suspect and dead messages about the local node, by announcing a higher incarnation."""

import logging
from math import inf

from discovery.member import LONGEST_INT, Addr
from discovery.swim import effects as fx
from discovery.swim.member_table import MemberTable

logger = logging.getLogger(__name__)

_AWARENESS_SPACING_S = 5.0
"""Minimum interval between two refutations that worsen the local health score, which limits the harm of false accusers."""
_MAX_INCARNATION_STEP = 65_536
"""Maximum increase of the local incarnation that a peer's claim can cause. Records signed by this node are exempt."""


class Refuter:
    """Refutes claims that this node has failed, by raising its incarnation number at most once per `refute_spacing_s`."""

    def __init__(self, view: MemberTable) -> None:
        self.view = view
        self._refuted_at = -inf
        self._next_incarnation = -1
        self._awareness_raised_at = -inf

    def on_claim_about_local(self, incarnation: int, sender: int | None, addr: Addr | None) -> None:
        """Handles a peer's claim that this node is dead or suspected at `incarnation`."""
        local_incarnation = self.view.local.record.incarnation
        if incarnation > local_incarnation + _MAX_INCARNATION_STEP:
            self.view.count("wild_claim", sender, addr)
        elif incarnation >= local_incarnation:
            self.refute(incarnation)

    def refute(self, incarnation: int) -> None:
        """Persists and broadcasts an incarnation above `incarnation`, as soon as the rate limit allows."""
        view = self.view
        if view.leaving or incarnation < view.local.record.incarnation or incarnation >= LONGEST_INT:
            return
        self._next_incarnation = max(self._next_incarnation, incarnation + 1)
        delay_s = self._refuted_at + view.config.refute_spacing_s - view.now
        if delay_s > 0:
            view.timers.set_sooner("refute", view.now + delay_s)
            return

        # Lifeguard: being suspected suggests that this node is slow.
        if view.now >= self._awareness_raised_at + _AWARENESS_SPACING_S:
            self._awareness_raised_at = view.now
            view.adjust_awareness(+1)
        logger.debug("pool %s: refuting with incarnation %s", view.mesh, self._next_incarnation)
        self._refuted_at = view.now
        view.effects.append(fx.PersistIncarnation(self._next_incarnation))
        view.update_local(incarnation=self._next_incarnation, version=0)

    def retry_refute(self) -> None:
        """Sends a refutation that the rate limit has delayed."""
        if self._next_incarnation > self.view.local.record.incarnation:
            self.refute(self._next_incarnation - 1)
