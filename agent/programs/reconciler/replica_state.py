"""State of chains and artifacts: their holders, leaders and scores, as far as this node knows."""

from __future__ import annotations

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
    """Adds or removes a holder. Either ends pending requests for the chain; a change of this node ends its pull or drop."""
    key, holder = event.chain, event.holder
    chain = state.chain(key)
    moved = (holder in chain.holders) is (event.change == "removed")
    if moved:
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
    """Sets the leader of a chain."""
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
    state.work.chains.add(key)
    state.changed.add("replicas")
    state.changed_chains.add(key)
    if chain.empty:
        del state.chains[key]


def fold_placement_intent(state: EngineState, event: PlacementIntent) -> None:
    """Sets the wanted number of holders of a chain; a change allows new requests."""
    if state.desired.set_placement_intent(event):
        state.clear_in_flight(("request_placement", event.chain))
        state.clear_in_flight(("request_eviction", event.chain))
        mark_changed(state, event.chain)


def fold_local_intent(state: EngineState, event: LocalReplicaIntent) -> None:
    """Sets whether this node shall hold a chain; a change allows new actions."""
    if state.desired.set_local_replica_intent(event):
        on_local_intent_change(state, event.chain)


def on_local_intent_change(state: EngineState, key: Id) -> None:
    """Allows new actions after the local intent for a chain changed."""
    state.clear_in_flight(("pull_replica", key))
    state.clear_in_flight(("drop_replica", key))
    mark_changed(state, key)


def mark_changed(state: EngineState, key: Id) -> None:
    """Marks a chain for the next pass and the next snapshot."""
    state.work.chains.add(key)
    state.changed.add("replicas")
    state.changed_chains.add(key)


def fold_blob(state: EngineState, event: Blob) -> None:
    """Adds or removes a holder of an artifact; either ends its migration."""
    key, holder = event.blob, event.holder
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
    """Replaces the scores of a chain."""
    set_scores(state, str(event.chain), event.scores)


def set_scores(state: EngineState, text: str, found: Mapping[str, float | None]) -> None:
    """Sets the scores of a chain; chain and nodes are ids as text. NaN counts as unknown."""
    known = {node: value for node, value in found.items() if value is not None and not math.isnan(value)}
    if known == state.scores.get(text, {}):
        return
    if known:
        state.scores[text] = known
    else:
        state.scores.pop(text, None)
    state.work.chains.update(ids_with_text(text))


def ids_with_text(text: str) -> list[Id]:
    """Returns the ids with this text: the string itself, and the number if the text is its normal form."""
    found: list[Id] = [text]
    if text.removeprefix("-").isdigit() and text.isascii() and len(text) < 40 and str(int(text)) == text:
        found.append(int(text))
    return found


def invalidate_placement(state: EngineState) -> None:
    """Resets the cooldown, requests and scores of every chain led here."""
    for key in state.led:
        chain = state.chains[key]
        chain.last_rebalance_ms, chain.pending = None, False
        state.clear_in_flight(("request_placement", key))
        state.clear_in_flight(("request_eviction", key))
        state.scores.pop(str(key), None)
        mark_changed(state, key)
