"""Defines the table of `qd services`, and adds services to the rows of daemons."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from agent.core import formatting
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import UNPLACED, Listing
from agent.core.lists.services import KINDS, SERVICES, STATES
from agent.core.safe_text import clean
from agent.core.unanswered import Unanswered
from agent.views.glyphs import UNICODE
from agent.views.list_view import Fields, ListRow, list_view, or_blank
from agent.views.table import text_cell, text_column

SIGNS = {
    "failed": "✕",
    "restarting": "↻",
    "stopping": "▽",
    "starting": "○",
    "running": "●",
    "stopped": "–",
}


def _ailment(row: Mapping[str, object]) -> str:
    """Returns the health of a service that runs and isn't well; else an empty string."""
    is_ailing = row.get("state") == "running" and row.get("health") in ("unhealthy", "degraded")
    return str(row["health"]) if is_ailing else ""


def service_key(row: Row) -> tuple[int, int, str, str]:
    """Sort key: trouble first, then by kind, name and node."""
    state, kind = clean(row.get("state")), clean(row.get("kind"))
    rank = STATES.index("restarting" if _ailment(row) else state) if state in STATES else -1
    place = KINDS.index(kind) if kind in KINDS else len(KINDS)
    return rank, place, clean(row.get("name")), clean(row.get("node"))


def with_services(daemons: Listing, services: Sequence[Row]) -> Listing:
    """Returns an answer about daemons, extended by units, containers, and what each daemon uses of its host. `failing`
    and `nowhere` are set on the daemons of which that is true."""
    distinct = once_per_host(services)
    usage: dict[tuple[Any, Any], Row] = {}
    for row in distinct:
        if row.get("kind") == "daemon":
            usage.setdefault((clean(row.get("node_id")), clean(row.get("name"))), row)
        elif row.get("wanted_as"):
            usage[clean(row.get("node_id")), clean(row.get("wanted_as"))] = row
    failing = {
        (clean(row.get("node_id")), clean(row.get("wanted_as") or row.get("name")))
        for row in distinct
        if row.get("failing") and (row.get("kind") == "daemon" or row.get("wanted_as"))
    }
    up = {
        (clean(row.get("mesh")), clean(row.get("name")))
        for row in daemons.rows
        if row.get("state") not in (None, "stopped")
    }
    rows = []
    for row in daemons.rows:
        key = clean(row.get("node_id")), clean(row.get("name"))
        more: Row = {"failing": True} if key in failing else {}
        if row.get("held_back") and (clean(row.get("mesh")), key[1]) not in up and not daemons.missing.names:
            more["nowhere"] = True
        if found := usage.get(key):
            more |= {"cpu": found.get("cpu"), "mem_bytes": found.get("mem_bytes")}
        rows.append({**row, **more} if more else row)
    rows += [
        {**row, "age_ms": row.get("since_ms")}
        for row in distinct
        if row.get("kind") in ("unit", "container") and not row.get("wanted_as")
    ]
    return replace(daemons, rows=rows)


def gaps_of(services: Listing) -> Listing:
    """Returns what is missing in the services, for a view that has the daemons, too. Refusals are left out: a node of
    another mesh may keep its units to itself."""
    notes = [note for note in services.notes if note.code != UNPLACED]
    return Listing(missing=Unanswered(silent=services.missing.silent), notes=notes)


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


def distinct_services(rows: Sequence[Row]) -> list[Row]:
    """Returns each service once: not for each agent of its host, nor as a daemon and as the unit that this adopts."""
    rows = once_per_host(rows)
    twice = adopted_daemons(rows)
    return [
        row
        for row in rows
        if row.get("kind") != "daemon" or (clean(row.get("node")), clean(row.get("name"))) not in twice
    ]


def _state(row: ListRow) -> str:
    if ailment := _ailment(row.data):
        return f"{UNICODE.state('degraded')} {ailment}"
    return f"{SIGNS.get(row.text('state'), '?')} {row.text('state') or formatting.UNKNOWN}"


def _why(row: ListRow) -> str:
    wanted = row.text("wanted_as")
    return "; ".join(filter(None, (row.reason, f"wanted as {wanted}" if wanted else "")))


field = Fields(SERVICES)
VIEW = list_view(
    SERVICES,
    printed=(
        *(
            field("name", "SERVICE"),
            field("state", cell=text_cell(_state)),
            field("since_ms", "FOR"),
            field("kind"),
        ),
        *(field("node"), field("cpu"), field("mem_bytes"), field("restarts")),
        or_blank(text_column("why", "WHY", (3, 400), 0, _why, "its reason")),
    ),
)
"""Only the command uses it: the console shows services in the daemons view."""
