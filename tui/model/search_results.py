"""The results of one search, which come in parts from many nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agent.rpc.search_hits import Hit, newest_hits
from discovery.levels import too_old


class SearchResults:
    """Joins the parts of an answer to `search`."""

    def __init__(self) -> None:
        self.rows: list[Hit] = []
        """The hits until now, newest first."""
        self.silent: dict[str, None] = {}
        self.notes: list[dict[str, str]] = []
        self.more = False
        self.waiting: int | None = None
        """Number of answers that are still to come; None before the first."""

    def add(self, part: Mapping[str, Any]) -> None:
        """Adds a part."""
        rows = [*self.rows, *part["rows"]]
        self.rows = newest_hits(rows)
        self.silent |= dict.fromkeys(part["silent"])
        self.notes += [note for note in part["notes"] if note not in self.notes]
        old = [{"node": name, "text": f"not searched: {too_old('it')}"} for name in part["old_builds"]]
        self.notes += [note for note in old if note not in self.notes]
        self.more = self.more or part["more"] or len(self.rows) < len(rows)
        self.waiting = part["waiting"]

    def answer(self) -> dict[str, Any]:
        """Returns `{"rows", "silent", "notes", "more"}`."""
        return {"rows": self.rows, "silent": sorted(self.silent), "notes": self.notes, "more": self.more}
