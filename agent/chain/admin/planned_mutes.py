"""Computes how long an operator's drain or maintenance still mutes a node's alerts. Pure."""

from collections.abc import Mapping

from agent.chain.admin.admin_state import SAME_TIME_MS, Planned
from agent.protocol.planned_work import DEFAULT_MUTE_MS


def mute_left_ms(planned: Mapping[str, Planned], now_ms: int) -> int | None:
    """Returns how much longer a drain or maintenance mutes a node's alerts: 0 if the time is over, and None without either.

    `planned` maps op names, such as `drain`, to the details of that op for the node.
    """
    work = (planned[name].as_of(now_ms) for name in planned.keys() & {"drain", "maintenance"})
    return max((_left_ms(each, now_ms) for each in work), default=None)


def _left_ms(work: Planned, now_ms: int) -> int:
    if work.at_ms > now_ms + SAME_TIME_MS:
        return 0  # The clock was set back, which must not lengthen the mute.
    end_ms = work.until_ms or work.at_ms + DEFAULT_MUTE_MS
    return max(0, end_ms - now_ms)
