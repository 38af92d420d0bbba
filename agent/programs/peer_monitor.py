"""Monitor of the other members for the engine: each tick samples the members that changed, and a share of the others.
The share grows with the time since the last tick.

Samples expire in the engine, so every member is sampled again and again. In a mesh so large that this costs too much,
healthy members are sampled less often, and count as unknown in between. Unhealthy members are always sampled in time.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping

from agent.programs.copies.member_fitness import peer_state
from agent.programs.reconciler.inputs import Health, Id, PeerState
from agent.programs.reconciler.peer_state import pool_health
from agent.programs.reconciler.tuning import EngineConfig
from discovery.bounded_dict import NOTES_MAX
from discovery.lifecycle import State
from discovery.member import Member

MIN_PER_TICK = 8
"""Members sampled at every tick at least, or all if the mesh has fewer."""
MAX_HEALTHY_PER_TICK = 40
"""Healthy members sampled at every tick of a busy node at most."""
ROUND_TICKS = 40
"""Ticks of a busy node in which every member is sampled once: two thirds of the lifetime of a sample."""
SAMPLE_MAX_AGE_S = 30.0


class PeerMonitor:
    """Probes for the engine's loop. `news` collects the ids of changed members (`Swim.news`). `waiting_ms(node)`: how long
    an answer on the links to that node is overdue."""

    def __init__(
        self,
        members: Mapping[int, Member],
        changed_members: set[int],
        waiting_ms: Callable[[int], int | None],
        config: EngineConfig | None = None,
    ) -> None:
        self._members = members
        self._waiting_ms = waiting_ms
        self._config = config or EngineConfig()
        self._changed_members = changed_members
        self._turn: list[int] = []
        self._unhealthy: set[int] = set()
        """Members that were unhealthy at their last sample."""
        self._unhealthy_turn: list[int] = []
        self._chosen: list[Member] = []
        self._chosen_at = time.monotonic()
        self._published: dict[int, PeerState] = {}
        """The state that the engine has of each peer. It outlasts the member, which may come back with another one."""

    def states(self) -> Iterator[PeerState]:
        """Yields the state that members report about themselves, if placement needs it and it changed. A draining holder
        no longer counts from then on."""
        for member in self._chosen:
            state = peer_state(member)
            if self._published.get(member.id, PeerState(member.id)) != state:
                yield state
                self._published[member.id] = state
        if len(self._published) > NOTES_MAX:
            for gone in self._published.keys() - self._members.keys():
                yield PeerState(gone)
                del self._published[gone]

    def rtts(self) -> Iterator[tuple[Id, float]]:
        """Yields round trips to members that answered recently. The loop polls this probe first in a tick, so it chooses
        the members for all three."""
        self._choose()
        oldest = time.monotonic() - SAMPLE_MAX_AGE_S
        for member in self._chosen:
            rtt_s = None if member.rtt_rough else member.rtt_s
            if rtt_s is not None and member.last_seen > oldest and member.present:
                yield member.id, rtt_s * 1000

    def healths(self) -> Iterator[tuple[Id, Health, str]]:
        """Yields the health of the chosen members, as gossip and their links see it."""
        for member in self._chosen:
            health, why = self._health(member)
            if health is not Health.HEALTHY:
                self._unhealthy.add(member.id)
            elif self._unhealthy:
                self._unhealthy.discard(member.id)
            yield member.id, health, why

    def _health(self, member: Member) -> tuple[Health, str]:
        link_age_ms = self._waiting_ms(member.id)
        suspected = member.suspect_since is not None
        health = pool_health(member.state.word, suspected, link_age_ms, self._config)
        if member.state is State.DEAD:
            return health, member.evidence.value if member.evidence else "dead"
        if health is Health.HEALTHY:
            return health, ""
        return health, "suspected" if suspected else f"link silent for {link_age_ms} ms"

    def _choose(self) -> None:
        """Chooses the members to sample in this tick."""
        members, now = self._members, time.monotonic()
        ticks = min(
            ROUND_TICKS, max(1, round(1000 * (now - self._chosen_at) / self._config.tick_interval_ms))
        )
        self._chosen_at = now
        chosen = set(self._changed_members)
        self._changed_members.clear()
        if len(members) <= MIN_PER_TICK:
            chosen.update(members)
        else:
            self._turn = self._turn or list(members)
            share = ticks * min(MAX_HEALTHY_PER_TICK, len(members) // ROUND_TICKS + 1)
            _take_next(self._turn, share, chosen)
            if self._unhealthy:
                self._unhealthy_turn = self._unhealthy_turn or list(self._unhealthy)
                _take_next(self._unhealthy_turn, ticks * (len(self._unhealthy) // ROUND_TICKS + 1), chosen)
        self._unhealthy -= chosen - members.keys()
        self._chosen = [members[node] for node in chosen if node in members]


def _take_next(turn: list[int], count: int, chosen: set[int]) -> None:
    """Moves the next members of a round from `turn` to `chosen`."""
    count = max(MIN_PER_TICK, count)
    chosen.update(turn[-count:])
    del turn[-count:]
