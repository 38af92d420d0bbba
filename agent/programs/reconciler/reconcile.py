"""Reconcile: compares the actual with the desired state, and returns the actions that bring them together.

The arms in `ARMS` run in a fixed order. Each arm is a pure function that takes a `ReconcileContext` and yields the actions
of one concern, sorted by id; to add a concern, add an arm. Until `write_back` has noted the actions, reconcile returns the
same ones again. A pass over changed ids returns the same actions as a pass over everything, because the fold notes every
id that changed or whose timer is due.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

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
    """Input of an arm. `now_ms`: the time of the last tick. `work`: the changed ids; None: look at everything."""

    actual: EngineState
    desired: Desired
    this_node: Id
    config: EngineConfig
    now_ms: int
    work: Work | None = None
    _excluded_nodes: frozenset[Id] | None = field(default=None, init=False)
    _avoided: frozenset[Id] | None = field(default=None, init=False)

    def select_chains(self, among: Collection[Id]) -> Collection[Id]:
        """Returns those of the ids that this pass has to look at."""
        if self.work is None:
            return among
        return [key for key in self.work.chains if key in among]

    def excluded_nodes(self) -> frozenset[Id]:
        """Returns the nodes that get no new replicas: cordoned, draining, avoided, unreachable."""
        if self._excluded_nodes is None:
            state = self.actual
            excluded = state.avoid.keys() | state.unreachable | state.dead
            excluded |= {node for node, mirror in state.mirrors.items() if mirror.cordoned or mirror.draining}
            if state.life.cordoned or state.draining:
                excluded.add(self.this_node)
            self._excluded_nodes = frozenset(excluded)
        return self._excluded_nodes

    def newly_slow_peers(self) -> frozenset[Id]:
        """Returns the peers that this pass adds to the avoid list."""
        limit_ms, avoid, rtt = self.config.degraded_rtt_ms, self.actual.avoid, self.actual.rtt
        peers: Iterable[Id] = rtt if self.work is None else self.work.peers & rtt.keys()
        return frozenset(peer for peer in peers if rtt[peer].rtt_ms > limit_ms and peer not in avoid)

    def adjusted_scores(self, scores: Mapping[str, float], holders: Collection[Id]) -> Mapping[str, float]:
        """Returns the scores of a chain, corrected by the avoid list."""
        if self._avoided is None:
            self._avoided = self.newly_slow_peers() | self.actual.avoid.keys()
        return adjust_scores(scores, holders, self._avoided)

    def counted_holders(self, chain: Chain) -> set[Id] | frozenset[Id]:
        """Returns the holders that count: not draining, not in maintenance, not dead."""
        uncounted = self.actual.uncounted
        return chain.holders if uncounted.isdisjoint(chain.holders) else chain.holders - uncounted


Arm: TypeAlias = Callable[[ReconcileContext], Iterable[Action]]


# --- 1: daemons


def daemons(context: ReconcileContext) -> Iterator[Action]:
    """Starts wanted daemons that don't run, stops unwanted ones that run, and reports backoffs."""
    state, work = context.actual, context.work
    if work is None or work.all_daemons:
        keys: Collection[Id] = state.daemons.keys() | context.desired.daemons.keys()
    else:
        keys = work.daemons
    for key in sorted(keys, key=by_id):
        daemon = state.daemons.get(key)
        run = shall_run(context, key, daemon)
        if run is None:
            continue
        if daemon is not None and daemon.running:
            if not run or daemon.restart:
                yield StopDaemon(key, _stop_deadline_ms(context, daemon))
        elif run:
            until_ms = None if daemon is None else daemon.backoff.until_ms
            if daemon is None or daemon.backoff.may_start(context.now_ms):
                yield StartDaemon(key)
            elif until_ms is not None and until_ms != daemon.applied_until_ms:
                yield ApplyBackoff(key, until_ms)


def _stop_deadline_ms(context: ReconcileContext, daemon: Daemon) -> int:
    """Returns the deadline of a stop: the daemon's own grace period, but at most the time when the node must be empty."""
    grace_ms = context.config.stop_grace_ms if daemon.grace_ms is None else daemon.grace_ms
    empty_by_ms = context.actual.life.empty_by_ms
    end_by_ms = context.now_ms + grace_ms
    return end_by_ms if empty_by_ms is None else max(context.now_ms, min(end_by_ms, empty_by_ms))


