"""Converts the members' addresses that the first releases saved in the journal without a time."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from agent.migrations.rewrite import rewrite_facts

NEW_KEYS = {"remembered": "met", "backbone_remembered": "backbone_met"}


def add_times(folder: Path) -> None:
    """Saves the addresses as if their members had been seen just now, so that they expire like any other."""
    rewrite_facts(folder, (*NEW_KEYS, *NEW_KEYS.values()), _add_times)


def _add_times(facts: dict[str, Any]) -> None:
    now_s = int(time.time())
    for old_key, new_key in NEW_KEYS.items():
        for host, port in facts.pop(old_key, ()):
            saved = facts.setdefault(new_key, [])
            if not any(entry[:2] == [host, port] for entry in saved):
                saved.append([host, port, now_s])
