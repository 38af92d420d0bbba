"""State of the engine: everything this node knows. The fold changes this state, and reconcile reads it.

It also has indexes that make a pass cheap: ids that changed since the last pass (`work`), timers (`timers`), and sections
of the snapshot that are out of date (`changed`; the builder of the snapshot clears it). They influence no decision: a
pass over everything returns the same actions.
"""

from __future__ import annotations

import heapq
from collections import deque

import msgspec

from agent.core.daemon_health import DaemonHealth
from agent.core.failure_record import FailureRecord
from agent.core.maintenance_state import MaintenanceState
from agent.daemons.daemon_controls import DaemonControl
from agent.programs.reconciler.actions import CHAIN_KINDS, DAEMON_KINDS, Action, Key
from agent.programs.reconciler.backoff import CrashBackoff
from agent.programs.reconciler.desired import Desired
from agent.programs.reconciler.inputs import Health, Id
from agent.programs.reconciler.maintenance import DRAINING, Maintenance
from agent.programs.reconciler.node_health import NodeHealthMonitor
from agent.programs.reconciler.node_lifecycle import NodeLifecycle
from agent.programs.reconciler.tuning import EngineConfig
from discovery.lifecycle import Cause, CauseCode
from discovery.wording import counted

CONTROLS_KEPT = 64
EQUAL_FAILURES_KEPT = 5
DAEMON_WORDS = {CauseCode.DAEMON_DOWN: "crash-looping", CauseCode.DAEMON_UNHEALTHY: "unhealthy"}
MAX_NAMED = 3
"""Maximum of daemons, chains or artifacts that are named in a text."""


class Daemon:
    """One daemon of this node.

    `running`: its process exists. `ready`: the process does its work, too. `stopping`: the agent asked the process to end,
    so its end is no crash. `restart`: the daemon is to be stopped and started again. `crashed_last`: its last run ended in
    a crash. `ran_since_cordon`: it has run since the node was cordoned, so the cordon doesn't hold it back.
    """

    __slots__ = (
        "applied_until_ms",
        "backoff",
        "crashed_last",
        "crashed_version",
        "grace_ms",
        "health",
        "ran_since_cordon",
        "ready",
        "reason",
        "restart",
        "restarts",
        "running",
        "saturation",
        "since_ms",
        "started_ms",
        "stopping",
        "version",
    )

    def __init__(self, now_ms: int) -> None:
        self.running = self.ready = self.crashed_last = self.stopping = self.restart = (
            self.ran_since_cordon
        ) = False
        self.since_ms = now_ms
        self.started_ms: int | None = None
        self.health: DaemonHealth | None = None
        """Health as the daemon reports it; None before its first report. A started one counts as healthy until then."""
        self.reason = ""
        self.saturation: float | None = None
        self.restarts = 0
        """Count of starts after a crash."""
        self.backoff = CrashBackoff()
        self.applied_until_ms: int | None = None
        """End of the backoff in the last ApplyBackoff."""
        self.version: str | None = None
        """Version of the running process, if known."""
        self.grace_ms: int | None = None
        """Grace period of the running process; None: the default."""
        self.crashed_version: str | None = None
        """Version that the counted crashes belong to, if known."""

    @property
    def healthy(self) -> bool:
        """True if the daemon is ready, reports no bad health, and is not about to end."""
        runs = self.ready and not self.stopping and not self.restart
        return runs and self.health in (None, DaemonHealth.HEALTHY)

    def reset_backoff(self) -> None:
        """Ends the backoff and forgets the crashes behind it."""
        self.backoff, self.applied_until_ms, self.crashed_version = CrashBackoff(), None, None
        if not self.running:
            self.reason = ""

    def reset_history(self) -> None:
        """Resets the history: the daemon is another program from now on."""
        self.reset_backoff()
        self.restarts, self.crashed_last = 0, False

    def degraded_reason(self, now_ms: int, config: EngineConfig) -> CauseCode | None:
        """Returns why this daemon makes its node Degraded, or None. A crash loop can end while its backoff lasts:
        somebody may have started the daemon on its host."""
        runs_ms = now_ms - self.started_ms if self.running and self.started_ms is not None else 0
        if self.backoff.looping and runs_ms < config.loop_over_ms:
            return CauseCode.DAEMON_DOWN
        if self.running and self.health is DaemonHealth.UNHEALTHY:
            return CauseCode.DAEMON_UNHEALTHY
        return None


class Rtt(msgspec.Struct, frozen=True):
    """Latest round trip to a peer, and the time when it was folded."""

    rtt_ms: float
    at_ms: int


class PeerHealth(msgspec.Struct, frozen=True):
    """Latest health of a peer, and the time when it was folded."""

    health: Health
    reason: str
    at_ms: int


class AvoidEntry(msgspec.Struct, frozen=True):
    """A peer that this node avoids until a loop time."""

    reason: str
    since_ms: int
    until_ms: int


class Mirror(msgspec.Struct, frozen=True):
    """Cordon, drain and maintenance of a peer, as far as this node knows."""

    cordoned: bool = False
    drained: bool = False
    maintenance: MaintenanceState = MaintenanceState.ACTIVE

    @property
    def draining(self) -> bool:
        return self.drained or self.maintenance in DRAINING


