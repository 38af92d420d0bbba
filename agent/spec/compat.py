"""Finds the parts of a spec that older versions can't read. Pure.

The keys of version 0.1.0 are listed here, because its nodes have no method that validates a spec.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

from agent.core.ops.check_kinds import kind_of_url
from agent.core.quantities import with_short_unit
from agent.spec.selector import ALL_HOSTS, read_selector
from discovery.levels import SPEC_0_6, SPEC_0_7

TABLES: Mapping[str, frozenset[str]] = {
    "daemon": frozenset(
        [
            "name",
            "command",
            "entry_point",
            "on",
            "count",
            "all",
            "env",
            "cwd",
            "user",
            "stop_signal",
            "grace_s",
            "start_timeout_s",
            "watchdog_s",
            "after",
            "health",
            "readiness",
            "restart_on_update",
            "control",
            "resources",
        ]
    ),
    "chain": frozenset(["name", "replicas", "keep_bytes", "keep_for"]),
    "artifact": frozenset({"name", "replicas"}),
}
"""The keys of each table in version 0.1.0."""
INNER: Mapping[str, frozenset[str]] = {
    "health": frozenset(["exec", "tcp", "http", "interval_s", "timeout_s"]),
    "control": frozenset(["drain_start", "drain_finish", "backpressure_on", "backpressure_off"]),
    "resources": frozenset({"cpu", "memory"}),
}
"""The keys of a daemon's nested tables in version 0.1.0."""

TABLES_SINCE_0_6 = ("host", "route", "silence")
KEYS_SINCE_0_6 = {"alert": ("severity",), "check": ("command", "user", "enabled", "severity", "tls_name")}
ROUTE_URL_CHARS_0_6 = 64

OLD_AGE = re.compile(r"[0-9]{1,15}(ms|s|m|h|d)")
"""The format of a chain's `keep_for` in version 0.1.0."""


def unsupported_keys(text: str) -> str | None:
    """Returns a short description of the first part of a valid spec that version 0.1.0 can't read, or None."""
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return "a byte-order mark"  # no version reads a text that is otherwise invalid TOML
    return next(_unsupported(tables), None)


def needed_levels(text: str) -> Iterator[tuple[int, str]]:
    """Yields (feature level, description) for each part of a valid spec that needs version 0.6.0 or later.

    A node must support that level, such as `SPEC_0_6`, to read the part. A newer key is reported even if the spec only
    sets it to its default value.
    """
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return  # validating the spec reports this
    yield from _newer_check_kinds(tables)
    yield from ((SPEC_0_7, key) for key in _keys_since_0_7(tables))
    yield from ((SPEC_0_6, key) for key in _keys_since_0_6(tables))


def _values_of(tables: Mapping[str, Any], table: str, key: str) -> Iterator[Any]:
    """Yields the value of `key` in each entry of a table. Like the parser, ignores the case of names."""
    for written_name, entries in tables.items():
        if written_name.lower() == table:
            for entry in entries:
                yield from (value for name, value in entry.items() if name.lower() == key)


def _newer_check_kinds(tables: Mapping[str, Any]) -> Iterator[tuple[int, str]]:
    """Yields (required feature level, description) for each check whose URL scheme needs version 0.6.0 or later."""
    for url in _values_of(tables, "check", "url"):
        kind = kind_of_url(str(url))
        if kind is not None and kind.level >= SPEC_0_6:
            yield kind.level, f"{kind.url_form} in [[check]]"


def _keys_since_0_7(tables: Mapping[str, Any]) -> Iterator[str]:
    for key in ("images", "packages"):
        if list(_values_of(tables, "patch", key)):
            yield f"`{key}` in [[patch]]"
    for _ in _values_of(tables, "host", "check_images"):
        yield "`check_images` in [[host]]"
    for receivers in _values_of(tables, "route", "to"):
        if any(len(to) > ROUTE_URL_CHARS_0_6 for to in receivers):
            yield f"a URL of more than {ROUTE_URL_CHARS_0_6} characters in [[route]]"
    for table, entries in tables.items():
        selectors = (value for entry in entries for key, value in entry.items() if key.lower() == "on")
        if any(str(selector).strip() == ALL_HOSTS for selector in selectors):
            yield f'`on = "{ALL_HOSTS}"` in [[{table.lower()}]]'


