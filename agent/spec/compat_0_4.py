"""Finds the alert conditions, schedules and keys that version 0.4.0 doesn't support. Pure.

Having those nodes validate the spec isn't enough, because they silently treat some newer conditions as search words.
"""

from __future__ import annotations

from collections.abc import Iterator

from agent.core.quantities import with_short_unit
from agent.spec.check_rules import KEYS_SINCE_0_5, non_default_keys
from agent.spec.schedule import normalize_schedule
from agent.spec.spec_file import FleetSpec
from agent.views.locator import Term, split_values
from agent.views.registry import VIEWS, parse_locator

COLUMNS = {
    "fleet": (
        "addr age away behind_nat build cordoned cpu daemons disk disk_mount evidence expired failures fresh "
        "host id incarnation kind load maintenance max_role mem mesh name net_in net_in_bytes_s net_out "
        "net_out_bytes_s node notes os overdue patches pressure pressure.cpu pressure.io pressure.mem read "
        "read_bytes_s reason reboot_needed rtt security_patches since source stale state suspect swap "
        "temperature uptime wire workstation write write_bytes_s"
    ),
    "meshes": (
        "addr age alive backbone cpu dead degraded draining epoch expired home id impostor joining lease "
        "leaving listed mem mesh nodes notes pub publisher reason route rtt states unseen updating version"
    ),
    "daemons": (
        "age cpu daemon errors errors_per_min failing health held_back held_for id intent kind last_error "
        "last_state mem mesh name next node obstacle pid placed reason restarts saturation snapshot_age "
        "snapshot_from state status trouble until wanted"
    ),
    "disks": "device free fstype full_in id inodes_used machine mesh mount node reason share since size state used",
    "hardware": "age id kind machine mesh model name node reason serial since state temperature",
    "chains": (
        "coming desired hash held held_back holders kind leader mesh missing name records settles size "
        "stabilising underheld"
    ),
    "failures": (
        "action age changed down first_up from_replica id mesh next node reason retry retry_after source "
        "target time until"
    ),
    "jobs": (
        "age by command done ended failed id mesh no_majority note op reason report started state total "
        "trouble until window"
    ),
    "patches": (
        "busy id lists_age manager mesh node note packages pending reason reboot_needed reboot_reason "
        "security"
    ),
    "checks": (
        "cert_expires cert_left every expiring kind mesh name node reason recent since state target took "
        "uptime"
    ),
}
"""The views that alerts can use in version 0.4.0, with their columns."""
VALUES = {
    ("fleet", "state"): "dead degraded draining updating leaving unseen joining alive",
    (
        "daemons",
        "state",
    ): "crash_looping failed backing_off restarting stopping starting stopped running none",
    ("daemons", "health"): "healthy degraded unhealthy none",
    ("daemons", "kind"): "daemon unit container",
    ("disks", "state"): "hanging read_only full filling ok",
    ("hardware", "kind"): "drive raid pool sensor",
    ("hardware", "state"): "failing warning unknown ok",
    ("chains", "kind"): "chain artifact",
    ("jobs", "op"): "run reboot patch",
    ("jobs", "state"): "running paused failed done cancelled",
    ("checks", "kind"): "http tcp tls dns ping heartbeat",
    ("checks", "state"): "down partial unknown pending up",
}
"""The possible values of enumerated columns in version 0.4.0, by (view, column)."""


def newer_parts(spec: FleetSpec) -> Iterator[str]:
    """Yields a short description of each part of a valid spec that version 0.4.0 misreads or rejects."""
    schedules = [patch.schedule for patch in spec.patch] + [str(check.heartbeat) for check in spec.check]
    for schedule in schedules:
        if normalize_schedule(schedule) != schedule.strip().lower():
            yield f'the schedule "{" ".join(schedule.split())}"'
    for check in spec.check:
        yield from (f"`{key}` of a check" for key in non_default_keys(check, KEYS_SINCE_0_5))
    for alert in spec.alert:
        yield from (f"{part} in `when`" for part in _newer_in_when(alert.when or "fleet"))


def _newer_in_when(when: str) -> Iterator[str]:
    locator = parse_locator(when)
    view = "fleet" if locator.view in (None, "map") else str(locator.view)
    if view not in COLUMNS:
        yield f"the view {view}"
        return

    terms = [term for term in locator.terms if term.kind in ("match", "compare")]
    columns = [term.column for term in terms] + [column for column, _ in locator.sort]
    for column in columns:
        if column not in COLUMNS[view].split():
            yield f"the column {column}"
    for term in terms:
        # A column outside the schema filters by the kind of the row's host.
        if term.column in VIEWS[view].schema:
            yield from _newer_values(view, term)


def _newer_values(view: str, term: Term) -> Iterator[str]:
    """Yields a description of each value in a filter term that version 0.4.0 doesn't support."""
    old_choices = VALUES.get((view, term.column), "").split()
    choices = VIEWS[view].values.get(term.column, ())
    for value in split_values(term.value):
        matching = {choice for choice in (*old_choices, *choices) if choice.startswith(value.lower())}
        if old_choices and matching and matching.isdisjoint(old_choices):
            yield f"{term.column}:{value}"
        elif VIEWS[view].schema[term.column].kind == "number" and with_short_unit(value) != value:
            yield f"the size {value}"
