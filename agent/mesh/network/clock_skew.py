"""Detects when this host's clock differs from the clocks of the other members.

Members send their time in each periodic state exchange (push/pull). The protocol doesn't need synchronized clocks, but
users compare the timestamps of logs and events. A node reports its own skew in its member record, because that record
also reaches other meshes. The comparison also confirms or corrects the node's steady clock.
"""

import logging
from collections.abc import Callable, Collection

from agent.system.clocks.boottime import boottime_s
from agent.system.clocks.host_time import STEP_MIN_MS
from agent.system.clocks.steady_clock import CLOCK
from agent.system.runtime.event_log import wall_ms
from discovery.swim import Swim
from discovery.time_units import DAY_MS
lazy from agent.text.formatting import age

logger = logging.getLogger(__name__)


SKEW_CHANGE_MIN_MS = 10_000
"""Minimum change in the skew that updates an existing report."""
DIFFERENCE_MAX_MS = 100 * 366 * DAY_MS
"""Clock difference (100 years) above which a member's time is ignored as invalid."""
FIRST_CHECK_S = 600.0
"""Time after its start by which a node is assumed to have compared its clock with the other members."""


class ClockSkew:
    """Compares this host's clock with the median of the members' clocks.

    `present()` returns the ids of the running members, and `ask(id)` starts an exchange with one of them.
    `on_change(text)` is called with a description when the skew changes, and with an empty string when the clock is
    correct again.
    """

    def __init__(
        self,
        present: Callable[[], Collection[int]],
        ask: Callable[[int], None],
        on_change: Callable[[str], None],
        start_ms: int = 0,
    ) -> None:
        """Creates the monitor. `start_ms` is the Unix time at which this agent started.

        `start_ms` never decreases across restarts, so a wall clock that shows an earlier time must have been set back.
        """
        self._start_ms = start_ms
        self._present = present
        self._ask = ask
        self._on_change = on_change
        self._clocks: dict[int, int | None] = {}
        """Each member's wall clock minus this host's uptime, by node id. None for a member that doubts its clock.

        These offsets don't depend on the local wall clock.
        """
        self._reported_ms = 0

    def sync_note(self) -> int | None:
        """Returns this host's Unix time in ms, for another member to compare with its own clock.

        Returns None while a jump of the system clock is unconfirmed. Also returns None if the clock was set back and
        there is at most one other member: without a third clock, that member would wrongly conclude that its own is
        ahead.
        """
        if CLOCK.error_ms() or (was_set_back(self._start_ms) and len(self._present()) < 2):
            return None
        return wall_ms()

    def handle_sync_note(self, node: int, note: object, *, act: bool = False) -> None:
        """Records `note`, a member's current time, and calls `on_change` if this host's clock skew has changed.

        `act` is True if the time arrived in a response. A time in a request is ignored: it may be outdated, because the
        request may have waited for a connection.
        """
        if not act:
            return
        present = self._present()
        boot_ms = round(boottime_s() * 1000)
        self._clocks = {other: ms for other, ms in self._clocks.items() if other in present}
        if type(note) is not int or abs(note - wall_ms()) > DIFFERENCE_MAX_MS:
            self._clocks[node] = None
            return
        self._clocks[node] = note - boot_ms
        others_ms = [ms for ms in self._clocks.values() if ms is not None]
        self._inform_steady_clock(note, sum(abs(boot_ms + ms - note) < STEP_MIN_MS for ms in others_ms))
        if len(self._clocks) < min(2, len(present)):
            # A third clock is needed to decide which of two is wrong. The periodic exchanges can take minutes to reach
            # one, and meanwhile this host may judge heartbeats by a wrong time.
            if abs(note - wall_ms()) >= STEP_MIN_MS:
                self._ask(next(other for other in present if other != node))
            return

        own_ms = wall_ms() - boot_ms
        clocks = sorted((own_ms, *others_ms))
        # With an even count, the lower median blames the clock that is ahead, unless this clock is known to be behind.
        if was_set_back(self._start_ms):
            median_ms = clocks[len(clocks) // 2]
        else:
            median_ms = clocks[(len(clocks) - 1) // 2]
        ahead_ms = own_ms - median_ms

        if self._reported_ms and abs(ahead_ms - self._reported_ms) < SKEW_CHANGE_MIN_MS:
            return
        skew_ms = ahead_ms if abs(ahead_ms) >= STEP_MIN_MS else 0
        if skew_ms != self._reported_ms:
            logger.debug("the clock skew is now %s ms", skew_ms)
            self._reported_ms = skew_ms
            self._on_change(skew_text(skew_ms))

    def _inform_steady_clock(self, time_ms: int, votes: int) -> None:
        """Confirms or corrects the agent's own jump-free clock, if a majority of hosts agree on the time `time_ms`.

        `votes` is the number of other hosts that report this time.
        """
        half = (len(self._clocks) + 1) / 2
        difference_ms = abs(time_ms - CLOCK.now_ms())
        if difference_ms < STEP_MIN_MS:
            if votes + 1 > half:
                CLOCK.confirm()
        elif abs(time_ms - wall_ms()) < STEP_MIN_MS:
            if votes + 1 > half:
                CLOCK.correct(wall_ms())
        # The margin keeps a clock that is just beyond the limit from being corrected over and over.
        elif difference_ms >= 2 * STEP_MIN_MS and votes + CLOCK.is_estimate > half:
            CLOCK.correct(time_ms)


def was_set_back(start_ms: int) -> bool:
    """Returns True if the wall clock is well before the agent's start time, which means that it was set back."""
    return wall_ms() < start_ms - STEP_MIN_MS


def has_wrong_clock(swim: Swim, start_ms: int, running_s: float) -> bool:
    """Returns True if this host's clock is known or suspected to be wrong.

    It is known to be wrong if it differs from the other members' clocks. A node that is alone or has just started may
    not have compared clocks yet. Its clock is suspect if it shows a time well before `start_ms`, the agent's start.
    """
    is_unchecked = running_s < FIRST_CHECK_S or not swim.present
    return swim.local.record.has_wrong_clock or (is_unchecked and was_set_back(start_ms))


def skew_text(ahead_ms: int) -> str:
    """Returns a description such as `clock 1h ahead of the others`, or an empty string for no skew."""
    if not ahead_ms:
        return ""
    direction = "ahead of" if ahead_ms > 0 else "behind"
    return f"clock {age(round(abs(ahead_ms), -4))} {direction} the others"
