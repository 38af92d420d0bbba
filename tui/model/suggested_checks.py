"""Turns the suggestions of hosts into entries of a spec, and names them. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from agent.core.lists.suggestions import Suggestion
from tui.model.check_entries import Entry, Names, Value


def suggested_entries(rows: Sequence[Suggestion], taken: Collection[str]) -> list[Entry]:
    """Returns an entry for each row, by host and service. It is named `HOST-SERVICE`, and with its port if the service has
    several."""
    names, entries = Names(taken), []
    uses = Counter([*taken, *(f"{row.node}-{row.service}" for row in rows)])
    for row in sorted(rows, key=lambda row: (row.node or "", row.service, row.port)):
        wish = f"{row.node}-{row.service}"
        keys: dict[str, Value] = {"url": row.url, "on": f"node={row.node}"}
        if row.status is not None:
            keys["status"] = [row.status]
        if row.url.startswith("https:"):
            keys["verify"] = False  # its certificate is for a name, and the URL has an address
        name = names.new(wish if uses[wish] == 1 else f"{wish}-{row.port}")
        entries.append(Entry(name, keys, [row.note] * bool(row.note), row.off))
    return entries
