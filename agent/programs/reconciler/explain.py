"""Describes replica and peer actions for the event log.

Actions don't carry their reason, so it is derived from the engine's state.
"""

from collections.abc import Callable

import msgspec

from agent.programs.reconciler.actions import Action, MarkAvoid, MigrateBlob, PullReplica, RequestEviction
from agent.programs.reconciler.inputs import Id
from agent.programs.reconciler.rebalance import best_alternative
from agent.programs.reconciler.state import EngineState


class ExplainedAction(msgspec.Struct, frozen=True):
    """An entry for the event log that says which action the engine took, on which target, and why."""

    kind: str
    target: str
    reason: str


def explain(state: EngineState, action: Action, name_of: Callable[[Id], str]) -> ExplainedAction | None:
    """Returns the event log entry for a dispatched action, or None if the action is logged elsewhere.

    Daemons and maintenance have their own events. Replica deletions and requests for new replicas may have to wait for
    other nodes, so they are logged on completion.
    """
    match action:
        case RequestEviction(chain=chain, victim=victim, by_score=True):
            reason = f"moved off {name_of(victim)}: {_score_text(state, chain, victim)}"
            return ExplainedAction("placement.moved", str(chain), reason)
        case RequestEviction(chain=chain, victim=victim):
            reason = f"copy on {name_of(victim)} removed: {_holder_text(state, chain)}"
            return ExplainedAction("placement.evicted", str(chain), reason)
        case PullReplica(chain=chain, source=source):
            return ExplainedAction("placement.pulled", str(chain), f"copied from {name_of(source)}")
        case MigrateBlob(blob=blob, receiver=receiver):
            reason = f"copied to {name_of(receiver)}: only this node had it"
            return ExplainedAction("placement.migrated", str(blob), reason)
        case MarkAvoid(peer=peer, reason=reason):
            return ExplainedAction("placement.avoided", name_of(peer), reason)
    return None


def _holder_text(state: EngineState, chain: Id) -> str:
    """Returns text like `4 copies, 3 wanted`."""
    chain_state = state.chains.get(chain)
    holders = chain_state.holders - state.uncounted if chain_state is not None else frozenset()
    wanted = state.desired.counts.get(chain)
    return f"{len(holders)} copies" + ("" if wanted is None else f", {wanted} wanted")


def _score_text(state: EngineState, chain: Id, victim: Id) -> str:
    """Returns the event log's explanation for moving a replica away from the node `victim`.

    Either the node is being avoided, or its placement score is low: "it scores 0.20, the best other node 0.90".
    """
    avoided = state.avoid.get(victim)
    if avoided is not None:
        return f"it is avoided, {avoided.reason}"
    scores = state.scores.get(str(chain), {})
    chain_state = state.chains.get(chain)
    victim_score = scores.get(str(victim))
    best = best_alternative(chain_state.holders if chain_state else (), scores)
    if victim_score is None or best is None:
        return "another node is a better place"
    return f"it scores {victim_score:.2f}, the best other node {best:.2f}"