def shall_run(context: ReconcileContext, key: Id, daemon: Daemon | None) -> bool | None:
    """Returns whether a daemon shall run here; None: leave it as it is.

    A cordon holds back daemons that have not run since it began. A node that leaves or updates starts nothing; its
    supervisor then decides which daemons end."""
    state = context.actual
    if state.draining:
        return None if state.overlaps(key) else False
    intent = context.desired.daemons.get(key)
    if intent is None:
        return None
    if not intent.run or intent.held or (intent.node is not None and intent.node != context.this_node):
        return False
    if daemon is None or not daemon.running:
        if state.life.leaving is not None or state.life.update is not None:
            return None
        if held_by_cordon(state, daemon) or waits_for(state, key, context.this_node) is not None:
            return None
    return True


def held_by_cordon(state: EngineState, daemon: Daemon | None) -> bool:
    """Returns True if a daemon doesn't start because of a cordon."""
    return state.life.cordoned and (daemon is None or not daemon.ran_since_cordon)


def waits_for(state: EngineState, key: Id, this_node: Id) -> Id | None:
    """Returns the first daemon in `after` that shall run here and doesn't run well yet, or None."""
    wanted = state.desired.daemons
    intent = wanted.get(key)
    for first in intent.after if intent is not None else ():
        before = wanted.get(first)
        if before is not None and before.run and before.node in (None, this_node) and first != key:
            daemon = state.daemons.get(first)
            if daemon is None or not daemon.healthy:
                return first
    return None


# --- 2: local replicas


def local_replicas(context: ReconcileContext) -> Iterator[Action]:
    """Pulls and drops this node's copies of chains by their intents; when draining, also copies artifacts that only this
    node has to others.

    A draining node still pulls the chains that it shall hold: only the leader of a chain changes its holders."""
    state, me, intents = context.actual, context.this_node, context.desired.local
    held = state.held_by.get(me, set())
    found: list[Action] = []
    for key in context.select_chains(intents):
        if intents[key] == "drop":
            if key in held:
                found.append(DropReplica(key))
        elif key not in held and (chain := state.chains.get(key)) and chain.holders:
            found.append(PullReplica(key, pull_source(context, chain.holders), chain.overtaken_ms))
    yield from sorted(found, key=_by_target)
    if state.draining and state.local_blobs:
        yield from migrations(context)


def pull_source(context: ReconcileContext, others: Collection[Id]) -> Id:
    """Returns the holder to pull from: the lowest id that is neither avoided nor unreachable, or else the lowest."""
    state = context.actual
    good = [n for n in others if n not in state.avoid and n not in state.unreachable and n not in state.dead]
    return min(good or others, key=by_id)


def migrations(context: ReconcileContext) -> Iterator[Action]:
    """Yields a migration for each artifact held here that has no copy on a node that counts. The nodes that may take one
    get them in turn, so that a drain doesn't fill a single node."""
    state, me = context.actual, context.this_node
    lone = [
        key
        for key in state.local_blobs
        if not any(node != me and node not in state.uncounted for node in state.blobs[key])
    ]
    if not lone:
        return
    takers = _receivers(context)
    for number, key in enumerate(sorted(lone, key=by_id)):
        holders = state.blobs[key]
        fit = [node for node in takers if node not in holders] if len(holders) > 1 else takers
        if fit:
            yield MigrateBlob(key, fit[number % len(fit)])


def _receivers(context: ReconcileContext) -> list[Id]:
    """Returns the nodes that may take a copy: those that answer, or all known holders if there are no samples."""
    state, excluded = context.actual, context.excluded_nodes()
    seen = {
        n for n, sample in state.health.items() if sample.health is not Health.UNREACHABLE
    } | state.rtt.keys()
    fit = [node for node in seen if node not in excluded and node != context.this_node]
    if not fit:
        known = set(state.held_by).union(*state.blobs.values())
        fit = [node for node in known if node not in excluded and node != context.this_node]
    return sorted(fit, key=by_id)


# --- 3: counts


def replica_counts(context: ReconcileContext) -> Iterator[Action]:
    """Requests one more holder for chains led here that have too few, and one less for those that have too many. Only
    holders that count are evicted: evicting a dead one would change nothing."""
    state, desired = context.actual, context.desired.counts
    found: list[Action] = []
    for key in context.select_chains(state.led):
        wanted = desired.get(key)
        if wanted is None:
            continue
        chain = state.chains[key]
        held = context.counted_holders(chain)
        if len(held) < wanted:
            found.append(
                RequestPlacement(key, tuple(sorted(chain.holders | context.excluded_nodes(), key=by_id)))
            )
        elif len(held) > wanted:
            scores = state.scores.get(str(key))
            graded = lowest_scored(held, context.adjusted_scores(scores, held)) if scores else None
            found.append(RequestEviction(key, min(held, key=by_id) if graded is None else graded[0]))
    yield from sorted(found, key=_by_target)


