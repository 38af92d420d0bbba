"""The engine's mutable state, which `fold` updates and `reconcile` reads.

Three indexes make a tick cheap: `work` has the ids that changed since the last pass, `timers` the pending deadlines,
and `changed` the outdated sections of the snapshot. A full pass returns the same actions as an indexed one.
"""

import heapq
from collections import deque

import msgspec

from agent.daemons.daemon_controls import DaemonControl
from agent.programs.reconciler.actions import CHAIN_KINDS, DAEMON_KINDS, Action, Key
from agent.programs.reconciler.backoff import CrashBackoff
from agent.programs.reconciler.desired import Desired
from agent.programs.reconciler.inputs import Health, Id, by_id
from agent.programs.reconciler.maintenance import DRAINING, Maintenance
from agent.programs.reconciler.node_health import NodeHealthMonitor
from agent.programs.reconciler.node_lifecycle import NodeLifecycle
from agent.programs.reconciler.tuning import EngineConfig
from agent.protocol.daemon_health import DaemonHealth
from agent.protocol.failure_record import FailureRecord
from agent.protocol.maintenance_state import MaintenanceState
from discovery.lifecycle import Cause, CauseCode
from discovery.wording import counted

MAX_CONTROLS = 64
MAX_EQUAL_FAILURES = 5
DAEMON_WORDS = {CauseCode.DAEMON_DOWN: "crash-looping", CauseCode.DAEMON_UNHEALTHY: "unhealthy"}
MAX_NAMED = 3
"""Maximum number of daemons, chains or artifacts that a message lists by name."""


class Daemon(msgspec.Struct):
    """The actual state of one daemon on this node."""

    since_ms: int
    running: bool = False
    """True while the daemon's process exists."""
    ready: bool = False
    """True once the process has finished starting."""
    crashed_last: bool = False
    """True if the last run ended in a crash."""
    stopping: bool = False
    """True if the agent has requested a stop, so that the exit isn't a crash."""
    restart: bool = False
    """True if a restart is pending."""
    ran_since_cordon: bool = False
    """True if the daemon has run since the node was cordoned, which exempts it from the cordon."""
    started_ms: int | None = None
    health: DaemonHealth | None = None
    """The daemon's last reported health. None before the first report, which counts as healthy."""
    reason: str = ""
    saturation: float | None = None
    restarts: int = 0
    """Count of starts after a crash."""
    crashes: tuple[tuple[int, int, str], ...] = ()
    """(Loop time, length of the run, reason) of the latest crashes. Unlike the backoff, they outlast a long run."""
    backoff: CrashBackoff = msgspec.field(default_factory=CrashBackoff)
    applied_until_ms: int | None = None
    """End of the backoff in the last ApplyBackoff."""
    version: str | None = None
    """Version of the running process, if known."""
    grace_ms: int | None = None
    """Grace period of the running process; None: the default."""
    crashed_version: str | None = None
    """Version that the counted crashes belong to, if known."""

    @property
    def healthy(self) -> bool:
        """True if the daemon is ready, reports no bad health, and is not about to end."""
        runs = self.ready and not self.stopping and not self.restart
        return runs and self.health in (None, DaemonHealth.HEALTHY)

    def reset_backoff(self) -> None:
        """Clears the restart backoff and the recorded crashes."""
        self.backoff = CrashBackoff()
        self.applied_until_ms = None
        self.crashed_version = None
        self.crashes = ()
        if not self.running:
            self.reason = ""

    def reset_history(self) -> None:
        """Clears the backoff and the restart count, after the daemon's definition has changed."""
        self.reset_backoff()
        self.restarts = 0
        self.crashed_last = False

    def degraded_reason(self, now_ms: int, config: EngineConfig) -> CauseCode | None:
        """Returns why this daemon makes its node Degraded, or None.

        A crash loop can end before its backoff does, if an administrator starts the daemon directly on the host.
        """
        runs_ms = now_ms - self.started_ms if self.running and self.started_ms is not None else 0
        if self.backoff.looping and runs_ms < config.loop_over_ms:
            return CauseCode.DAEMON_DOWN
        if self.running and self.health is DaemonHealth.UNHEALTHY:
            return CauseCode.DAEMON_UNHEALTHY
        return None


