"""Finds the alert conditions that versions 0.5.0 and 0.6.0 can't evaluate."""

from __future__ import annotations

from collections.abc import Iterator

from agent.spec.spec_file import FleetSpec
from agent.views.locator import Locator, LocatorError, selects_guests
from agent.views.registry import parse_locator

NEW_COLUMNS = {("daemons", "project"), ("daemons", "image")}


def newer_columns(spec: FleetSpec) -> Iterator[str]:
    """Yields each column in an alert's `when` that version 0.5.0 lacks."""
    for locator in _conditions(spec):
        filtered = [term.column for term in locator.terms if term.kind in ("match", "compare")]
        sorted_by = [column for column, _ in locator.sort]
        yield from (column for column in filtered + sorted_by if (locator.view, column) in NEW_COLUMNS)


def has_guest_rule(spec: FleetSpec) -> bool:
    """Returns True if an alert's `when` has `kind:guest`, which versions up to 0.6.0 never match."""
    return any(map(selects_guests, _conditions(spec)))


def _conditions(spec: FleetSpec) -> Iterator[Locator]:
    for alert in spec.alert:
        try:
            locator = parse_locator(alert.when or "fleet")
        except LocatorError:
            continue  # validating the spec reports this
        yield locator
