"""Tracks which nodes store each replicated log (chain) and artifact, and each log's leader and node scores."""

import math
from collections.abc import Mapping

from msgspec import UnsetType

from agent.programs.reconciler.inputs import (
    Blob,
    Id,
    LocalReplicaIntent,
    PlacementIntent,
    ReplicaLeader,
    ReplicaUpdate,
    Scores,
)
from agent.programs.reconciler.state import Chain, EngineState


def fold_replica_update(state: EngineState, event: ReplicaUpdate) -> None:
    """Records that a node has added or deleted a replica of a chain, and marks the actions that requested it as complete."""
    key = event.chain
    holder = event.holder
    chain = state.chain(key)
    is_change = (holder in chain.holders) is (event.change == "removed")
    if is_change:
        if event.change == "added":
            chain.holders.add(holder)
            state.held_by.setdefault(holder, set()).add(key)
        else:
            chain.holders.discard(holder)
            chain.pending = False
            held = state.held_by[holder]
            held.discard(key)
            if not held:
                del state.held_by[holder]
            if holder == state.this_node and state.desired.local.get(key) == "hold":
                # This node didn't drop its copy, so a newer version must have superseded it.
                chain.overtaken_ms = state.now_ms
        state.clear_in_flight(("request_placement", key))
        state.clear_in_flight(("request_eviction", key))
        if holder == state.this_node:
            state.clear_in_flight(("pull_replica", key))
            state.clear_in_flight(("drop_replica", key))
    if not isinstance(event.leader, UnsetType):
        _set_leader(state, key, chain, event.leader)
    _mark_changed_or_delete(state, key, chain)


def fold_leader(state: EngineState, event: ReplicaLeader) -> None:
    chain = state.chain(event.chain)
    _set_leader(state, event.chain, chain, event.leader)
    _mark_changed_or_delete(state, event.chain, chain)


def _set_leader(state: EngineState, key: Id, chain: Chain, node: Id | None) -> None:
    chain.leader = node
    if node is not None and node == state.this_node:
        state.led.add(key)
    else:
        state.led.discard(key)


def _mark_changed_or_delete(state: EngineState, key: Id, chain: Chain) -> None:
    mark_changed(state, key)
    if chain.empty:
        del state.chains[key]


def fold_placement_intent(state: EngineState, event: PlacementIntent) -> None:
    """Sets a chain's desired number of replicas. A change stops tracking earlier requests to add or remove replicas."""
    if state.desired.set_placement_intent(event):
        state.clear_in_flight(("request_placement", event.chain))
        state.clear_in_flight(("request_eviction", event.chain))
        mark_changed(state, event.chain)


def fold_local_intent(state: EngineState, event: LocalReplicaIntent) -> None:
    """Sets whether this node should store a replica. A change stops tracking any earlier download or deletion of it."""
    intent = None if event.intent == "none" else event.intent
    if state.desired.set_local_intent(event.chain, intent):
        on_local_intent_change(state, event.chain)


def on_local_intent_change(state: EngineState, key: Id) -> None:
    """Lets the next reconcile pass act on a changed decision to store or delete this node's replica.

    An earlier download or deletion of that replica no longer counts as in flight.
    """
    state.clear_in_flight(("pull_replica", key))
    state.clear_in_flight(("drop_replica", key))
    mark_changed(state, key)


def mark_changed(state: EngineState, key: Id) -> None:
    """Marks a replicated log as changed, so that the next reconcile pass and the next snapshot examine it."""
    state.work.chains.add(key)
    state.changed.add("replicas")
    state.changed_chains.add(key)


def fold_blob(state: EngineState, event: Blob) -> None:
    """Records that a node has added or deleted a copy of an artifact, and marks the artifact's migration as complete."""
    key = event.blob
    holder = event.holder
    holders = state.blobs.get(key, frozenset())
    if (holder in holders) is (event.change == "added"):
        return
    holders = holders | {holder} if event.change == "added" else holders - {holder}
    if holders:
        state.blobs[key] = holders
    else:
        state.blobs.pop(key, None)
    if state.this_node in holders:
        state.local_blobs.add(key)
    else:
        state.local_blobs.discard(key)
    state.clear_in_flight(("migrate_blob", key))
    if state.draining:
        state.changed.update(("local", "local_maintenance"))


def fold_scores(state: EngineState, event: Scores) -> None:
    """Replaces the scores that rate how suitable each node is for storing a replicated log."""
    set_scores(state, str(event.chain), event.scores)


def set_scores(state: EngineState, chain: str, scores: Mapping[str, float | None]) -> None:
    """Stores how suitable each node is for storing the replicated log `chain`.

    `chain` and the keys of `scores` are ids converted to text. Scores of None or NaN are unknown, and are dropped.
    """
    valid = {node: value for node, value in scores.items() if value is not None and not math.isnan(value)}
    if valid == state.scores.get(chain, {}):
        return
    if valid:
        state.scores[chain] = valid
    else:
        state.scores.pop(chain, None)
    state.work.chains.update(ids_with_text(chain))


def ids_with_text(text: str) -> list[Id]:
    """Returns every id whose `str()` is `text`. For example, `"7"` gives `["7", 7]`."""
    ids: list[Id] = [text]
    if text.removeprefix("-").isdigit() and text.isascii() and len(text) < 40 and str(int(text)) == text:
        ids.append(int(text))
    return ids


def invalidate_placement(state: EngineState) -> None:
    """Resets the placement scores, pending requests and rebalance cooldown of the chains that this node manages."""
    for key in state.led:
        chain = state.chains[key]
        chain.last_rebalance_ms = None
        chain.pending = False
        state.clear_in_flight(("request_placement", key))
        state.clear_in_flight(("request_eviction", key))
        state.scores.pop(str(key), None)
        mark_changed(state, key)
