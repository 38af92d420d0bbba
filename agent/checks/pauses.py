"""Computes whether a check is in its scheduled maintenance window (the spec key `pause`). No I/O."""

from math import inf
from typing import NamedTuple

from agent.spec.schedule import next_time
from agent.spec.spec_file import CheckSpec
from agent.text.quantities import duration_ms


class PauseSpan(NamedTuple):
    """A time span throughout which a check is either paused (`is_on`) or not paused."""

    is_on: bool = False
    from_ms: float = 0
    until_ms: float = 0


def pause_at(check: CheckSpec, now_ms: int) -> PauseSpan:
    """Returns whether a check is paused at `now_ms`, and until when. Pauses may overlap, so another may follow at once."""
    pause = check.pause
    if pause is None:
        return PauseSpan(False, now_ms, inf)
    for_ms = duration_ms(pause.for_)
    zone = pause.timezone or check.timezone or "UTC"
    # Searching from one duration ago also finds a pause that is in progress.
    start_ms = next_time(pause.schedule, zone, now_ms - for_ms)
    if start_ms is None:
        return PauseSpan(False, now_ms, inf)
    if start_ms <= now_ms:
        return PauseSpan(True, now_ms, start_ms + for_ms)
    return PauseSpan(False, now_ms, start_ms)
