"""Finds the alert conditions that versions 0.5.0 and 0.6.0 can't evaluate."""

from __future__ import annotations

from collections.abc import Iterator

from agent.spec.spec_file import FleetSpec
from agent.views.locator import Locator, LocatorError, selects_guests
from agent.views.registry import parse_locator
from discovery.levels import COMPOSE_PROJECTS, GUESTS, READ_ONLY_HOSTS

COLUMN_LEVELS: dict[tuple[str | None, str], int] = {
    ("daemons", "project"): COMPOSE_PROJECTS,
    ("daemons", "image"): COMPOSE_PROJECTS,
    ("fleet", "read_only"): READ_ONLY_HOSTS,
    ("map", "read_only"): READ_ONLY_HOSTS,
}
"""The feature level that introduced a column, by (view, column)."""


def condition_levels(spec: FleetSpec) -> Iterator[tuple[int, str]]:
    """Yields (required feature level, description) for each part of an alert's `when` that is newer than 0.5.0."""
    for locator in _conditions(spec):
        filtered = [term.column for term in locator.terms if term.kind in ("match", "compare")]
        sorted_by = [column for column, _ in locator.sort]
        for column in filtered + sorted_by:
            if (locator.view, column) in COLUMN_LEVELS:
                yield COLUMN_LEVELS[locator.view, column], f"the column {column}"
        if selects_guests(locator):
            yield GUESTS, "kind:guest"


def _conditions(spec: FleetSpec) -> Iterator[Locator]:
    for alert in spec.alert:
        try:
            locator = parse_locator(alert.when or "fleet")
        except LocatorError:
            continue  # validating the spec reports this
        yield locator
