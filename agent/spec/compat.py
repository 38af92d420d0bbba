"""Finds the spec keys that older versions can't read. Nodes of version 0.1.0 can't be asked. Pure."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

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
INNER: Mapping[str, frozenset[str]] = {
    "health": frozenset(["exec", "tcp", "http", "interval_s", "timeout_s"]),
    "control": frozenset(["drain_start", "drain_finish", "backpressure_on", "backpressure_off"]),
    "resources": frozenset({"cpu", "memory"}),
}

TABLES_SINCE_0_6 = ("host", "route", "silence")
KEYS_SINCE_0_6 = {"alert": ("severity",), "check": ("command", "user", "enabled", "severity", "tls_name")}
ROUTE_URL_CHARS_0_6 = 64

OLD_AGE = re.compile(r"[0-9]{1,15}(ms|s|m|h|d)")


def unsupported_keys(text: str) -> str | None:
    """Returns the first part of a valid spec that version 0.1.0 can't read, in a few words; None if it can read all."""
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return "a byte-order mark"  # no version reads a text that is otherwise invalid TOML
    return next(_unsupported(tables), None)


def needed_levels(text: str) -> Iterator[tuple[int, str]]:
    """Yields (level, description) for each part of a valid spec that needs version 0.6.0 or later.

    A key counts even if it has its default value.
    """
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return  # validating the spec reports this
    yield from ((SPEC_0_7, key) for key in _keys_since_0_7(tables))
    yield from ((SPEC_0_6, key) for key in _keys_since_0_6(tables))


def _keys_since_0_7(tables: Mapping[str, Any]) -> Iterator[str]:
    routes = (route for table, entries in tables.items() if table.lower() == "route" for route in entries)
    for route in routes:
        receivers = next((value for key, value in route.items() if key.lower() == "to"), ())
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
    yield from _keys_since_0_7(tables)
    yield from _keys_since_0_6(tables)
    yield from (f"[[{table}]]" for table in ("patch", "check") if table in tables)
    for alert in tables.get("alert", ()):  # early, because 0.3.0 reads other alerts
        keys = {key.lower() for key in alert}
        yield from ["`enabled` of an alert"] * ("enabled" in keys) + ["an alert without `when`"] * (
            "when" not in keys
        )
    for daemon in tables.get("daemon", ()):
        if str((daemon.get("health") or {}).get("http")).lower().startswith("https:"):
            yield "https in `health.http` of a daemon"
    for table, entries in tables.items():
        if table not in TABLES:
            yield f"[[{table}]]"
            continue
        for entry in entries:
            yield from (f"`{key}` of a {table}" for key in entry if key not in TABLES[table])
            for outer, known in INNER.items():
                inner = entry.get(outer)
                if table == "daemon" and isinstance(inner, dict):
                    yield from (f"`{outer}.{key}` of a daemon" for key in inner if key not in known)
            lists = [entry.get("command"), *(entry.get("health") or {}).values()]
            if any("" in words for words in lists if isinstance(words, list)):
                yield "an empty argument"
            if table == "chain" and not OLD_AGE.fullmatch(str(entry.get("keep_for", "1d"))):
                yield "`keep_for` of a chain in this form"
            for size in map(str, (entry.get("keep_bytes"), (entry.get("resources") or {}).get("memory"))):
                yield from [f"the size {size}"] * (with_short_unit(size) != size)
            if any("=" not in term for term in str(entry.get("on") or "=").split(",")):
                yield "several values of one term in `on`"
