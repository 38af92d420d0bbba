"""Control messages that the agent sends to a running daemon.

Deadlines are durations, so clocks needn't be synchronised. An expired deadline is 0.
"""

import msgspec


class Control(msgspec.Struct, frozen=True, tag_field="control"):
    """Base class of the control messages that a daemon receives."""


class Shutdown(Control, frozen=True, tag="shutdown"):
    """Requests that the daemon exit within the grace period, after which its process is killed."""

    grace_period_ms: int


class DrainStart(Control, frozen=True, tag="drain_start"):
    """The node is being drained: finish your work or hand it over."""

    grace_period_ms: int


class DrainFinish(Control, frozen=True, tag="drain_finish"):
    """The node's drain has completed or was cancelled."""


class BackpressureOn(Control, frozen=True, tag="backpressure_on"):
    """Work is queuing up faster than it can be processed. `level` is the severity, from 0 to 1."""

    level: float


class BackpressureOff(Control, frozen=True, tag="backpressure_off"):
    """The backlog that caused BackpressureOn has cleared."""


DaemonControl = Shutdown | DrainStart | DrainFinish | BackpressureOn | BackpressureOff