DEFAULT_MIRROR = Mirror()


class Chain:
    """One chain. `pending`: an eviction was requested and no holder has gone since. `overtaken_ms`: the time when this node
    lost a copy that it shall hold. It dropped nothing, so a later version had replaced the copy."""

    __slots__ = ("holders", "last_rebalance_ms", "leader", "overtaken_ms", "pending")

    def __init__(self) -> None:
        self.holders: set[Id] = set()
        self.leader: Id | None = None
        self.last_rebalance_ms: int | None = None
        self.overtaken_ms: int | None = None
        self.pending = False

    @property
    def empty(self) -> bool:
        return not (self.holders or self.pending) and self.leader is None and self.last_rebalance_ms is None


class Emitted(msgspec.Struct, frozen=True):
    """An emitted action whose outcome the executor has not reported yet."""

    action: Action
    at_ms: int


class Counts:
    """Counters since the start: the `stats` section of the snapshot."""

    __slots__ = (
        "actions_dispatched",
        "actions_dropped",
        "actions_emitted",
        "actions_failed",
        "actions_gated",
        "backpressure_edges",
        "failures",
        "ops_refused",
        "transitions",
        "transitions_refused",
    )

    def __init__(self) -> None:
        for name in self.__slots__:
            setattr(self, name, 0)

    actions_dispatched: int
    actions_dropped: int
    actions_emitted: int
    actions_failed: int
    actions_gated: int
    backpressure_edges: int
    failures: int
    ops_refused: int
    transitions: int
    transitions_refused: int

    def as_dict(self) -> dict[str, int]:
        return {name: getattr(self, name) for name in sorted(self.__slots__)}


class Work:
    """Ids that the next pass has to look at."""

    __slots__ = ("all_daemons", "chains", "daemons", "peers")

    def __init__(self) -> None:
        self.daemons: set[Id] = set()
        self.all_daemons = False
        self.chains: set[Id] = set()
        self.peers: set[Id] = set()


