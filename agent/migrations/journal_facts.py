"""Converts what the first releases saved in the journal about the mesh's members."""

import time
from pathlib import Path
from typing import Any

from agent.migrations.rewrite import rewrite_facts

NEW_KEYS = {"remembered": "met", "backbone_remembered": "backbone_met"}
NO_INVENTORY_FACT = "had no inventory"


def add_times(folder: Path) -> None:
    """Adds the current time to saved member addresses that have no timestamp, so that they expire like any other."""
    rewrite_facts(folder, (*NEW_KEYS, *NEW_KEYS.values()), _add_times)


def _add_times(facts: dict[str, Any]) -> None:
    now_s = int(time.time())
    for old_key, new_key in NEW_KEYS.items():
        for host, port in facts.pop(old_key, ()):
            saved = facts.setdefault(new_key, [])
            if not any(entry[:2] == [host, port] for entry in saved):
                saved.append([host, port, now_s])


def mark_missing_inventory(folder: Path) -> None:
    """Sets a flag in the journal if it was written by the first release, which didn't store a list of the members."""
    rewrite_facts(folder, ("start_ms", "genesis", "last_addrs", NO_INVENTORY_FACT), _mark_missing_inventory)


def _mark_missing_inventory(facts: dict[str, Any]) -> None:
    # Every later release also stores the first operators and its own addresses when it starts.
    if facts.keys() == {"start_ms"}:
        facts[NO_INVENTORY_FACT] = True
