"""Collects search hits, shortens their text, and selects the hits to keep if there are too many."""

from collections import Counter
from collections.abc import Iterable

import msgspec

from agent.host.log_query import LogQuery
from agent.protocol.api.search import Hit, OwnSearchResponse

HITS_MAX = 1_000
RESERVED_PER_KIND = 100
TEXT_CHARS = 500
BEFORE_MATCH_CHARS = 100
RESPONSE_BYTES = 800_000
"""Maximum total size of the hits in one response, which must stay below the frame limit of 1 MiB."""


class Hits:
    """Collects the hits for one search query. Add the entries of each source oldest first."""

    def __init__(self, query: LogQuery, node: str, mesh: str, *, redacted: bool = False) -> None:
        self.query = query
        self.redacted = redacted
        """True if the caller may not read command lines, which must then also be excluded from matching."""
        self._node = node
        self._mesh = mesh
        self.rows: list[Hit] = []
        self.notes: list[str] = []
        """Messages for the user about sources that could not be searched."""
        self.more = False
        """True if some hits were dropped."""

    def add(
        self,
        where: str,
        at_ms: int | None,
        subject: object,
        text: str,
        *keywords: object,
        node: str | None = "",
        mesh: str = "",
    ) -> None:
        """Adds a hit if the query matches `subject`, `text` or one of `keywords`.

        `where` is the kind of source, such as "log" or "event". `node` and `mesh` default to this node's.
        """
        searchable = "\n".join(str(part) for part in (subject, text, *keywords) if part)
        if not self.query.matches(at_ms, searchable):
            return
        self.rows.append(
            {
                "at_ms": at_ms,
                "node": self._node if node == "" else node,
                "mesh": mesh or self._mesh,
                "where": where,
                "subject": str(subject or ""),
                "text": self._excerpt(text),
            }
        )
        if len(self.rows) >= 2 * HITS_MAX:
            self.rows = newest_hits(reversed(self.rows))[::-1]
            self.more = True

    def _excerpt(self, text: str) -> str:
        """Returns the part of a long text around the match."""
        if len(text) <= TEXT_CHARS:
            return text
        start = max(0, text.lower().find(self.query.text.lower()) - BEFORE_MATCH_CHARS)
        start = min(start, len(text) - TEXT_CHARS)
        end = start + TEXT_CHARS
        prefix = "…" if start else ""
        suffix = "…" if end < len(text) else ""
        return f"{prefix}{text[start:end]}{suffix}"

    def response(self) -> OwnSearchResponse:
        """Returns a response with as many hits as fit into one frame."""
        included: list[Hit] = []
        size = 0
        # Reversed, because among hits with equal times, the one added last is the newest.
        for row in newest_hits(reversed(self.rows)):
            size += len(msgspec.msgpack.encode(row))
            if size > RESPONSE_BYTES:
                break
            included.append(row)
        return {"rows": included, "notes": self.notes, "more": self.more or len(included) < len(self.rows)}


def newest_hits(hits: Iterable[Hit]) -> list[Hit]:
    """Returns at most HITS_MAX hits, newest first.

    The newest RESERVED_PER_KIND hits of each kind of source are always included, so that a noisy log can't hide an
    alert.
    """
    ordered = sorted(hits, key=_newest_first)
    if len(ordered) <= HITS_MAX:
        return ordered
    counts = Counter[str]()
    reserved = list[Hit]()
    others = list[Hit]()
    for hit in ordered:
        counts[hit["where"]] += 1
        if counts[hit["where"]] <= RESERVED_PER_KIND:
            reserved.append(hit)
        else:
            others.append(hit)
    return sorted((reserved + others)[:HITS_MAX], key=_newest_first)


def _newest_first(hit: Hit) -> int:
    return -(hit["at_ms"] or 0)