class EngineState:
    """Everything the engine knows. Samples are ordered by time, so the expired ones come first."""

    __slots__ = (
        "avoid",
        "backpressure",
        "blobs",
        "chains",
        "changed",
        "changed_chains",
        "changed_daemons",
        "changed_peers",
        "config",
        "controls",
        "counts",
        "daemons",
        "dead",
        "desired",
        "emitted",
        "failures",
        "health",
        "held_by",
        "in_flight",
        "last_full_pass_ms",
        "last_tick_ms",
        "led",
        "life",
        "local_blobs",
        "mirrors",
        "now_ms",
        "own_health",
        "rtt",
        "scores",
        "surveyed",
        "this_node",
        "timer_count",
        "timers",
        "uncounted",
        "unhealthy_daemons",
        "unreachable",
        "unreachable_since",
        "work",
    )

    def __init__(self, this_node: Id, config: EngineConfig | None = None) -> None:
        self.this_node = this_node
        self.config = config or EngineConfig()
        self.now_ms = 0
        """Time of the latest folded event."""
        self.last_tick_ms = 0
        self.last_full_pass_ms: int | None = None
        self.desired = Desired()
        self.surveyed = True
        """True if everything that exists here is known. False for a while after a start."""

        self.life = NodeLifecycle()
        self.own_health = NodeHealthMonitor()
        self.backpressure = False

        self.daemons: dict[Id, Daemon] = {}
        self.unhealthy_daemons: dict[Id, CauseCode] = {}
        """Daemons that make this node Degraded, with the cause."""

        self.rtt: dict[Id, Rtt] = {}
        self.health: dict[Id, PeerHealth] = {}
        self.avoid: dict[Id, AvoidEntry] = {}
        self.mirrors: dict[Id, Mirror] = {}
        self.unreachable: set[Id] = set()
        self.unreachable_since: dict[Id, int] = {}
        self.dead: set[Id] = set()
        """Nodes that have been unreachable for so long that they no longer count as holders."""
        self.uncounted: set[Id] = set()
        """Nodes that don't count as holders: dead, draining, or in or entering maintenance."""

        self.chains: dict[Id, Chain] = {}
        self.led: set[Id] = set()
        self.held_by: dict[Id, set[Id]] = {}
        """Chains that each node holds."""
        self.scores: dict[str, dict[str, float]] = {}
        """Scores of each chain: chain → node → score. Chains and nodes are ids as text."""
        self.blobs: dict[Id, frozenset[Id]] = {}
        self.local_blobs: set[Id] = set()

        self.emitted: dict[Key, Emitted] = {}
        self.in_flight: dict[Key, int] = {}
        """Actions under way, each with the loop time at which it is considered lost. None of them is emitted again."""
        self.failures: deque[FailureRecord] = deque(maxlen=self.config.recent_failures_capacity)
        self.counts = Counts()
        self.controls: deque[DaemonControl] = deque(maxlen=CONTROLS_KEPT)
        """Controls for daemons; the loop removes those that it passes on."""

        self.work = Work()
        self.timers: list[tuple[int, int, str, Id | Key]] = []
        self.timer_count = 0
        self.changed: set[str] = set()
        self.changed_peers: set[Id] = set()
        self.changed_daemons: set[Id] = set()
        self.changed_chains: set[Id] = set()

    # --- this node

    @property
    def maintenance(self) -> Maintenance:
        return self.life.maintenance

    @property
    def draining(self) -> bool:
        """True if this node is to become, or stay, empty."""
        life = self.life
        return life.stopping is not None or life.drain is not None or life.maintenance.draining

    def overlaps(self, key: Id) -> bool:
        """Returns True for a running daemon that a drain leaves alone until another node has taken it over."""
        intent, daemon = self.desired.daemons.get(key), self.daemons.get(key)
        is_spared = intent is not None and intent.overlaps and self.life.stopping is None
        return is_spared and daemon is not None and daemon.running

    @property
    def causes(self) -> dict[Cause, str]:
        """Causes of Degraded, each with its words, the gravest first, because the text may be cut off at the end."""
        causes = {
            Cause(code, str(key)): f"daemon {key} {DAEMON_WORDS[code]}"
            for key, code in sorted(self.unhealthy_daemons.items(), key=lambda item: str(item[0]))[:MAX_NAMED]
        }
        if more := len(self.unhealthy_daemons) - len(causes):
            causes[Cause(CauseCode.MORE_DAEMONS)] = f"{more} more daemons with problems"
        return causes | self.own_health.causes(self.config)

    def remaining_work(self) -> list[str]:
        """Returns the daemons, chains and stored files that keep this node from being empty, in words."""
        running = [key for key, daemon in self.daemons.items() if daemon.running]
        held = self.held_by.get(self.this_node, set()) - set(self.config.exempt_chains)
        return [
            f"{counted(len(ids), what)} {doing} ({_first_few(ids)})"
            for ids, what, doing in (
                (running, "daemon", "running"),
                (held, "chain", "held"),
                (self.local_blobs, "file", "held"),
            )
            if ids
        ]

    # --- records

    def daemon(self, key: Id) -> Daemon:
        """Returns the daemon with that id; creates its record if there is none."""
        found = self.daemons.get(key)
        if found is None:
            found = self.daemons[key] = Daemon(self.now_ms)
        return found

    def chain(self, key: Id) -> Chain:
        """Returns the chain with that id; creates its record if there is none."""
        found = self.chains.get(key)
        if found is None:
            found = self.chains[key] = Chain()
        return found

    def gate_of(self, daemon: Id) -> int | None:
        """Returns the loop time until which a daemon may not start; None if it may start now."""
        found = self.daemons.get(daemon)
        return None if found is None else found.backoff.until_ms

    def node_draining(self, node: Id) -> bool:
        """Returns True if a node is to become, or stay, empty."""
        if node == self.this_node:
            return self.draining
        return self.mirrors.get(node, DEFAULT_MIRROR).draining

    def update_counted(self, node: Id) -> None:
        """Updates whether a node counts as a holder."""
        counts = not (node in self.dead or self.node_draining(node))
        if counts is (node not in self.uncounted):
            return
        if counts:
            self.uncounted.discard(node)
        else:
            self.uncounted.add(node)
        self.work.chains.update(self.held_by.get(node, ()))

    # --- actions under way

    def mark_in_flight(self, key: Key, until_ms: int) -> None:
        """Marks an action as under way, until that loop time at the latest."""
        self.in_flight[key] = until_ms
        self.set_timer(until_ms, "flight", key)

    def clear_in_flight(self, key: Key) -> None:
        """Clears the mark of an action under way, and has the next pass look at its target."""
        if self.in_flight.pop(key, None) is None:
            return
        kind, target = key
        if target is None:
            return
        if kind in DAEMON_KINDS:
            self.work.daemons.add(target)
            self.changed.add("daemons")
            self.changed_daemons.add(target)
        elif kind in CHAIN_KINDS:
            self.work.chains.add(target)

    def set_timer(self, at_ms: int, what: str, about: Id | Key) -> None:
        """Sets a timer: the first tick at or after `at_ms` looks at the target."""
        self.timer_count += 1
        heapq.heappush(self.timers, (at_ms, self.timer_count, what, about))

    def add_failure(self, record: FailureRecord) -> None:
        """Adds a failure to the recent ones. Of many equal ones the oldest goes, so that a program that fails again and
        again hides no other."""
        same = [old for old in self.failures if old.cause == record.cause]
        if len(same) >= EQUAL_FAILURES_KEPT:
            self.failures.remove(same[0])
        self.failures.append(record)
        self.counts.failures += 1
        self.changed.update(("recent_failures", "stats"))


def _first_few(ids: list[Id] | set[Id]) -> str:
    """Returns the first few ids as text."""
    first = heapq.nsmallest(MAX_NAMED, ids, key=lambda key: (isinstance(key, str), key))
    return ", ".join(map(str, first)) + (", …" if len(ids) > MAX_NAMED else "")