def _keys_since_0_6(tables: Mapping[str, Any]) -> Iterator[str]:
    for written_name, entries in tables.items():
        table = written_name.lower()
        if table in TABLES_SINCE_0_6:
            yield f"[[{table}]]"
        for entry in entries:
            for key in map(str.lower, entry):
                if key in KEYS_SINCE_0_6.get(table, ()):
                    yield f"`{key}` in [[{table}]]"
            if table == "check" and _has_status_range(entry):
                yield "a range in `status` of a [[check]]"
    for table in ("daemon", "patch", "check"):
        if any(read_selector(str(entry.get("on") or "")).is_filter for entry in tables.get(table, ())):
            yield "the spelling of filters in `on`"


def _has_status_range(check: Mapping[str, Any]) -> bool:
    lists = (value for key, value in check.items() if key.lower() == "status" and isinstance(value, list))
    return any(isinstance(status, str) for statuses in lists for status in statuses)


def _unsupported(tables: Mapping[str, Any]) -> Iterator[str]:
    """Yields a description of each part of a spec that version 0.1.0 can't read.

    The most recently introduced features come first, because those are unsupported by the most versions.
    """
    yield from (description for _, description in _newer_check_kinds(tables))
    yield from _keys_since_0_7(tables)
    yield from _keys_since_0_6(tables)
    yield from _keys_since_0_4(tables)
    for table, entries in tables.items():
        if table not in TABLES:
            yield f"[[{table}]]"
            continue
        for entry in entries:
            yield from _unsupported_entry_keys(table, entry)
            yield from _unsupported_entry_values(table, entry)


def _keys_since_0_4(tables: Mapping[str, Any]) -> Iterator[str]:
    yield from (f"[[{table}]]" for table in ("patch", "check") if table in tables)
    for alert in tables.get("alert", ()):
        keys = {key.lower() for key in alert}
        if "enabled" in keys:
            yield "`enabled` of an alert"
        if "when" not in keys:
            yield "an alert without `when`"
    for daemon in tables.get("daemon", ()):
        health = daemon.get("health") or {}
        if str(health.get("http")).lower().startswith("https:"):
            yield "https in `health.http` of a daemon"


def _unsupported_entry_keys(table: str, entry: Mapping[str, Any]) -> Iterator[str]:
    yield from (f"`{key}` of a {table}" for key in entry if key not in TABLES[table])
    for name, supported_keys in INNER.items():
        nested = entry.get(name)
        if table == "daemon" and isinstance(nested, dict):
            yield from (f"`{name}.{key}` of a daemon" for key in nested if key not in supported_keys)


def _unsupported_entry_values(table: str, entry: Mapping[str, Any]) -> Iterator[str]:
    """Yields a description of each value in a spec entry that is written in a form that version 0.1.0 can't read."""
    health = entry.get("health") or {}
    for argv in (entry.get("command"), *health.values()):
        if isinstance(argv, list) and "" in argv:
            yield "an empty argument"
    if table == "chain" and not OLD_AGE.fullmatch(str(entry.get("keep_for", "1d"))):
        yield "`keep_for` of a chain in this form"

    resources = entry.get("resources") or {}
    for size in (str(entry.get("keep_bytes")), str(resources.get("memory"))):
        # Version 0.1.0 reads only short units, as in `512M`.
        if with_short_unit(size) != size:
            yield f"the size {size}"

    selector = entry.get("on")
    # In `tag.zone=a,b`, the part without `=` is a second value of the same term.
    if selector and any("=" not in term for term in str(selector).split(",")):
        yield "several values of one term in `on`"
