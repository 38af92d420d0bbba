"""Compares the actual state with the desired state, and returns the actions that close the difference.

The rules in `RULES` run in a fixed order. Each is a pure function that takes a `ReconcileContext` and yields the
actions for one concern, sorted by id. `reconcile` returns the same actions until `write_back` marks them as in flight.

An incremental pass gives the same result as a full pass, because the fold marks every id that changed or whose timer
is due.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from agent.programs.reconciler.actions import (
    Action,
    ApplyBackoff,
    CommitMaintenanceTransition,
    DropReplica,
    MarkAvoid,
    MigrateBlob,
    PullReplica,
    RequestEviction,
    RequestPlacement,
    StartDaemon,
    StopDaemon,
    key_of,
)
from agent.programs.reconciler.daemon_state import mark_for_pass
from agent.programs.reconciler.desired import Desired
from agent.programs.reconciler.inputs import Health, Id, by_id
from agent.programs.reconciler.maintenance import EXITING, RECOVERY, next_transition
from agent.programs.reconciler.peer_state import mark_avoid_list_changed
from agent.programs.reconciler.rebalance import adjust_scores, choose_victim, lowest_scored
from agent.programs.reconciler.state import AvoidEntry, Chain, Daemon, Emitted, EngineState, Work
from agent.programs.reconciler.tuning import EngineConfig


@dataclass(slots=True)
class ReconcileContext:
    """The input of each reconcile rule: the actual state, the desired state and the engine's settings.

    `now_ms` is the time of the last tick. `work` has the ids that changed since the last pass, or is None if the rule
    must examine everything.
    """

    actual: EngineState
    desired: Desired
    this_node: Id
    config: EngineConfig
    now_ms: int
    work: Work | None = None
    _excluded_nodes: frozenset[Id] | None = field(default=None, init=False)
    _avoided: frozenset[Id] | None = field(default=None, init=False)

    def select_chains(self, among: Collection[Id]) -> Collection[Id]:
        """Returns the chains in `among` that this pass must examine: the changed ones, or all in a full pass."""
        if self.work is None:
            return among
        return [key for key in self.work.chains if key in among]

    def excluded_nodes(self) -> frozenset[Id]:
        """Returns the nodes that must not get new replicas, because they are cordoned, draining, slow or unreachable."""
        if self._excluded_nodes is None:
            state = self.actual
            excluded = state.avoid.keys() | state.unreachable | state.dead
            excluded |= {node for node, mirror in state.mirrors.items() if mirror.cordoned or mirror.draining}
            if state.life.cordoned or state.draining:
                excluded.add(self.this_node)
            self._excluded_nodes = frozenset(excluded)
        return self._excluded_nodes

    def newly_slow_peers(self) -> frozenset[Id]:
        """Returns the peers whose round-trip time exceeds `degraded_rtt_ms`, and that aren't being avoided yet."""
        limit_ms = self.config.degraded_rtt_ms
        avoid = self.actual.avoid
        rtt = self.actual.rtt
        peers: Iterable[Id] = rtt if self.work is None else self.work.peers & rtt.keys()
        return frozenset(peer for peer in peers if rtt[peer].rtt_ms > limit_ms and peer not in avoid)

    def adjusted_scores(self, scores: Mapping[str, float], holders: Collection[Id]) -> Mapping[str, float]:
        """Returns the placement scores with slow peers penalised: 0 if they store a replica, and otherwise omitted."""
        if self._avoided is None:
            self._avoided = self.newly_slow_peers() | self.actual.avoid.keys()
        return adjust_scores(scores, holders, self._avoided)

    def counted_holders(self, chain: Chain) -> set[Id] | frozenset[Id]:
        """Returns the nodes whose replicas of a chain count towards its total: not dead, draining or in maintenance."""
        uncounted = self.actual.uncounted
        return chain.holders if uncounted.isdisjoint(chain.holders) else chain.holders - uncounted


type Rule = Callable[[ReconcileContext], Iterable[Action]]


# --- 1: daemons


def daemons(context: ReconcileContext) -> Iterator[Action]:
    """Yields the actions that start or stop daemons as the desired state requires, or report a restart delay."""
    state = context.actual
    work = context.work
    if work is None or work.all_daemons:
        keys: Collection[Id] = state.daemons.keys() | context.desired.daemons.keys()
    else:
        keys = work.daemons
    for key in sorted(keys, key=by_id):
        action = _daemon_action(context, key)
        if action is not None:
            yield action


