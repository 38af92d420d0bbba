"""Announces that something has changed which the built-in alerts look at, so that their sender needn't ask all day.

The announcement is a new version of the node's record, which gossip brings to every member. The sender of alerts then
fetches the lists often for a while (`agent.alerts.poll_schedule`).
"""

from __future__ import annotations

import time
from math import inf

from agent.core.lists import LISTS
from agent.core.lists.listing import Query
from agent.core.lists.trouble import Rank
from agent.node.parts import Parts
from discovery.errors import QuarterdeckError

APART_S = 60.0
"""Least time between two announcements. The sender still fetches often then, and finds what changes in between."""


class Announcements:
    """Compares the troubles of one node with those that it has announced last."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._announced: object = None
        self._announced_s = -inf

    async def check(self) -> None:
        """Announces a change, if there is one and an alert is in force."""
        parts, now = self._parts, time.monotonic()
        alerts = parts.api.methods.alerts
        if not alerts.spec or parts.base.life.stopping or now < self._announced_s + APART_S:
            return
        state = await self._own_troubles(), parts.workload.checks.verdicts()  # checks belong to no node
        if state != self._announced:
            self._announced, self._announced_s = state, now
            parts.gossip.swim.update_self(now)
            parts.gossip.pool.flush()
            alerts.members_changed()

    async def _own_troubles(self) -> set[object]:
        found = set[object]()
        for spec in (spec for spec in LISTS.values() if spec.watch and spec.asks != "nobody"):
            try:
                rows = await self._parts.api.methods.lists.own_rows(spec, Query(brief=True))
            except QuarterdeckError:
                found.add(spec.name)
                continue
            found.update(
                (spec.name, spec.id_of(row), each.subject, each.rank, each.words)
                for row in rows
                for each in spec.troubles(row)
                if each.rank > Rank.WELL
            )
        return found
