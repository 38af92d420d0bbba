"""Rebalancing by score: chooses the holder of a chain to move, slowly enough not to oscillate.

A chain is rebalanced if its worst holder is below the floor, another node is better by more than the gap, and the last
move is long enough ago. Nodes without a score, or with NaN, are ignored. A node on the avoid list scores 0 if it holds
the chain, and can't be chosen if it doesn't, whatever the scorer returns.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from agent.programs.reconciler.inputs import Id, by_id
from agent.programs.reconciler.tuning import EngineConfig


def adjust_scores(
    scores: Mapping[str, float], holders: Collection[Id], avoided: frozenset[Id]
) -> Mapping[str, float]:
    """Returns the scores, corrected by the avoid list."""
    if not avoided:
        return scores
    names = {str(node) for node in avoided}
    kept = {node: score for node, score in scores.items() if node not in names}
    return kept | {str(node): 0.0 for node in holders if node in avoided}


def lowest_scored(holders: Collection[Id], scores: Mapping[str, float]) -> tuple[Id, float] | None:
    """Returns the holder with the lowest score, or the lowest id among equal ones; None if no holder has a score."""
    found: Id | None = None
    lowest = 0.0
    for node in holders:
        score = scores.get(str(node))
        if score is None or score != score:
            continue
        if found is None or score < lowest or (score == lowest and by_id(node) < by_id(found)):
            found, lowest = node, score
    return None if found is None else (found, lowest)


def best_alternative(holders: Collection[Id], scores: Mapping[str, float]) -> float | None:
    """Returns the highest score of a node that doesn't hold the chain. The scorer leaves out nodes that may not."""
    held = {str(node) for node in holders}
    return max((score for node, score in scores.items() if node not in held and score == score), default=None)


def choose_victim(
    holders: Collection[Id],
    scores: Mapping[str, float],
    last_rebalance_ms: int | None,
    now_ms: int,
    config: EngineConfig,
) -> Id | None:
    """Returns the holder to evict, or None."""
    if last_rebalance_ms is not None and now_ms - last_rebalance_ms < config.rebalance_cooldown_ms:
        return None
    graded = lowest_scored(holders, scores)
    if graded is None or not graded[1] < config.score_floor:
        return None
    best = best_alternative(holders, scores)
    if best is None or not best > graded[1] + config.score_gap:
        return None
    return graded[0]