def _daemon_action(context: ReconcileContext, key: Id) -> Action | None:
    daemon = context.actual.daemons.get(key)
    is_wanted = should_run(context, key, daemon)
    if is_wanted is None:
        return None
    if daemon is not None and daemon.running:
        # A restart is a stop now, and a start in a later pass.
        if not is_wanted or daemon.restart:
            return StopDaemon(key, _stop_deadline_ms(context, daemon))
        return None
    if not is_wanted:
        return None
    if daemon is None or daemon.backoff.may_start(context.now_ms):
        return StartDaemon(key)
    until_ms = daemon.backoff.until_ms
    if until_ms is not None and until_ms != daemon.applied_until_ms:  # report each backoff once
        return ApplyBackoff(key, until_ms)
    return None


def _stop_deadline_ms(context: ReconcileContext, daemon: Daemon) -> int:
    """Returns when to kill a daemon that won't stop: after its grace period, or at an earlier drain deadline."""
    grace_ms = context.config.stop_grace_ms if daemon.grace_ms is None else daemon.grace_ms
    empty_by_ms = context.actual.life.empty_by_ms
    end_by_ms = context.now_ms + grace_ms
    return end_by_ms if empty_by_ms is None else max(context.now_ms, min(end_by_ms, empty_by_ms))


def should_run(context: ReconcileContext, key: Id, daemon: Daemon | None) -> bool | None:
    """Returns True if a daemon should run on this node, False if it shouldn't, and None to leave it as it is.

    A cordon blocks daemons that haven't run since the cordon began. A node that is leaving or updating starts nothing,
    and its supervisor decides which daemons to stop.
    """
    state = context.actual
    if state.draining:
        # A drain stops all daemons, except those that keep running until another node takes them over.
        return None if state.overlaps(key) else False
    intent = context.desired.daemons.get(key)
    if intent is None:
        return None
    is_pinned_elsewhere = intent.node not in (None, context.this_node)
    # `held` is a reason why an otherwise wanted daemon must not run.
    if not intent.run or intent.held or is_pinned_elsewhere:
        return False
    if daemon is None or not daemon.running:
        if state.life.leaving is not None or state.life.update is not None:
            return None
        # The start is postponed during a cordon, and until the daemon's dependencies are healthy.
        if held_by_cordon(state, daemon) or waits_for(state, key, context.this_node) is not None:
            return None
    return True


def held_by_cordon(state: EngineState, daemon: Daemon | None) -> bool:
    """Returns True if a daemon doesn't start because of a cordon."""
    return state.life.cordoned and (daemon is None or not daemon.ran_since_cordon)


def waits_for(state: EngineState, key: Id, this_node: Id) -> Id | None:
    """Returns the daemon's first dependency (`after`) that should run on this node but isn't healthy yet, or None."""
    intents = state.desired.daemons
    if key not in intents:
        return None
    for dependency in intents[key].after:
        intent = intents.get(dependency)
        is_wanted_here = intent is not None and intent.run and intent.node in (None, this_node)
        if is_wanted_here and dependency != key:
            daemon = state.daemons.get(dependency)
            if daemon is None or not daemon.healthy:
                return dependency
    return None


# --- 2: local replicas


def local_replicas(context: ReconcileContext) -> Iterator[Action]:
    """Yields the actions that download or delete this node's replicas to match the desired state.

    During a drain, artifacts that only this node has are also copied to other nodes. A draining node still downloads
    the replicated logs assigned to it, because only a log's leader may change that assignment.
    """
    state = context.actual
    this_node = context.this_node
    intents = context.desired.local
    held = state.held_by.get(this_node, set())
    actions: list[Action] = []
    for key in context.select_chains(intents):
        if intents[key] == "drop":
            if key in held:
                actions.append(DropReplica(key))
        elif key not in held:
            chain = state.chains.get(key)
            if chain is not None and chain.holders:
                actions.append(PullReplica(key, pull_source(context, chain.holders), chain.overtaken_ms))
    yield from sorted(actions, key=_by_target)
    if state.draining and state.local_blobs:
        yield from migrations(context)


def pull_source(context: ReconcileContext, others: Collection[Id]) -> Id:
    """Chooses the node in `others` to download a replica from.

    Prefers nodes that are reachable and aren't avoided for being slow. Ties go to the lowest id.
    """
    state = context.actual
    preferred = [
        node
        for node in others
        if node not in state.avoid and node not in state.unreachable and node not in state.dead
    ]
    return min(preferred or others, key=by_id)


