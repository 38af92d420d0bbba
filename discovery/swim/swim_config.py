"""Settings of a gossip pool, and the formulas that use them."""

from math import ceil, log, log10
from typing import Any

import msgspec

from discovery.time_units import DAY_S, HOUR_S


class SwimConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The gossip protocol's settings. The defaults suit a LAN, and the class methods return presets."""

    probe_interval_s: float = 1.0
    pulse_interval_s: float = 5.0
    """Interval of the pulses that replace most probes in idle mode."""
    pulse_timeout_s: float = 5.5
    """Time without a pulse from the next member after which that member is probed."""
    probe_timeout_s: float = 0.4
    """Timeout of a direct ping, after which indirect pings are sent."""
    probe_timeout_max_s: float = 3.0
    """Maximum to which long round-trip times can extend `probe_timeout_s`."""
    indirect_probes: int = 3
    suspicion_mult: float = 4.0
    suspicion_max_mult: float = 6.0
    suspicion_fixed_s: float | None = None
    """Fixed suspicion timeout, independent of the pool's size and of confirmations; for tests and cautious operators."""
    confirmations: int = 2
    """Number of further accusers at which the suspicion timeout reaches its minimum."""
    link_timeout_s: float = 3.0
    """Timeout of the SSH ping that precedes declaring a suspect dead. It includes opening the link."""
    gossip_interval_s: float = 0.1
    gossip_fanout: int = 3
    gossip_spacing_s: float = 0.01
    """Minimum time between two rounds of gossip for new messages, so that a burst is sent together."""
    retransmit_mult: int = 4
    push_pull_interval_s: float = 15.0
    redial_interval_s: float = 30.0
    """Interval between attempts to reconnect to a dead member."""
    join_retry_min_s: float = 1.0
    join_retry_max_s: float = 30.0
    awareness_max: int = 8
    sentinels: int = 3
    """Number of members to which a link stays open, to detect their exit at once."""
    dead_shown_s: float = 60.0
    """Time for which a Dead member stays listed before it is evicted."""
    tombstone_s: float = DAY_S
    leave_wait_s: float = 0.3
    leave_resend_s: float = 0.08
    leave_acks: int = 3
    refute_spacing_s: float = 0.2
    """Minimum time between two refutations, so that accusers can't make a node write its incarnation to disk more
    often."""
    update_deadline_max_s: float = HOUR_S
    max_body_bytes: int = 1_140
    max_members: int = 10_000
    max_tombstones: int = 10_000

    @classmethod
    def lan(cls, **changes: Any) -> SwimConfig:
        """Settings for one site: the defaults."""
        return cls(**changes)

    @classmethod
    def wan(cls, **changes: Any) -> SwimConfig:
        """Settings for pools across sites, such as the backbone."""
        config = cls(
            probe_interval_s=3.0,
            probe_timeout_s=1.5,
            link_timeout_s=5.0,
            gossip_interval_s=0.5,
            gossip_fanout=4,
            push_pull_interval_s=30.0,
        )
        return msgspec.structs.replace(config, **changes)

    @classmethod
    def local(cls, **changes: Any) -> SwimConfig:
        """Settings for a pool on one host, where responses come at once or not at all."""
        config = cls(probe_interval_s=0.5, probe_timeout_s=0.2, link_timeout_s=1.5, gossip_interval_s=0.05)
        return msgspec.structs.replace(config, **changes)


def suspicion_min_s(n: int, config: SwimConfig) -> float:
    """Returns the shortest suspicion timeout, `4·log10(max(10, n))·interval`, which applies once enough others confirm.

    `n` counts this node too.
    """
    return config.suspicion_mult * log10(max(10, n)) * config.probe_interval_s


def suspicion_timeout_s(n: int, confirmed: int, config: SwimConfig) -> float:
    """Returns how long a suspected member has to respond, which shrinks as more members confirm the suspicion.

    `n` is the pool's size, and `confirmed` counts the suspecting members after the first. The timeout falls
    logarithmically from its maximum, and reaches its minimum at `min(config.confirmations, n - 2)` confirmations.
    Source: Lifeguard (Dadgar et al., 2017).
    """
    if config.suspicion_fixed_s is not None:
        return config.suspicion_fixed_s
    min_s = suspicion_min_s(n, config)
    k = min(config.confirmations, n - 2)
    if k < 1:
        return min_s
    max_s = config.suspicion_max_mult * min_s
    return max(min_s, max_s - (max_s - min_s) * log(confirmed + 1) / log(k + 1))


def retransmit_limit(n: int, config: SwimConfig) -> int:
    """Returns how many times a node transmits each gossip message in a pool of `n` members: `4·ceil(log10(n+1))`."""
    return config.retransmit_mult * ceil(log10(n + 1))


def refusals_needed(others: int) -> int:
    """Returns the number of members that must report refused connections before a process counts as exited.

    `others` is the number of members besides the suspect, including this node.
    """
    return 1 if others <= 1 else 2
