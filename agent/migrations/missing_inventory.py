"""Marks the journal of the first release, which kept no inventory of the mesh's members."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from agent.migrations.rewrite import rewrite_facts

NO_INVENTORY_FACT = "had no inventory"


def mark(folder: Path) -> None:
    rewrite_facts(folder, ("start_ms", "genesis", "last_addrs", NO_INVENTORY_FACT), _mark)


def _mark(facts: dict[str, Any]) -> None:
    """Every later release also stores the first operators and its own addresses when it starts."""
    if facts.keys() == {"start_ms"}:
        facts[NO_INVENTORY_FACT] = True