def migrations(context: ReconcileContext) -> Iterator[Action]:
    """Yields a migration for each local artifact that has no copy on another live, undrained node.

    Receivers are chosen round-robin, so that a drain doesn't fill a single node.
    """
    state = context.actual
    this_node = context.this_node
    sole_copies = [
        key
        for key in state.local_blobs
        if not any(node != this_node and node not in state.uncounted for node in state.blobs[key])
    ]
    if not sole_copies:
        return
    receivers = _receivers(context)
    for number, key in enumerate(sorted(sole_copies, key=by_id)):
        holders = state.blobs[key]
        eligible = [node for node in receivers if node not in holders] if len(holders) > 1 else receivers
        if eligible:
            yield MigrateBlob(key, eligible[number % len(eligible)])


def _receivers(context: ReconcileContext) -> list[Id]:
    """Returns the peers to which a draining node may copy its artifacts.

    Cordoned, draining, slow and unreachable peers are excluded. Uses the peers with a recent health or round-trip
    sample, and falls back to the peers that are known to store any replica or artifact.
    """
    state = context.actual
    excluded = context.excluded_nodes()
    reachable = {node for node, sample in state.health.items() if sample.health is not Health.UNREACHABLE}
    reachable.update(state.rtt)
    eligible = [node for node in reachable if node not in excluded and node != context.this_node]
    if not eligible:
        holders = set(state.held_by).union(*state.blobs.values())
        eligible = [node for node in holders if node not in excluded and node != context.this_node]
    return sorted(eligible, key=by_id)


# --- 3: counts


def replica_counts(context: ReconcileContext) -> Iterator[Action]:
    """Yields a request to add or remove one replica for each replicated log that has too few or too many.

    Covers only the logs that this node leads. Replicas on dead or draining nodes are neither counted nor removed.
    """
    state = context.actual
    desired = context.desired.counts
    actions: list[Action] = []
    for key in context.select_chains(state.led):
        wanted = desired.get(key)
        if wanted is None:
            continue
        chain = state.chains[key]
        held = context.counted_holders(chain)
        if len(held) < wanted:
            actions.append(
                RequestPlacement(key, tuple(sorted(chain.holders | context.excluded_nodes(), key=by_id)))
            )
        elif len(held) > wanted:
            scores = state.scores.get(str(key))
            worst = lowest_scored(held, context.adjusted_scores(scores, held)) if scores else None
            if worst is None:
                victim = min(held, key=by_id)
            else:
                victim, _ = worst
            actions.append(RequestEviction(key, victim))
    yield from sorted(actions, key=_by_target)


# --- 4: locality


def locality(context: ReconcileContext) -> Iterator[Action]:
    """Yields an action to avoid each peer whose round-trip time exceeds `degraded_rtt_ms`, unless it is already avoided."""
    limit_ms = context.config.degraded_rtt_ms
    rtt = context.actual.rtt
    for peer in sorted(context.newly_slow_peers(), key=by_id):
        measured = rtt[peer].rtt_ms
        yield MarkAvoid(peer, f"rtt {measured:.0f} ms, over {limit_ms:g} ms", context.config.avoid_ttl_ms)


# --- 5: maintenance


def maintenance(context: ReconcileContext) -> Iterator[Action]:
    """Yields the action that advances this node's maintenance state when due, such as after it has drained."""
    state = context.actual
    if not state.surveyed:
        return
    own_maintenance = state.maintenance
    unhealthy = own_maintenance.state in (EXITING, RECOVERY) and _has_unhealthy_daemon(context)
    left = state.remaining_work() if own_maintenance.deadline_at_ms is not None else []
    transition = next_transition(
        own_maintenance, context.now_ms, left, unhealthy, context.config.recovery_ramp_ms
    )
    if transition is not None:
        yield CommitMaintenanceTransition(*transition)


def _has_unhealthy_daemon(context: ReconcileContext) -> bool:
    """Returns True if a daemon that should and may run on this node isn't healthy."""
    for key, intent in context.desired.daemons.items():
        if not intent.run or intent.held or intent.node not in (None, context.this_node):
            continue
        daemon = context.actual.daemons.get(key)
        is_healthy = daemon is not None and daemon.healthy
        if not is_healthy and not held_by_cordon(context.actual, daemon):
            return True
    return False


