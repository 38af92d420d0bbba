"""Formats services and processes of hosts as text tables, and adds them to the rows of daemons."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from agent.core.views import formatting
from agent.core.views.formatting import number
from agent.core.views.safe_text import clean, shorten

Row = Mapping[str, Any]
STATES = ("failed", "restarting", "stopping", "starting", "running", "stopped")
"""States of a service, trouble first."""
SIGNS = {
    "failed": "✕",
    "restarting": "↻",
    "stopping": "▽",
    "starting": "○",
    "running": "●",
    "stopped": "–",
}
KINDS = ("daemon", "unit", "container")
COMMAND_CELLS = 80


def service_key(row: Row) -> tuple[int, int, str, str]:
    """Sort key: trouble first, then by kind, name and node."""
    state, kind = clean(row.get("state")), clean(row.get("kind"))
    rank = STATES.index(state) if state in STATES else -1
    place = KINDS.index(kind) if kind in KINDS else len(KINDS)
    return rank, place, clean(row.get("name")), clean(row.get("node"))


def with_services(daemons: Mapping[str, Any], services: Iterable[Any]) -> dict[str, Any]:
    """Returns an answer about daemons, extended by units, containers, and what each daemon uses of its host."""
    distinct = once_per_host([row for row in services if isinstance(row, Mapping)])
    usage: dict[tuple[Any, Any], Row] = {}
    for row in distinct:
        if row.get("kind") == "daemon":
            usage.setdefault((clean(row.get("node_id")), clean(row.get("name"))), row)
        elif row.get("wanted_as"):
            usage[clean(row.get("node_id")), clean(row.get("wanted_as"))] = row
    rows = []
    for row in daemons.get("rows") or ():
        if not isinstance(row, Mapping):
            continue
        found = usage.get((clean(row.get("node_id")), clean(row.get("name"))), {})
        rows.append({**row, "cpu": found.get("cpu"), "mem_bytes": found.get("mem_bytes")} if found else row)
    rows += [
        {**row, "age_ms": row.get("since_ms")}
        for row in distinct
        if row.get("kind") in ("unit", "container") and not row.get("wanted_as")
    ]
    return {**daemons, "rows": rows}


def once_per_host(rows: Sequence[Row]) -> list[Row]:
    """Returns the rows without units and containers that another agent on the same host reports too. The one that adopts
    them stays, or else one that runs as root and so can act on them."""

    def node_of(row: Row) -> str:
        return clean(row.get("node_id") or row.get("node"))

    def place_of(row: Row) -> tuple[str, ...]:
        return tuple(clean(row.get(key)) for key in ("boot", "host", "kind", "name"))

    nodes: dict[tuple[str, ...], str] = {}
    for row in sorted(rows, key=lambda row: (not row.get("wanted_as"), row.get("root") is not True)):
        nodes.setdefault(place_of(row), node_of(row))
    return [
        row
        for row in rows
        if row.get("kind") == "daemon" or row.get("boot") is None or nodes[place_of(row)] == node_of(row)
    ]


def adopted_daemons(rows: Sequence[Row]) -> set[tuple[str, str]]:
    """Returns (node, daemon) of daemons that are units or containers in these rows, and need no line of their own."""
    return {(clean(row.get("node")), clean(row.get("wanted_as"))) for row in rows if row.get("wanted_as")}


def services_lines(rows: Sequence[Row]) -> list[list[str]]:
    """Returns the titles, then a list of texts for each service."""
    rows = once_per_host(rows)
    twice = adopted_daemons(rows)
    lines = [["SERVICE", "STATE", "FOR>", "KIND", "NODE", "CPU>", "MEM>", "RESTARTS>", "WHY"]]
    for row in sorted(rows, key=service_key):
        name, node, state = clean(row.get("name")), clean(row.get("node")), clean(row.get("state"))
        if row.get("kind") == "daemon" and (node, name) in twice:
            continue
        restarts = number(row.get("restarts"))
        lines.append(
            [
                name,
                f"{SIGNS.get(state, '?')} {state or formatting.UNKNOWN}",
                formatting.age(number(row.get("since_ms"))),
                clean(row.get("kind")),
                node,
                formatting.share(number(row.get("cpu"))),
                formatting.size(number(row.get("mem_bytes"))),
                formatting.UNKNOWN if restarts is None else f"{restarts:.0f}",
                _why(row),
            ]
        )
    return lines


def _why(row: Row) -> str:
    wanted = clean(row.get("wanted_as"))
    phrases = [clean(row.get("reason")), f"wanted as {wanted}" if wanted else ""]
    return "; ".join(part for part in phrases if part)


def processes_lines(rows: Sequence[Row]) -> list[list[str]]:
    """Returns the titles, then a list of texts for each process."""
    lines = [["CPU>", "MEM>", "PID>", "USER", "FOR>", "NODE", "SERVICE", "COMMAND"]]
    for row in rows:
        pid = number(row.get("pid"))
        lines.append(
            [
                formatting.share(number(row.get("cpu"))),
                formatting.size(number(row.get("mem_bytes"))),
                formatting.UNKNOWN if pid is None else f"{pid:.0f}",
                clean(row.get("user")),
                formatting.age(number(row.get("since_ms"))),
                clean(row.get("node")),
                clean(row.get("service")) or formatting.UNKNOWN,
                shorten(clean(row.get("command")), COMMAND_CELLS),
            ]
        )
    return lines