class Rtt(msgspec.Struct, frozen=True):
    """The latest round-trip time to a peer, and when the engine recorded it."""

    rtt_ms: float
    at_ms: int


class PeerHealth(msgspec.Struct, frozen=True):
    """The latest health of a peer, and when the engine recorded it."""

    health: Health
    reason: str
    at_ms: int


class AvoidEntry(msgspec.Struct, frozen=True):
    """An entry in the list of slow peers that get no new replicas. It expires at `until_ms` on the engine's clock."""

    reason: str
    since_ms: int
    until_ms: int


class Mirror(msgspec.Struct, frozen=True):
    """This node's view of a peer's cordon, drain and maintenance state."""

    cordoned: bool = False
    drained: bool = False
    maintenance: MaintenanceState = MaintenanceState.ACTIVE

    @property
    def draining(self) -> bool:
        return self.drained or self.maintenance in DRAINING


DEFAULT_MIRROR = Mirror()


class Chain(msgspec.Struct):
    """The replication state of one chain: the nodes that store it, its leader, and when a replica was last moved."""

    holders: set[Id] = set()
    leader: Id | None = None
    last_rebalance_ms: int | None = None
    overtaken_ms: int | None = None
    """Loop time at which a newer version superseded this node's copy."""
    pending: bool = False
    """True if an eviction was requested, and no holder has been removed since."""

    @property
    def empty(self) -> bool:
        return not (self.holders or self.pending) and self.leader is None and self.last_rebalance_ms is None


class Emitted(msgspec.Struct, frozen=True):
    """An action that the reconciler has emitted, and whose outcome the executor hasn't reported yet."""

    action: Action
    at_ms: int


class Counts(msgspec.Struct):
    """Counts actions, failures and state changes since the engine started, for the snapshot's `stats` section."""

    actions_dispatched: int = 0
    actions_dropped: int = 0
    actions_emitted: int = 0
    actions_failed: int = 0
    actions_gated: int = 0
    backpressure_edges: int = 0
    failures: int = 0
    ops_refused: int = 0
    transitions: int = 0
    transitions_refused: int = 0

    def as_dict(self) -> dict[str, int]:
        return msgspec.structs.asdict(self)


class Work(msgspec.Struct):
    """The daemons, chains and peers that changed, and that the next reconcile pass must examine."""

    daemons: set[Id] = set()
    all_daemons: bool = False
    chains: set[Id] = set()
    peers: set[Id] = set()