# --- 4: locality


def locality(context: ReconcileContext) -> Iterator[Action]:
    """Avoids peers whose round trip is strictly above the limit, unless they are on the list already."""
    limit_ms, rtt = context.config.degraded_rtt_ms, context.actual.rtt
    for peer in sorted(context.newly_slow_peers(), key=by_id):
        measured = rtt[peer].rtt_ms
        yield MarkAvoid(peer, f"rtt {measured:.0f} ms, over {limit_ms:g} ms", context.config.avoid_ttl_ms)


# --- 5: maintenance


def maintenance(context: ReconcileContext) -> Iterator[Action]:
    """Commits this node's next maintenance state once its condition is met."""
    state = context.actual
    if not state.surveyed:
        return
    own_maintenance = state.maintenance
    unhealthy = own_maintenance.state in (EXITING, RECOVERY) and any(
        intent.run
        and not intent.held
        and intent.node in (None, context.this_node)
        and not ((daemon := state.daemons.get(key)) and daemon.healthy)
        and not held_by_cordon(state, daemon)
        for key, intent in context.desired.daemons.items()
    )
    left = state.remaining_work() if own_maintenance.deadline_at_ms is not None else []
    found = next_transition(own_maintenance, context.now_ms, left, unhealthy, context.config.recovery_ramp_ms)
    if found is not None:
        yield CommitMaintenanceTransition(*found)


# --- 6: scheduler


def scheduler(context: ReconcileContext) -> Iterator[Action]:
    """Moves the worst holder of chains led here if another node is better by enough."""
    state, desired = context.actual, context.desired.counts
    if not state.scores:
        return
    found: list[Action] = []
    for key in context.select_chains(state.led):
        scores = state.scores.get(str(key))
        chain = state.chains[key]
        if scores is None or chain.pending or not chain.holders:
            continue
        wanted = desired.get(key)
        if wanted is not None and len(context.counted_holders(chain)) > wanted:
            continue  # `replica_counts` evicts a holder on this very tick
        graded = context.adjusted_scores(scores, chain.holders)
        victim = choose_victim(chain.holders, graded, chain.last_rebalance_ms, context.now_ms, context.config)
        if victim is not None:
            found.append(RequestEviction(key, victim, True))
    yield from sorted(found, key=_by_target)


ARMS: tuple[Arm, ...] = (daemons, local_replicas, replica_counts, locality, maintenance, scheduler)


def _by_target(action: Action) -> tuple[bool, Id]:
    return by_id(action.target)


# --- a pass


def reconcile(state: EngineState, arms: tuple[Arm, ...] = ARMS, work: Work | None = None) -> list[Action]:
    """Returns the actions that follow from the state at its last tick, in the order of the arms. Changes nothing."""
    context = ReconcileContext(state, state.desired, state.this_node, state.config, state.last_tick_ms, work)
    in_flight = state.in_flight
    return [action for arm in arms for action in arm(context) if key_of(action) not in in_flight]


def write_back(state: EngineState, actions: Iterable[Action]) -> None:
    """Notes emitted actions in the state: the effect of local ones, and that the others are under way."""
    now_ms, config = state.last_tick_ms, state.config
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
                daemon.since_ms = daemon.since_ms if daemon.stopping else now_ms
                daemon.stopping = True
                mark_for_pass(state, action.daemon)
            case RequestEviction():
                chain = state.chain(action.chain)
                chain.last_rebalance_ms, chain.pending = now_ms, True
                state.set_timer(now_ms + config.rebalance_cooldown_ms, "cooled", action.chain)
                state.changed.add("replicas")
                state.changed_chains.add(action.chain)
        if not action.ENDS_AT_WRITE_BACK:
            state.mark_in_flight(key, until_ms)
        state.emitted.pop(key, None)
        if len(state.emitted) >= config.action_queue_capacity:
            del state.emitted[next(iter(state.emitted))]
        state.emitted[key] = Emitted(action, now_ms)
        state.counts.actions_emitted += 1
        state.changed.update(("recently_emitted", "stats"))


def run_pass(state: EngineState, arms: tuple[Arm, ...] = ARMS) -> list[Action]:
    """Runs one pass: reconciles, writes back, and returns the actions to dispatch. Looks at changed ids, and at everything
    once per `full_pass_interval_ms`."""
    now_ms, last_ms = state.last_tick_ms, state.last_full_pass_ms
    full = last_ms is None or now_ms - last_ms >= state.config.full_pass_interval_ms
    actions = reconcile(state, arms, None if full else state.work)
    if full:
        state.last_full_pass_ms = now_ms
    state.work = Work()
    if actions:
        write_back(state, actions)
    return actions
