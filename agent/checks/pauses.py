"""Finds out whether a check is in its `pause`. Pure."""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from agent.core.quantities import duration_ms
from agent.spec.schedule import next_time
from agent.spec.spec_file import CheckSpec


class PauseSpan(NamedTuple):
    """A time in which a check is in a pause, or in none."""

    is_on: bool = False
    from_ms: float = 0
    until_ms: float = 0


def pause_at(check: CheckSpec, now_ms: int) -> PauseSpan:
    """Returns the span that begins now. Pauses may overlap, so the next span may be of the same kind."""
    if (pause := check.pause) is not None:
        for_ms, zone = duration_ms(pause.for_), pause.timezone or check.timezone or "UTC"
        if (start_ms := next_time(pause.schedule, zone, now_ms - for_ms)) is not None:
            is_on = start_ms <= now_ms
            return PauseSpan(is_on, now_ms, start_ms + for_ms * is_on)
    return PauseSpan(False, now_ms, inf)