class EngineState:
    """The actual and desired state of this node, and its view of peers and replicas.

    `rtt` and `health` are ordered by time, so expired samples come first.
    """

    def __init__(self, this_node: Id, config: EngineConfig | None = None) -> None:
        self.this_node = this_node
        self.config = config or EngineConfig()
        self.now_ms = 0
        """Time of the latest folded event."""
        self.last_tick_ms = 0
        self.last_full_pass_ms: int | None = None
        self.desired = Desired()
        self.surveyed = True
        """False during start-up, until all local daemons, replicas and intents have been published."""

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
        """Chains that this node leads."""
        self.held_by: dict[Id, set[Id]] = {}
        """Chains that each node holds."""
        self.scores: dict[str, dict[str, float]] = {}
        """Scores of each chain: chain → node → score. Chains and nodes are ids as text."""
        self.blobs: dict[Id, frozenset[Id]] = {}
        self.local_blobs: set[Id] = set()

        self.emitted: dict[Key, Emitted] = {}
        self.in_flight: dict[Key, int] = {}
        """Expiry time of each action in progress. An action isn't emitted again while it is listed here."""
        self.failures: deque[FailureRecord] = deque(maxlen=self.config.recent_failures_capacity)
        self.counts = Counts()
        self.controls: deque[DaemonControl] = deque(maxlen=MAX_CONTROLS)
        """Control messages that the node loop has yet to send to the daemons."""

        self.work = Work()
        self.timers: list[tuple[int, int, str, Id | Key]] = []
        """Heap of (due time, sequence number, kind, target)."""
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
        """True if this node must run no work, because it is stopping, drained or in maintenance."""
        life = self.life
        return life.stopping is not None or life.drain is not None or life.maintenance.draining

    def overlaps(self, key: Id) -> bool:
        """Returns True if a daemon keeps running here during a drain, until another node has started its replacement."""
        intent = self.desired.daemons.get(key)
        daemon = self.daemons.get(key)
        is_spared = intent is not None and intent.overlaps and self.life.stopping is None
        return is_spared and daemon is not None and daemon.running

    @property
    def causes(self) -> dict[Cause, str]:
        """Reasons why the node is Degraded, with their messages. The most severe come first, to survive truncation."""
        causes = {
            Cause(code, str(key)): f"daemon {key} {DAEMON_WORDS[code]}"
            for key, code in sorted(self.unhealthy_daemons.items(), key=lambda item: str(item[0]))[:MAX_NAMED]
        }
        more = len(self.unhealthy_daemons) - len(causes)
        if more:
            causes[Cause(CauseCode.MORE_DAEMONS)] = f"{more} more daemons with problems"
        return causes | self.own_health.causes(self.config)

    def remaining_work(self) -> list[str]:
        """Returns descriptions of the daemons, chains and stored files that a drain still has to stop or move."""
        running = [key for key, daemon in self.daemons.items() if daemon.running]
        held = self.held_by.get(self.this_node, set()) - set(self.config.exempt_chains)
        return [
            f"{counted(len(ids), kind)} {status} ({_first_few(ids)})"
            for ids, kind, status in (
                (running, "daemon", "running"),
                (held, "chain", "held"),
                (self.local_blobs, "file", "held"),
            )
            if ids
        ]

    # --- records

    def daemon(self, key: Id) -> Daemon:
        """Returns the daemon with that id; creates its record if there is none."""
        record = self.daemons.get(key)
        if record is None:
            record = self.daemons[key] = Daemon(self.now_ms)
        return record

    def chain(self, key: Id) -> Chain:
        """Returns the chain with that id; creates its record if there is none."""
        record = self.chains.get(key)
        if record is None:
            record = self.chains[key] = Chain()
        return record

    def gate_of(self, daemon: Id) -> int | None:
        """Returns the node loop's time until which a daemon may not start; None if it may start now."""
        record = self.daemons.get(daemon)
        return None if record is None else record.backoff.until_ms

    def update_counted(self, node: Id) -> None:
        """Recomputes whether a node's replicas count towards replica totals. They don't if it is dead or draining."""
        is_draining = (
            self.draining if node == self.this_node else self.mirrors.get(node, DEFAULT_MIRROR).draining
        )
        is_counted = node not in self.dead and not is_draining
        if is_counted is (node not in self.uncounted):
            return
        if is_counted:
            self.uncounted.discard(node)
        else:
            self.uncounted.add(node)
        self.work.chains.update(self.held_by.get(node, ()))

    # --- actions in flight

    def mark_in_flight(self, key: Key, until_ms: int) -> None:
        """Marks an action as in progress, so that it isn't emitted again. The mark expires at `until_ms`."""
        self.in_flight[key] = until_ms
        self.set_timer(until_ms, "flight", key)

    def clear_in_flight(self, key: Key) -> None:
        """Marks an action as no longer in progress, so that the next reconcile pass examines its target again."""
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

    def set_timer(self, at_ms: int, kind: str, target: Id | Key) -> None:
        """Schedules a timer that fires on the first tick at or after `at_ms`. `kind` selects the handler in `fold`."""
        self.timer_count += 1
        heapq.heappush(self.timers, (at_ms, self.timer_count, kind, target))

    def add_failure(self, record: FailureRecord) -> None:
        """Adds a failure to the recent failures.

        Only the newest few with the same cause are retained, so that one repeating failure can't displace all others.
        """
        same = [old for old in self.failures if old.cause == record.cause]
        if len(same) >= MAX_EQUAL_FAILURES:
            self.failures.remove(same[0])
        self.failures.append(record)
        self.counts.failures += 1
        self.changed.update(("recent_failures", "stats"))


def _first_few(ids: list[Id] | set[Id]) -> str:
    """Returns the first few ids as text."""
    first = heapq.nsmallest(MAX_NAMED, ids, key=by_id)
    return ", ".join(map(str, first)) + (", …" if len(ids) > MAX_NAMED else "")
