"""Controls that a running daemon gets. Times are relative: past deadlines are 0, and no clocks have to agree."""

from __future__ import annotations

from typing import TypeAlias

import msgspec


class Control(msgspec.Struct, frozen=True, tag_field="control"):
    """Base of all controls."""


class Shutdown(Control, frozen=True, tag="shutdown"):
    """End within the grace period; afterwards the process is killed."""

    grace_period_ms: int


class DrainStart(Control, frozen=True, tag="drain_start"):
    """The node is being drained: finish your work or hand it over."""

    grace_period_ms: int


class DrainFinish(Control, frozen=True, tag="drain_finish"):
    """The drain is over, completed or cancelled."""


class BackpressureOn(Control, frozen=True, tag="backpressure_on"):
    """More work waits than can be done; `level` is 0 to 1."""

    level: float


class BackpressureOff(Control, frozen=True, tag="backpressure_off"):
    """The waiting work has been done."""


DaemonControl: TypeAlias = Shutdown | DrainStart | DrainFinish | BackpressureOn | BackpressureOff
