"""Chooses which replica of a chain to move to a better node.

A replica moves if its holder scores below `score_floor`, another node scores more than `score_gap` higher, and the
cooldown since the last move has passed. The gap and the cooldown prevent oscillation. Missing and NaN scores are
ignored. An avoided node scores 0 as a holder, and is never a destination.
"""

from collections.abc import Collection, Mapping
from math import isnan

from agent.programs.reconciler.inputs import Id, by_id
from agent.programs.reconciler.tuning import EngineConfig


def adjust_scores(
    scores: Mapping[str, float], holders: Collection[Id], avoided: frozenset[Id]
) -> Mapping[str, float]:
    """Returns the placement scores, changed so that replicas move away from the `avoided` nodes.

    An avoided node that stores a replica (is in `holders`) scores 0. Other avoided nodes are omitted, so that they
    can't become a destination.
    """
    if not avoided:
        return scores
    names = {str(node) for node in avoided}
    remaining = {node: score for node, score in scores.items() if node not in names}
    return remaining | {str(node): 0.0 for node in holders if node in avoided}


def lowest_scored(holders: Collection[Id], scores: Mapping[str, float]) -> tuple[Id, float] | None:
    """Returns the holder with the lowest score, or the lowest id among equal ones; None if no holder has a score."""
    worst: Id | None = None
    lowest = 0.0
    for node in holders:
        score = scores.get(str(node))
        if score is None or isnan(score):
            continue
        if worst is None or score < lowest or (score == lowest and by_id(node) < by_id(worst)):
            worst = node
            lowest = score
    return None if worst is None else (worst, lowest)


def best_alternative(holders: Collection[Id], scores: Mapping[str, float]) -> float | None:
    """Returns the highest score among the nodes that don't hold the chain, or None if there is no such node."""
    held = {str(node) for node in holders}
    candidates = (score for node, score in scores.items() if node not in held and not isnan(score))
    return max(candidates, default=None)


def choose_victim(
    holders: Collection[Id],
    scores: Mapping[str, float],
    last_rebalance_ms: int | None,
    now_ms: int,
    config: EngineConfig,
) -> Id | None:
    """Returns the node whose replica should move to a better node, or None if none should move now.

    The lowest-scoring holder is chosen if it scores below `score_floor`, another node beats it by more than
    `score_gap`, and the cooldown since the last move has passed.
    """
    if last_rebalance_ms is not None and now_ms - last_rebalance_ms < config.rebalance_cooldown_ms:
        return None
    worst = lowest_scored(holders, scores)
    if worst is None:
        return None
    victim, score = worst
    if score < config.score_floor:
        best = best_alternative(holders, scores)
        if best is not None and best > score + config.score_gap:
            return victim
    return None
