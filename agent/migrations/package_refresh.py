"""Converts `refresh.json`, the result of the last attempt to fetch a host's package lists."""

from collections.abc import Iterable
from typing import Any


def upgrade_refresh(refresh: dict[str, Any], sources: Iterable[str]) -> None:
    """Converts the package refresh state of 0.4.0, which had one time and one error for all of the host's `sources`."""
    if "sources" in refresh:
        return
    fetched_ms = refresh.get("fetched_ms")
    refresh["sources"] = dict.fromkeys(sources, fetched_ms) if fetched_ms else {}
    if error := refresh.get("error"):
        failed = {
            "name": "package sources",
            "error": error,
            "since_ms": refresh["at_ms"],
            "was_fetched": False,
        }
        refresh["failed"] = [failed]
