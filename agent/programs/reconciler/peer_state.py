"""Applies events about peers to the engine's state: round-trip time, health, and whether they accept work.

A peer that is unreachable for a minute is declared dead. Its health samples may expire sooner, if gossip drops the
peer. So for a peer that stores replicas, the time at which it became unreachable is kept separately.
"""

import logging
import math

import msgspec

from agent.programs.reconciler.inputs import Health, Id, NodeHealth, PeerState, RttSample
from agent.programs.reconciler.state import DEFAULT_MIRROR, EngineState, PeerHealth, Rtt
from agent.programs.reconciler.tuning import EngineConfig
from agent.protocol.maintenance_state import MaintenanceState

logger = logging.getLogger(__name__)


def fold_rtt_sample(state: EngineState, event: RttSample) -> None:
    """Stores a peer's latest round-trip time. Ignores invalid values."""
    peer = event.peer
    rtt_ms = event.rtt_ms
    if peer == state.this_node or rtt_ms is None or not 0 <= rtt_ms < math.inf:
        return
    # Reinserting keeps the samples ordered by time, which `expire_samples` relies on.
    state.rtt.pop(peer, None)
    state.rtt[peer] = Rtt(float(rtt_ms), state.now_ms)
    state.work.peers.add(peer)
    if rtt_ms > state.config.degraded_rtt_ms and peer not in state.avoid:
        state.work.chains.update(state.led)
    state.changed.add("peers")
    state.changed_peers.add(peer)


def fold_node_health(state: EngineState, event: NodeHealth) -> None:
    """Stores the health of a peer. A peer is unreachable from the first sample that says so until one says otherwise."""
    peer = event.peer
    if peer == state.this_node:
        return
    state.health.pop(peer, None)
    state.health[peer] = PeerHealth(event.health, event.reason, state.now_ms)
    state.changed.add("peers")
    state.changed_peers.add(peer)
    if event.health is Health.UNREACHABLE:
        state.unreachable.add(peer)
        if peer not in state.unreachable_since:
            state.unreachable_since[peer] = state.now_ms
            state.set_timer(state.now_ms + state.config.dead_after_ms, "dead", peer)
    elif state.unreachable_since.pop(peer, None) is not None:
        state.unreachable.discard(peer)
        state.dead.discard(peer)
        state.update_counted(peer)


def expire_samples(state: EngineState) -> None:
    """Deletes expired samples. They are ordered by time, so the oldest come first."""
    oldest_ms = state.now_ms - state.config.sample_ttl_ms
    for table in (state.rtt, state.health):
        while table:
            peer = next(iter(table))
            if table[peer].at_ms >= oldest_ms:
                break
            del table[peer]
            state.changed.add("peers")
            state.changed_peers.add(peer)
            if table is state.health:
                _forget_unreachable(state, peer)


def _forget_unreachable(state: EngineState, peer: Id) -> None:
    state.unreachable.discard(peer)
    if peer in state.held_by:
        return  # a holder that has vanished must still be declared dead
    if state.unreachable_since.pop(peer, None) is not None:
        state.dead.discard(peer)
        state.update_counted(peer)


def on_dead_timer(state: EngineState, peer: Id) -> None:
    """Marks a peer as dead if it has been unreachable for long enough."""
    since_ms = state.unreachable_since.get(peer)
    if since_ms is not None and state.now_ms - since_ms >= state.config.dead_after_ms:
        logger.debug("peer %s: unreachable for too long, so its replicas no longer count", peer)
        state.dead.add(peer)
        state.update_counted(peer)


def uncounted_in_ms(state: EngineState, peer: Id) -> int | None:
    """Returns the time until an unreachable peer is declared dead, and its replicas are treated as missing.

    Returns 0 if that time has passed, and None for a reachable peer.
    """
    since_ms = state.unreachable_since.get(peer)
    return None if since_ms is None else max(0, since_ms + state.config.dead_after_ms - state.now_ms)


def update_mirror(state: EngineState, peer: Id, **fields: bool | MaintenanceState) -> None:
    """Updates this node's view of a peer's cordon, drain or maintenance state."""
    before = state.mirrors.get(peer, DEFAULT_MIRROR)
    after = msgspec.structs.replace(before, **fields)
    if after == before:
        return
    if after == DEFAULT_MIRROR:
        del state.mirrors[peer]
    else:
        state.mirrors[peer] = after
    state.changed.add("peers")
    state.changed_peers.add(peer)
    state.update_counted(peer)


def fold_peer_state(state: EngineState, event: PeerState) -> None:
    """Stores the cordon, drain and maintenance state that a peer reported."""
    if event.peer != state.this_node:
        update_mirror(
            state,
            event.peer,
            cordoned=event.cordoned,
            drained=event.draining,
            maintenance=event.maintenance,
        )


def clear_avoid_list(state: EngineState) -> None:
    """Empties the list of slow peers to avoid, and deletes their round-trip samples so that they are measured again."""
    for peer in state.avoid:
        if state.rtt.pop(peer, None) is not None:
            state.changed.add("peers")
            state.changed_peers.add(peer)
    if state.avoid:
        state.avoid.clear()
        mark_avoid_list_changed(state)


def mark_avoid_list_changed(state: EngineState) -> None:
    """Schedules a review of replica placement after the list of slow peers to avoid has changed.

    The next reconcile pass then examines every replicated log that this node leads.
    """
    state.changed.add("avoid_list")
    state.work.chains.update(state.led)


def link_health(age_ms: int, config: EngineConfig) -> Health:
    """Returns a peer's health, judged by the time since the last message on the connection to it."""
    if age_ms > config.link_unreachable_ms:
        return Health.UNREACHABLE
    return Health.DEGRADED if age_ms > config.link_degraded_ms else Health.HEALTHY


def pool_health(state_word: str, suspected: bool, link_age_ms: int | None, config: EngineConfig) -> Health:
    """Returns the worse of a peer's health according to gossip and according to its connection, if it has one.

    A peer that gossip reports as dead is unreachable, and a suspected peer is degraded.
    """
    if state_word == "dead":
        return Health.UNREACHABLE
    link = Health.HEALTHY if link_age_ms is None else link_health(link_age_ms, config)
    if link is Health.HEALTHY and suspected:
        return Health.DEGRADED
    return link
