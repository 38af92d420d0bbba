"""The results of one search, which come in parts from many nodes."""

from agent.protocol.api.notes import NoteFields
from agent.protocol.api.search import Hit, SearchResponse
from agent.protocol.unanswered import Unanswered
from agent.rpc.logs.search_hits import newest_hits


class SearchResults:
    """Accumulates the partial responses to a search across all nodes."""

    def __init__(self) -> None:
        self.rows: list[Hit] = []
        """The hits until now, newest first."""
        self.missing = Unanswered()
        self.notes: list[NoteFields] = []
        self.more = False
        self.waiting: int | None = None
        """Number of responses that are still to come; None before the first."""

    def add(self, part: SearchResponse) -> None:
        """Merges a partial response into the results."""
        rows = [*self.rows, *part["rows"]]
        self.rows = newest_hits(rows)
        self.missing = Unanswered.read(self.missing.fields(), part)
        self.notes += [note for note in part["notes"] if note not in self.notes]
        self.more = self.more or part["more"] or len(self.rows) < len(rows)
        self.waiting = part["waiting"]
