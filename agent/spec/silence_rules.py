"""Validates the `[[silence]]` entries of a spec."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from agent.core.quantities import UNIT_MS, duration_ms
from agent.spec.schedule import check_schedule, check_timezone
from agent.spec.selector import read_selector
from agent.spec.spec_file import SilenceSpec

WINDOW_MAX_MS = 7 * UNIT_MS["d"]


def key_checks(entry: SilenceSpec) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yields each key with a function that raises ValueError or LocalError if its value is invalid."""
    yield "on", lambda: _check_hosts(entry.on)
    yield "schedule", lambda: check_schedule(entry.schedule)
    yield "for", lambda: window_ms(entry)
    yield "timezone", lambda: check_timezone(entry.timezone)


def window_ms(entry: SilenceSpec) -> int:
    """Returns the length of the entry's windows. Raises ValueError."""
    length_ms = duration_ms(entry.for_, WINDOW_MAX_MS)
    if length_ms < 1000:
        raise ValueError('too short; give a duration such as "2h"')
    return length_ms


def _check_hosts(on: str) -> None:
    if not read_selector(on).terms:
        raise ValueError('empty; write "node=*" for all hosts')