# --- 6: scheduler


def scheduler(context: ReconcileContext) -> Iterator[Action]:
    """Yields actions that move a replica off the lowest-scoring node if a much better node exists.

    Covers only the chains whose replicas this node manages.
    """
    state = context.actual
    desired = context.desired.counts
    if not state.scores:
        return
    actions: list[Action] = []
    for key in context.select_chains(state.led):
        scores = state.scores.get(str(key))
        chain = state.chains[key]
        if scores is None or chain.pending or not chain.holders:
            continue
        wanted = desired.get(key)
        if wanted is not None and len(context.counted_holders(chain)) > wanted:
            continue  # `replica_counts` evicts a holder on this very tick
        adjusted = context.adjusted_scores(scores, chain.holders)
        victim = choose_victim(
            chain.holders, adjusted, chain.last_rebalance_ms, context.now_ms, context.config
        )
        if victim is not None:
            actions.append(RequestEviction(key, victim, by_score=True))
    yield from sorted(actions, key=_by_target)


RULES: tuple[Rule, ...] = (daemons, local_replicas, replica_counts, locality, maintenance, scheduler)


def _by_target(action: Action) -> tuple[bool, Id]:
    return by_id(action.target)


# --- a pass


def reconcile(state: EngineState, rules: tuple[Rule, ...] = RULES, work: Work | None = None) -> list[Action]:
    """Returns the actions that move the actual state towards the desired state, without changing `state`.

    The rules run in order, with the time of the last tick. Actions already in flight are omitted. `work` limits the
    pass to the ids that have changed.
    """
    context = ReconcileContext(state, state.desired, state.this_node, state.config, state.last_tick_ms, work)
    in_flight = state.in_flight
    return [action for rule in rules for action in rule(context) if key_of(action) not in in_flight]


def write_back(state: EngineState, actions: Iterable[Action]) -> None:
    """Applies the immediate effects of newly emitted actions to the state, and marks unfinished actions as in progress."""
    now_ms = state.last_tick_ms
    config = state.config
    for action in actions:
        key = key_of(action)
        until_ms = now_ms + config.in_flight_ms
        match action:
            case MarkAvoid():
                state.avoid[action.peer] = AvoidEntry(action.reason, now_ms, now_ms + action.ttl_ms)
                mark_avoid_list_changed(state)
            case ApplyBackoff():
                state.daemon(action.daemon).applied_until_ms = action.until_ms
                mark_for_pass(state, action.daemon)
            case StartDaemon():
                until_ms = now_ms + config.start_in_flight_ms
                mark_for_pass(state, action.daemon)
            case StopDaemon():
                until_ms = max(action.deadline_ms, now_ms + config.stop_grace_ms)
                daemon = state.daemon(action.daemon)
                if not daemon.stopping:
                    daemon.since_ms = now_ms
                daemon.stopping = True
                mark_for_pass(state, action.daemon)
            case RequestEviction():
                chain = state.chain(action.chain)
                chain.last_rebalance_ms = now_ms
                chain.pending = True
                state.set_timer(now_ms + config.rebalance_cooldown_ms, "cooled", action.chain)
                state.changed.add("replicas")
                state.changed_chains.add(action.chain)
        if not action.ENDS_AT_WRITE_BACK:
            state.mark_in_flight(key, until_ms)

        # Reinserting keeps the entries ordered by time, so the first is the oldest.
        state.emitted.pop(key, None)
        if len(state.emitted) >= config.action_queue_capacity:
            del state.emitted[next(iter(state.emitted))]
        state.emitted[key] = Emitted(action, now_ms)
        state.counts.actions_emitted += 1
        state.changed.update(("recently_emitted", "stats"))


def run_pass(state: EngineState, rules: tuple[Rule, ...] = RULES) -> list[Action]:
    """Runs one reconcile pass, records its actions in the state, and returns them.

    A pass examines only the changed ids, except for a full pass every `full_pass_interval_ms`.
    """
    now_ms = state.last_tick_ms
    last_ms = state.last_full_pass_ms
    is_full_pass = last_ms is None or now_ms - last_ms >= state.config.full_pass_interval_ms
    actions = reconcile(state, rules, None if is_full_pass else state.work)
    if is_full_pass:
        state.last_full_pass_ms = now_ms
    state.work = Work()
    if actions:
        write_back(state, actions)
    return actions
