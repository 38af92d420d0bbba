"""Decides when a host checks which of its images. Does no I/O."""

import hashlib
import math
from collections.abc import Mapping

import msgspec

from discovery.time_units import DAY_S, HOUR_S

DRIFT_MAX_S = HOUR_S
"""Each host adds its own share of this time to a day, so that hosts which started together drift apart."""
START_SPREAD_PER_HOST_S = 15.0
BATCH_TAGS = 8
"""Most tags in one scheduled check. Docker Hub counts each lookup as a pull, and limits the pulls in six hours."""


class Moment(msgspec.Struct, frozen=True):
    """A point in time by the wall clock, and by the time since the boot, which never jumps."""

    wall_ms: int
    boot_id: str
    uptime_s: float
    batches: int = 1
    """For the start of a check, the number of checks per day that cover all tags."""

    def seconds_since(self, earlier: Moment) -> float:
        if self.boot_id == earlier.boot_id:
            return self.uptime_s - earlier.uptime_s
        # Only the wall clock spans a reboot. The uptime is a lower bound, in case that clock went back.
        return max(self.uptime_s, (self.wall_ms - earlier.wall_ms) / 1000)


def start_delay_s(node_id: int, host_count: int) -> float:
    """Returns the delay before a host's first registry check, so that `qd apply` causes no burst of requests."""
    return _share(node_id) * host_count * START_SPREAD_PER_HOST_S


def is_check_due(node_id: int, last: Moment | None, now: Moment) -> bool:
    """Returns True if the next registry check is due. Checks are spaced so that all batches of tags take about a day."""
    return last is None or now.seconds_since(last) * last.batches >= DAY_S + _share(node_id) * DRIFT_MAX_S


def batch_count(tag_count: int) -> int:
    return math.ceil(tag_count / BATCH_TAGS)


def next_batch(ages_ms: Mapping[str, float]) -> list[str]:
    """Returns the next batch of image tags to check: those whose last check (`ages_ms`) is the oldest."""
    size = math.ceil(len(ages_ms) / batch_count(len(ages_ms)))
    return sorted(ages_ms, key=ages_ms.__getitem__, reverse=True)[:size]


def _share(node_id: int) -> float:
    """Returns a number from 0 to 1 that is constant for a node."""
    return int.from_bytes(hashlib.sha256(str(node_id).encode()).digest()[:2]) / 0xFFFF
