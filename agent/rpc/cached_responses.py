"""Keeps the responses of healthy hosts, so that the notifier polls only the hosts that announced a change."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from agent.core.api.lists import OwnListResponse
from agent.core.lists.list_spec import ListSpec, Row
from agent.core.lists.listing import UNREAD
from agent.core.lists.problem import Rank
from agent.mesh.federation.fanout import rows_of
from discovery.member import Member

KEPT_S = 175.0
"""Each host is asked every three minutes all the same, in case that something has changed unannounced."""
NEWS_S = 70.0
"""Time after a host's announcement in which its rows may change without another one, which comes a minute later."""
AGES = ("age_ms", "since_ms")


class _Kept(NamedTuple):
    change_key: tuple[object, ...]
    at_s: float
    response: OwnListResponse


class KeptAnswers:
    """The last responses to the brief query for one list."""

    def __init__(self, spec: ListSpec) -> None:
        self._spec = spec
        self._kept: dict[int, _Kept] = {}

    def take(
        self, members: Iterable[Member], now_s: float
    ) -> tuple[list[Member], list[tuple[Member, OwnListResponse]]]:
        """Returns the members that have to be asked, and the responses of the others with their ages as of now."""
        self._kept = {node: kept for node, kept in self._kept.items() if now_s < kept.at_s + KEPT_S}
        due = []
        known = []
        for member in members:
            kept = self._kept.get(member.id)
            if kept is None or kept.change_key != member.change_key:
                due.append(member)
            else:
                rows = [_older(row, round((now_s - kept.at_s) * 1000)) for row in rows_of(kept.response)]
                known.append((member, kept.response | {"rows": rows}))
        return due, known

    def keep(self, responses: Iterable[tuple[Member, OwnListResponse]], asked_s: float) -> None:
        """Keeps the responses of hosts that have neither a recent change nor a problem."""
        for member, response in responses:
            if asked_s > member.received + NEWS_S and self._is_healthy(response):
                self._kept[member.id] = _Kept(member.change_key, asked_s, response)

    def _is_healthy(self, response: OwnListResponse) -> bool:
        found = (each for row in rows_of(response) for each in self._spec.problems(row))
        is_whole = all(each.get("is_absent") for each in rows_of(response, UNREAD))
        return is_whole and all(
            each.is_event or (each.rank <= Rank.NOTE and each.is_current) for each in found
        )


def _older(row: Row, by_ms: int) -> Row:
    return row | {key: age_ms + by_ms for key in AGES if isinstance(age_ms := row.get(key), int)}
