"""A deadline that survives agent restarts and reboots, and also expires while the host is off.

Within one boot it uses CLOCK_BOOTTIME, which can't be set. After a reboot it falls back to the wall clock. In case that
clock was set back, the remaining time is capped at its value when the deadline was stored.
"""

import time
from typing import NamedTuple

import msgspec

from agent.system.clocks.boottime import boottime_s
from agent.system.processes.process_id import boot_id


class Clocks(NamedTuple):
    """The boot id, the time since boot and the wall-clock time, read at the same moment."""

    boot: str
    """Id of the host's last boot."""
    boottime_ms: int
    """Time since the host booted, including time in suspend."""
    wall_ms: int

    @classmethod
    def read(cls) -> Clocks:
        return cls(boot_id(), round(boottime_s() * 1000), time.time_ns() // 1_000_000)


class Deadline(msgspec.Struct, frozen=True):
    """An expiry time, stored both as time since boot and as wall-clock time."""

    boot: str
    at_boottime_ms: int
    at_wall_ms: int
    length_ms: int
    """The time that remained when this object was created."""

    @classmethod
    def after(cls, length_ms: int, now: Clocks) -> Deadline:
        return cls(now.boot, now.boottime_ms + length_ms, now.wall_ms + length_ms, length_ms)

    def left_ms(self, now: Clocks) -> int:
        """Returns the remaining time, or 0 if the deadline has passed."""
        if self.boot == now.boot:
            left_ms = self.at_boottime_ms - now.boottime_ms
        else:
            left_ms = self.at_wall_ms - now.wall_ms
        return max(0, min(self.length_ms, left_ms))

    def renewed(self, now: Clocks) -> Deadline:
        """Returns the same deadline, recomputed from the current clocks.

        Store the result at startup and periodically. That limits how far a reboot with a wrong clock can extend the
        deadline.
        """
        return Deadline.after(self.left_ms(now), now)
