"""Tells hosts from other nodes by their rows. Every command needs that, so this imports no other view. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def is_host(row: Mapping[str, Any]) -> bool:
    """Returns False for the row of a console or a workstation, as `Record.is_host` does for its record."""
    return row.get("kind") != "console" and row.get("workstation") is not True
