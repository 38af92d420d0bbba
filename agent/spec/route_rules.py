"""Validates the `[[route]]` entries of a spec."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from agent.core.quantities import duration_ms
from agent.spec.schedule import check_timezone
from agent.spec.selector import read_selector
from agent.spec.spec_file import AlertSpec, RouteSpec


def key_checks(route: RouteSpec, alerts: Sequence[AlertSpec]) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yields each key with a function that raises ValueError or LocalError if its value is invalid."""
    yield "on", lambda: read_selector(route.on)
    yield "timezone", lambda: check_timezone(route.timezone or "UTC")
    yield "after", lambda: duration_ms(route.after or 0)
