"""The results of one search, which come in parts from many nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agent.core.unanswered import Unanswered
from agent.rpc.search_hits import Hit, newest_hits


class SearchResults:
    """Joins the parts of an answer to `search`."""

    def __init__(self) -> None:
        self.rows: list[Hit] = []
        """The hits until now, newest first."""
        self.missing = Unanswered()
        self.notes: list[dict[str, str]] = []
        self.more = False
        self.waiting: int | None = None
        """Number of answers that are still to come; None before the first."""

    def add(self, part: Mapping[str, Any]) -> None:
        """Adds a part."""
        rows = [*self.rows, *part["rows"]]
        self.rows = newest_hits(rows)
        self.missing = Unanswered.read(self.missing.fields(), part)
        self.notes += [note for note in part["notes"] if note not in self.notes]
        self.more = self.more or part["more"] or len(self.rows) < len(rows)
        self.waiting = part["waiting"]
