"""Checks replicas before hosts leave a mesh: which nodes can take them, what would be lost, what has moved. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from agent.programs.copies.member_fitness import CONSOLE
from agent.views.chains import ChainRow

Row = Mapping[str, Any]


def able(rows: Iterable[Row], leaving: Collection[str]) -> set[str]:
    """Returns the names of the remaining nodes that can take replicas. `leaving`: ids."""
    return {
        str(row["name"])
        for row in rows
        if row["id"] not in leaving
        and row["state"] in ("alive", "degraded")
        and row["kind"] != CONSOLE
        and not row["cordoned"]
        and row.get("max_role") in (None, "admin")
        and row["maintenance"] == "active"
    }


def lost(rows: Iterable[Row], chains: Iterable[Row], leaving: Collection[str]) -> list[str]:
    """Describes replicas that only the leaving nodes hold and nobody else can take."""
    rows = list(rows)
    if able(rows, leaving):
        return []
    going = {str(row["name"]) for row in rows if row["id"] in leaving}
    kept = (ChainRow(data, 0.0) for data in chains)
    return [
        chain.name for chain in kept if not chain.is_system and chain.holders and going >= {*chain.holders}
    ]


def handed_on(node: str, chains: Iterable[Row], takers: Collection[str]) -> bool:
    """Returns True if as many takers hold each chain of the node as there are to hold it. In a mesh that is smaller
    than a chain's count, a drain would otherwise wait forever."""
    return all(
        len({*chain.holders} & {*takers}) >= min(int(chain.desired or 1), len(takers))
        for chain in (ChainRow(data, 0.0) for data in chains)
        if not chain.is_system and node in chain.holders
    )
