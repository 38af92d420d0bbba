"""The engine's intervals, limits and thresholds, with their defaults."""

from typing import Annotated
lazy import difflib

import msgspec
from msgspec import Meta

from agent.programs.reconciler.inputs import Id
from discovery.errors import LocalError

type Count = Annotated[int, Meta(ge=0)]
type Positive = Annotated[int, Meta(ge=1)]


class EngineConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All settings of the engine. `qd agent --record` saves the non-default ones, so that a replay can use them."""

    # the node loop
    tick_interval_ms: Positive = 500
    idle_tick_interval_ms: Positive = 5_000
    """Interval of ticks while no event arrives and nothing is due soon (`is_idle`)."""
    event_queue_capacity: Positive = 1024
    events_per_tick: Positive = 32
    """Queued events folded within a tick; the others are folded after it."""
    action_queue_capacity: Positive = 1024
    full_pass_interval_ms: Count = 30_000
    """Interval between full reconcile passes. Other passes examine only the ids that changed."""
    sample_ttl_ms: Count = 30_000
    """Lifetime of RTT and health samples."""
    probe_refresh_ms: Count = 12_000
    """Time after which a sample is folded again although it equals the last one."""
    scored_chains_per_tick: Count = 32
    """Maximum number of chains whose holders are scored in one tick."""
    score_refresh_ms: Count = 30_000
    """Time after which a chain is scored again."""
    recent_failures_capacity: Positive = 256

    # locality and peers
    degraded_rtt_ms: float = 250.0
    """An RTT strictly above this limit puts the peer on the avoid list."""
    avoid_ttl_ms: Count = 300_000
    link_degraded_ms: Count = 1_500
    """Time without a response on a connection after which the peer counts as degraded."""
    link_unreachable_ms: Count = 5_000
    """Time without a response on a connection after which the peer counts as unreachable."""
    dead_after_ms: Count = 60_000
    """Time after which an unreachable node no longer counts as a holder."""

    # actions
    in_flight_ms: Count = 60_000
    """Time after which an action without a reported outcome is considered lost."""
    start_in_flight_ms: Count = 30_000
    stop_grace_ms: Count = 30_000
    """Time from a StopDaemon to its deadline."""

    # backoff of daemons
    backoff_initial_ms: Count = 500
    backoff_max_ms: Count = 60_000
    crash_window_ms: Count = 60_000
    crash_loop_crashes: Positive = 5
    crash_loop_ms: Count = 300_000
    loop_over_ms: Count = 12_000
    """Uptime after which a daemon no longer counts as crash-looping."""
    stable_run_ms: Count = 60_000
    """Minimum length of a run that resets the daemon's crash history when the run ends."""
    short_run_ms: Count = 1_000
    """Run time below which a clean exit counts as a crash."""

    # drain and maintenance
    drain_deadline_ms: Count = 300_000
    maintenance_deadline_ms: Count = 600_000
    recovery_ramp_ms: Count = 300_000
    exempt_chains: tuple[Id, ...] = ("admin",)
    """Chains that a node in maintenance may hold: the admin chain, and its own action chain."""

    # scheduler
    score_floor: float = 0.5
    """Score below which a holder loses its replica, if another node scores more than `score_gap` higher."""
    score_gap: float = 0.2
    rebalance_cooldown_ms: Count = 300_000

    # admit
    pull_cooldown_ms: Count = 250
    stabilise_ms: Count = 60_000
    """Time between pulls and drops of the same chain. A pull of a later version doesn't wait."""
    migrations_per_window: Positive = 10
    migration_window_ms: Count = 1_000
    """Window of `migrations_per_window`, which limits the MigrateBlob actions per zone."""
    backpressure_high: Positive = 1000
    backpressure_low: Count = 200
    backpressure_retry_ms: Positive = 5_000
    """Time after which an action deferred by backpressure is tried again."""

    # executor
    strikes_max: Count = 16
    """Number of retries and deferrals after which an action is dropped. Waiting for a rate-limit slot doesn't count."""
    dispatches_at_once: Positive = 8
    dispatch_timeout_ms: Positive = 60_000

    # this node's own health
    cpu_budget_permille: int = 950
    mem_budget_permille: int = 950
    disk_budget_permille: int = 950
    """Usage above which the node becomes Degraded, as for CPU and memory. 1000 disables the check."""
    budget_margin_permille: int = 50
    """Margin below its budget that a load must reach to count as recovered."""
    disk_margin_permille: int = 10
    """Recovery margin for disk usage. It is smaller than for CPU and memory, because disk usage fluctuates less."""
    health_samples: Positive = 3
    """Samples in a row that make the node degraded, or recovered."""
    health_sample_interval_ms: Count = 5_000
    late_tick_ms: Count = 500

    def overrides(self) -> dict[str, object]:
        """Returns the fields that differ from the defaults, by name."""
        fields = msgspec.structs.asdict(self)
        return {name: value for name, value in fields.items() if value != getattr(_DEFAULTS, name)}


_DEFAULTS = EngineConfig()


def with_overrides(overrides: dict[str, object]) -> EngineConfig:
    """Returns a config with these fields changed; raises LocalError for unknown fields and invalid values."""
    for name in overrides:
        if name not in EngineConfig.__struct_fields__:
            nearest = difflib.get_close_matches(name, EngineConfig.__struct_fields__, 1)
            hint = f"did you mean `{nearest[0]}`?" if nearest else "remove it"
            raise LocalError(f"config has no field `{name}`; {hint}")
    try:
        return msgspec.convert(overrides, EngineConfig)
    except msgspec.ValidationError as error:
        raise LocalError(f"config: {error}") from error
