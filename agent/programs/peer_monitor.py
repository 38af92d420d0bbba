"""Samples the round-trip time, health and state of peers for the node loop.

Each tick samples the members that changed, plus a round-robin batch that grows with the time since the last tick.
Samples expire, so every member is sampled repeatedly. In a very large mesh, healthy members are sampled less often and
count as unknown in between. Unhealthy members are always sampled before their sample expires.
"""

import time
from collections.abc import Callable, Iterator, Mapping

from agent.programs.reconciler.inputs import Health, Id, PeerState
from agent.programs.reconciler.peer_state import pool_health
from agent.programs.reconciler.tuning import EngineConfig
from agent.protocol.maintenance_state import MaintenanceState
from discovery.bounded_dict import DEFAULT_MAX_SIZE
from discovery.lifecycle import State
from discovery.member import Member

MIN_PER_TICK = 8
"""Minimum number of members to sample per tick."""
MAX_HEALTHY_PER_TICK = 40
"""Maximum number of healthy members to sample per normal tick interval."""
ROUND_TICKS = 40
"""Number of normal tick intervals in which to sample every member once: two thirds of a sample's lifetime."""
SAMPLE_MAX_AGE_S = 30.0
_MAINTENANCE = {state.value: state for state in MaintenanceState}


def peer_state(member: Member) -> PeerState:
    """Converts a member's gossip record to the engine's `PeerState`."""
    record = member.record
    maintenance = _MAINTENANCE.get(record.maintenance, MaintenanceState.ACTIVE)
    return PeerState(member.id, record.takes_no_replicas, member.state is State.DRAINING, maintenance)


class PeerMonitor:
    """Samples the round-trip time, health and state of peers each time the node loop polls for them.

    The gossip layer adds the ids of changed members to the set `changed_members`. `waiting_ms(node)` returns the time by
    which a node's response is overdue.
    """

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
        self._queue: list[int] = []
        self._unhealthy: set[int] = set()
        """Members that were unhealthy at their last sample."""
        self._unhealthy_queue: list[int] = []
        self._chosen: list[Member] = []
        self._chosen_at = time.monotonic()
        self._published: dict[int, PeerState] = {}
        """The last state sent to the engine for each peer. Retained after a peer leaves, to detect a change when it
        returns.
        """

    def states(self) -> Iterator[PeerState]:
        """Yields the cordon, drain and maintenance state of each sampled member whose state has changed."""
        for member in self._chosen:
            state = peer_state(member)
            if self._published.get(member.id, PeerState(member.id)) != state:
                yield state
                self._published[member.id] = state
        if len(self._published) > DEFAULT_MAX_SIZE:
            for gone in self._published.keys() - self._members.keys():
                yield PeerState(gone)
                del self._published[gone]

    def rtts(self) -> Iterator[tuple[Id, float]]:
        """Yields (node id, round-trip time in ms) for the sampled members that responded recently.

        In each tick the engine calls this method before `healths` and `states`, so it also chooses the members that all
        three report on.
        """
        self._choose()
        oldest = time.monotonic() - SAMPLE_MAX_AGE_S
        for member in self._chosen:
            rtt_s = None if member.is_rtt_provisional else member.rtt_s
            if rtt_s is not None and member.last_seen > oldest and member.present:
                yield member.id, rtt_s * 1000

    def healths(self) -> Iterator[tuple[Id, Health, str]]:
        """Yields (node id, health, reason) for this tick's sampled members."""
        for member in self._chosen:
            health, reason = self._health(member)
            if health is not Health.HEALTHY:
                self._unhealthy.add(member.id)
            elif self._unhealthy:
                self._unhealthy.discard(member.id)
            yield member.id, health, reason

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
        members = self._members
        now = time.monotonic()
        ticks = min(
            ROUND_TICKS, max(1, round(1000 * (now - self._chosen_at) / self._config.tick_interval_ms))
        )
        self._chosen_at = now
        chosen = set(self._changed_members)
        self._changed_members.clear()
        if len(members) <= MIN_PER_TICK:
            chosen.update(members)
        else:
            self._queue = self._queue or list(members)
            batch_size = ticks * min(MAX_HEALTHY_PER_TICK, len(members) // ROUND_TICKS + 1)
            _take_next(self._queue, batch_size, chosen)
            if self._unhealthy:
                self._unhealthy_queue = self._unhealthy_queue or list(self._unhealthy)
                _take_next(self._unhealthy_queue, ticks * (len(self._unhealthy) // ROUND_TICKS + 1), chosen)
        self._unhealthy -= chosen - members.keys()
        self._chosen = [members[node] for node in chosen if node in members]


def _take_next(queue: list[int], count: int, chosen: set[int]) -> None:
    """Moves `count` member ids, but at least MIN_PER_TICK, from the end of `queue` to `chosen`."""
    count = max(MIN_PER_TICK, count)
    chosen.update(queue[-count:])
    del queue[-count:]
