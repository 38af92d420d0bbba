"""Deadline that survives restarts of the agent and of its host, and passes while the host is off, too.

Until the next boot it is measured by a clock that nobody can set. After a boot the wall clock has to do. If that was set
back meanwhile, at most the time is left that was left when the deadline was stored.
"""

from __future__ import annotations

import time
from typing import NamedTuple

import msgspec

from agent.process.process_id import boot_id
from agent.process.system.boottime import boottime_s


class Clocks(NamedTuple):
    """A reading of all clocks."""

    boot: str
    """Id of the host's last boot."""
    boottime_ms: int
    """Time since that boot."""
    wall_ms: int

    @classmethod
    def read(cls) -> Clocks:
        return cls(boot_id(), round(boottime_s() * 1000), time.time_ns() // 1_000_000)


class Deadline(msgspec.Struct, frozen=True):
    """The end of a period, by the clocks of one boot."""

    boot: str
    at_boottime_ms: int
    at_wall_ms: int
    length_ms: int
    """Time that was left when this was made."""

    @classmethod
    def after(cls, length_ms: int, now: Clocks) -> Deadline:
        return cls(now.boot, now.boottime_ms + length_ms, now.wall_ms + length_ms, length_ms)

    def left_ms(self, now: Clocks) -> int:
        """Returns the time that is left; 0 once it has passed."""
        left_ms = (
            self.at_boottime_ms - now.boottime_ms if self.boot == now.boot else self.at_wall_ms - now.wall_ms
        )
        return max(0, min(self.length_ms, left_ms))

    def renewed(self, now: Clocks) -> Deadline:
        """Returns the same deadline, made now. Store it after each start and from time to time: after a boot with a wrong
        clock no more time is left than now."""
        return Deadline.after(self.left_ms(now), now)
