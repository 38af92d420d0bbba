"""Caches the list responses of healthy hosts, so that the alert sender polls only hosts that announced a change."""

from collections.abc import Iterable
from typing import NamedTuple

from agent.mesh.federation.fanout import rows_of
from agent.protocol.api.lists import OwnListResponse
from agent.protocol.lists.list_spec import ListSpec, Row
from agent.protocol.lists.listing import UNREAD
from agent.protocol.lists.problem import Rank
from discovery.member import Member

TTL_S = 175.0
"""Lifetime of a cached response. Each host is still polled about every three minutes, to catch unannounced changes."""
SETTLE_S = 70.0
"""Time after a host's announcement during which its responses aren't cached.

Announcements are at least a minute apart, so the host can't announce further changes in this time.
"""
AGE_KEYS = ("age_ms", "since_ms")


class _Entry(NamedTuple):
    change_key: tuple[object, ...]
    at_s: float
    response: OwnListResponse


class ResponseCache:
    """Caches each healthy host's latest rows for one list, so that polling can skip hosts that haven't changed."""

    def __init__(self, spec: ListSpec) -> None:
        self._spec = spec
        self._entries: dict[int, _Entry] = {}

    def lookup(
        self, members: Iterable[Member], now_s: float
    ) -> tuple[list[Member], list[tuple[Member, OwnListResponse]]]:
        """Returns (due, cached): the members that must be polled, and the other members' responses with updated ages."""
        self._entries = {node: entry for node, entry in self._entries.items() if now_s < entry.at_s + TTL_S}
        due = []
        cached = []
        for member in members:
            entry = self._entries.get(member.id)
            if entry is None or entry.change_key != member.change_key:
                due.append(member)
            else:
                elapsed_ms = round((now_s - entry.at_s) * 1000)
                rows = [_with_added_age(row, elapsed_ms) for row in rows_of(entry.response)]
                cached.append((member, entry.response | {"rows": rows}))
        return due, cached

    def store(self, responses: Iterable[tuple[Member, OwnListResponse]], polled_s: float) -> None:
        """Caches the responses of hosts that have neither a recent change nor a problem."""
        for member, response in responses:
            if polled_s > member.received + SETTLE_S and self._is_healthy(response):
                self._entries[member.id] = _Entry(member.change_key, polled_s, response)

    def _is_healthy(self, response: OwnListResponse) -> bool:
        problems = (problem for row in rows_of(response) for problem in self._spec.problems(row))
        is_complete = all(source.get("is_absent") for source in rows_of(response, UNREAD))
        return is_complete and all(
            problem.is_event or (problem.rank <= Rank.NOTE and problem.is_current) for problem in problems
        )


def _with_added_age(row: Row, elapsed_ms: int) -> Row:
    aged = row.copy()
    for key in AGE_KEYS:
        age_ms = row.get(key)
        if isinstance(age_ms, int):
            aged[key] = age_ms + elapsed_ms
    return aged
