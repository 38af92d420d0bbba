"""Explains actions about replicas and peers in words: what moves, from where, and why.

An action has no reason of its own. The reason is in the state in which the action was emitted, and only there.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from agent.programs.reconciler.actions import Action, MarkAvoid, MigrateBlob, PullReplica, RequestEviction
from agent.programs.reconciler.inputs import Id
from agent.programs.reconciler.rebalance import best_alternative
from agent.programs.reconciler.state import EngineState


class ExplainedAction(msgspec.Struct, frozen=True):
    """An event about an action: its kind, its target and its reason."""

    kind: str
    target: str
    reason: str


def explain(state: EngineState, action: Action, name_of: Callable[[Id], str]) -> ExplainedAction | None:
    """Returns the event for an action. Returns None for daemons and maintenance, which have their own events, and for
    actions that may have to wait for others (a drop, one more holder): those are reported when they are done."""
    match action:
        case RequestEviction(chain=chain, victim=victim, by_score=True):
            return ExplainedAction(
                "placement.moved",
                str(chain),
                f"moved off {name_of(victim)}: {_score_text(state, chain, victim)}",
            )
        case RequestEviction(chain=chain, victim=victim):
            return ExplainedAction(
                "placement.evicted",
                str(chain),
                f"copy on {name_of(victim)} removed: {_holder_text(state, chain)}",
            )
        case PullReplica(chain=chain, source=source):
            return ExplainedAction("placement.pulled", str(chain), f"copied from {name_of(source)}")
        case MigrateBlob(blob=blob, receiver=receiver):
            return ExplainedAction(
                "placement.migrated", str(blob), f"copied to {name_of(receiver)}: only this node had it"
            )
        case MarkAvoid(peer=peer, reason=reason):
            return ExplainedAction("placement.avoided", name_of(peer), reason)
    return None


def _holder_text(state: EngineState, chain: Id) -> str:
    """Returns text like `4 copies, 3 wanted`."""
    known = state.chains.get(chain)
    holders = known.holders - state.uncounted if known is not None else frozenset()
    wanted = state.desired.counts.get(chain)
    return f"{len(holders)} copies" + ("" if wanted is None else f", {wanted} wanted")


def _score_text(state: EngineState, chain: Id, victim: Id) -> str:
    """Returns why the scheduler moves a replica: the avoid list, or the score compared with the best other node."""
    if (avoided := state.avoid.get(victim)) is not None:
        return f"it is avoided, {avoided.reason}"
    scores, known = state.scores.get(str(chain), {}), state.chains.get(chain)
    mine, best = scores.get(str(victim)), best_alternative(known.holders if known else (), scores)
    if mine is None or best is None:
        return "another node is a better place"
    return f"it scores {mine:.2f}, the best other node {best:.2f}"
